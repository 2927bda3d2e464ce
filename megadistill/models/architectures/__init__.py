"""The supported model families: what a `config.json` means, and which tensors it implies."""
