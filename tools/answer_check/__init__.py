"""Measures the check of written answers on XQuAD."""
