"""The machine that a pipeline runs on, and the default amount of work for it."""
