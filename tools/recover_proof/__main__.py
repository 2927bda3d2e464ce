"""Score models on a domain's test rows and on IF-Eval, and print all stored results.

    python -m tools.recover_proof test banking77 NAME=MODEL ...
    python -m tools.recover_proof table banking77

Put the files that `arms.py` names in `data` first. An interrupted test resumes when it is rerun.
"""

import argparse

from tools.recover_proof.arms import DOMAINS
from tools.recover_proof.table import store, table
from tools.recover_proof.testing import evaluate


def main() -> None:
    """Run the command."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("action", choices=("test", "table"))
    parser.add_argument("domain", choices=DOMAINS)
    parser.add_argument("models", nargs="*", metavar="NAME=MODEL")
    arguments = parser.parse_args()
    domain = DOMAINS[arguments.domain]
    if arguments.action == "test":
        for name, _, path in (one.partition("=") for one in arguments.models):
            if not path:
                parser.error(f"found {name!r}, expected NAME=MODEL")
            evaluate(domain, name, path)
            store(domain, name)
    print(table(domain))


if __name__ == "__main__":
    main()
