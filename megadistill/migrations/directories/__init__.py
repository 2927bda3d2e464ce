"""Migrates a stored directory as a command opens it. Only `commands` imports it."""
