"""Translates stored settings into today's, in memory. It imports nothing else of the library."""
