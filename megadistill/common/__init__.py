"""What all processes share: locating files, writing metrics, and general utilities."""
