"""Measures the models on held-out rows, and chooses the one that a pipeline returns."""
