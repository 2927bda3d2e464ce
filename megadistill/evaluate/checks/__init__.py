"""Runs the checks of one model: conversations, mixed use, abilities and refusals.

Each kind of check is a function of a model and a `Suite`. It builds its `cases`, which are answered
and judged in one batch. `runner` calls these functions for `diagnose` and for the pipelines.
"""
