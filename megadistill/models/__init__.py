"""Models: their architectures and weight files, their conversion, and Megatron-Core training."""
