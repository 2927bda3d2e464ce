"""Interprets raw rows: finds their prompts, answers and other fields, and builds records."""
