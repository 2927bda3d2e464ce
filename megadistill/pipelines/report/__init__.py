"""A pipeline's findings, and the figures, page and model card that present them."""
