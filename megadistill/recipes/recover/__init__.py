"""`megadistill recover`. `pipeline.py` is its program."""
