"""Converts weights between Hugging Face and Megatron-Core, streaming and without Megatron."""
