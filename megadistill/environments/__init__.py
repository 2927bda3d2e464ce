"""Example environments. The code that plays them is in `megadistill.inference.environments`."""
