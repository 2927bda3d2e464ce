"""Finds data files and reads their raw rows. `files` chooses the reader for each format."""
