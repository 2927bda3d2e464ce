"""The commands: the Python API, the command line on top of it, and the checks of a machine."""
