"""Converts, merges and exports weights, one tensor at a time and without Megatron-Core."""
