"""Builds training sets: from published data, generated prompts, documents and refined answers."""
