"""Rewrites the files of a directory in numbered steps, as its owner opens it."""
