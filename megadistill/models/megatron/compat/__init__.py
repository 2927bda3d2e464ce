"""Workarounds that let Megatron-Core run on a machine without CUDA."""
