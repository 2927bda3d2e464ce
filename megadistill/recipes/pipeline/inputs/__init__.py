"""Reads, checks, splits and records a pipeline's inputs before its work starts."""
