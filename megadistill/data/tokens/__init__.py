"""Turns conversations into tokens: tokenizers, chat templates and the differences between them."""
