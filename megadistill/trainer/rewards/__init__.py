"""Task rewards: built-in and custom functions that score responses in worker processes."""
