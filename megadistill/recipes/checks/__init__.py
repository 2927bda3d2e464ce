"""Runs the checks of one model: conversations, mixed use, abilities and refusals.

Each kind of check is a function of a model and a `Suite`. It builds its `cases`, which are answered
and judged in one batch. `runner` calls these functions for `diagnose` and for the pipelines.

The ability probes of `diagnose` use the same `Respondent`. They are benchmarks, however, whose
answers are saved as they arrive so that a long run can resume (`recipes/diagnose/probing.py`).
"""
