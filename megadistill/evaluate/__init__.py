"""Evaluation on benchmarks and held-out metrics, and the reports and studies of runs."""
