"""`recover` and `specialize`: pipelines that choose the settings of their own stages.

`path.py` has the steps that both follow, and is the best file to read first. The folders are
layers, which pyproject.toml lists: each imports only those below it.
"""
