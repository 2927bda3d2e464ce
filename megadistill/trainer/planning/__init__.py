"""Estimate a run's memory and time before it starts, and generate a first config."""
