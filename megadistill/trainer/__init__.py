"""The trainer process: setup, the training loop, and the features around it."""
