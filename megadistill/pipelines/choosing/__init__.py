"""Scores the measured models, and chooses the one that a pipeline returns."""
