"""Sizes a pipeline's work for its machine and time budget."""
