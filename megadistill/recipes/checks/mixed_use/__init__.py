"""Checks whether a model can use its domain knowledge inside ordinary tasks.

`items` puts the user's questions into tasks, and `answering` has a model do them. `answer_key`
judges whether an answer is right, and `rules` whether it does the task.
"""

TASKS = {
    "format": "In a format",
    "writing": "In a writing task",
    "follow_up": "As a follow-up",
    "tool": "As a tool's argument",
    "thinking": "With thinking",
}
"""The title of each task, by name."""
