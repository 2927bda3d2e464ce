"""A pipeline's output directory, and the configs in it."""
