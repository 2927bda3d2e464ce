"""`recover` and `specialize`, which each write one ordinary campaign and run it.

`campaign/stages.py` lists its stages, and is the best file to read first. The folders are layers,
which pyproject.toml lists: each imports only those below it.
"""
