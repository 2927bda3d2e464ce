"""Teaches a model to use its domain in ordinary tasks, and to think about domain prompts."""
