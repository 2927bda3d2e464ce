"""The training mixture: domain, general, safety, ability, mixed-use and thinking rows.

`sources.py` holds the prompts, `answers.py` has the base model answer them in one engine,
`rows.py` assembles the parts, and `branches.py` gives each part its teacher and its weight.
"""
