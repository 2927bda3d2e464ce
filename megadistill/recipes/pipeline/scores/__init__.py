"""The measurements of a model, and the findings that a pipeline collects from them."""
