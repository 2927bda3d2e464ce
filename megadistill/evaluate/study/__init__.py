"""Studies: grids of training runs, executed as campaigns, and their reports."""
