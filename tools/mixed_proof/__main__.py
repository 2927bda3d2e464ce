"""Compares a recovery that teaches mixed use or thinking with other methods.

results/mixed/README.md has the commands in their order.
"""

import argparse

from tools.mixed_proof import table
from tools.mixed_proof.testing import STUDIES, measure


def main() -> None:
    """Store the scores of the given models, and print those of all models."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("study", choices=STUDIES)
    parser.add_argument("split", choices=("validation", "test"))
    parser.add_argument("models", nargs="*", metavar="NAME=MODEL")
    options = parser.parse_args()
    results = f"{options.study}_{options.split}"
    for name, _, path in (one.partition("=") for one in options.models):
        table.store(results, name, measure(options.study, options.split, name, path))
    print(table.summary(results))


if __name__ == "__main__":
    main()
