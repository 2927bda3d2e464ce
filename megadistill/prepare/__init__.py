"""Dataset preparation: samples and cleans published datasets, and writes a dataset card."""
