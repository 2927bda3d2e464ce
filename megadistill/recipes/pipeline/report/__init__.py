"""The figures, page and model card that present a pipeline's findings."""
