"""The trainer process and its loop, with its rewards, preflight checks and planning."""
