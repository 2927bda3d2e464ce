"""Training data: file readers, sources, prompt pools, tokenization and sequence packing."""
