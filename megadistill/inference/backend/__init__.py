"""Configures, checks and wraps vLLM."""
