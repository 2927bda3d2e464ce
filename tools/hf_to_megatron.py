#!/usr/bin/env python3
"""Convert a Hugging Face model to a Megatron-Core checkpoint (`megadistill convert megatron`)."""

import sys

from megadistill.commands.cli import main

if __name__ == "__main__":
    main(["convert", "megatron", *sys.argv[1:]])
