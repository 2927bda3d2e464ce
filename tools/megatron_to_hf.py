#!/usr/bin/env python3
"""Convert a run or a Megatron-Core checkpoint to a Hugging Face model (`megadistill convert hf`)."""

import sys

from megadistill.commands.cli import main

if __name__ == "__main__":
    main(["convert", "hf", *sys.argv[1:]])
