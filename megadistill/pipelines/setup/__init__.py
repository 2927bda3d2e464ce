"""What is known before a pipeline is planned: its context, limits and held-out sizes."""
