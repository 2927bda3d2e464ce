"""The Python API: check, start and follow training runs. Import its names from `megadistill`."""
