"""Compares a recovery that teaches mixed use or thinking with other methods.

results/mixed/README.md has the commands in their order.
"""

import argparse
from typing import get_args

from megadistill.config.mixed_use import Way
from tools.mixed_proof import table
from tools.mixed_proof.arms import replay_config, way_config
from tools.mixed_proof.studies import STUDIES, config_of
from tools.mixed_proof.testing import measure


def main() -> None:
    """Carry out one step of a study."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("study", choices=STUDIES)
    commands = parser.add_subparsers(dest="command", required=True)
    writer = commands.add_parser("config", help="Write the config of a run, and print its path.")
    writer.add_argument("arm", choices=("replay", *get_args(Way)))
    writer.add_argument("steps", type=int)
    for split in ("validation", "test"):
        measurer = commands.add_parser(split, help=f"Store and print the {split} scores.")
        measurer.add_argument("models", nargs="*", metavar="NAME=MODEL")
    options = parser.parse_args()
    if options.command != "config":
        results = f"{options.study}_{options.command}"
        for name, _, path in (one.partition("=") for one in options.models):
            table.store(results, name, measure(options.study, options.command, name, path))
        print(table.summary(results))
    elif options.arm == "replay":
        print(replay_config(config_of(options.study), options.steps))
    else:
        print(way_config(config_of(options.study), options.arm, options.steps))


if __name__ == "__main__":
    main()
