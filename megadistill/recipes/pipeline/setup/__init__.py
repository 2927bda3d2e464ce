"""The inputs of a pipeline's plan: its `Context`, length limits and held-out set sizes."""
