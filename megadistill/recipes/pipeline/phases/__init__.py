"""The phases of a planned pipeline: probes, fits, runs and the final test."""
