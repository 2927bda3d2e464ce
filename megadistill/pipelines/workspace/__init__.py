"""A pipeline's output directory, and the state that its phases share."""
