"""Prepare a dataset: `tools/prepare_data.py CONFIG` is the same as `megadistill prepare CONFIG`."""

import sys

from megadistill.cli import main

if __name__ == "__main__":
    main(["prepare", *sys.argv[1:]])
