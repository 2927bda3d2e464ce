"""Runs the phases of `recover` and `specialize`, on this machine or in one allocation."""
