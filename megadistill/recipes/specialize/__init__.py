"""`megadistill specialize`. `pipeline.py` is its program."""
