"""What all processes share: the run directory, its metrics, and general utilities."""
