"""Compare `recover` with its baselines. Every command resumes when it is rerun.

    python -m tools.recover_proof train banking77 [default-0 ...]
    python -m tools.recover_proof alternatives banking77 [references ...]
    python -m tools.recover_proof test banking77 [base ...]
    python -m tools.recover_proof table banking77

Train the specialists in configs/recover first, and put the files that `arms.py` names in `data`.
Commands for different runs or models can run at the same time. Give each one core, with `taskset`,
so that their CPU times can be compared.
"""

import argparse

from tools.recover_proof.alternatives import LABELS
from tools.recover_proof.arms import DOMAINS, FIRST_RUN, SYSTEMS
from tools.recover_proof.table import store, store_validation, table
from tools.recover_proof.testing import evaluate
from tools.recover_proof.training import train


def main() -> None:
    """Run the command."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("action", choices=("train", "alternatives", "test", "table"))
    parser.add_argument("domain", choices=DOMAINS)
    parser.add_argument("names", nargs="*", help="the runs or models; by default, all of them")
    arguments = parser.parse_args()
    domain = DOMAINS[arguments.domain]
    if arguments.action == "train":
        for name in arguments.names or domain.runs():
            train(domain, name)
    elif arguments.action == "alternatives":
        train(domain, FIRST_RUN)
        train(domain, FIRST_RUN, arguments.names or list(LABELS))
    elif arguments.action == "test":
        for name in arguments.names or SYSTEMS:
            evaluate(domain, name)
    else:
        store(domain)
        store_validation(domain)
        print(table(domain))


if __name__ == "__main__":
    main()
