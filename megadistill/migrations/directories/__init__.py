"""Recognizes old work in today's plans, as a command opens it. Only `commands` imports it."""
