"""`data mixture`: the domain's rows and the base model's answers, in the same varied contexts.

`stage.py` runs the command, and is the best file to read first.
"""
