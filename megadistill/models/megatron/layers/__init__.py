"""The model and its layers, in plain PyTorch on CPUs and with Transformer Engine on GPUs."""
