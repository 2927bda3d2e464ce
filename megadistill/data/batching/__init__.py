"""Arranges token sequences into balanced, packed micro-batches."""
