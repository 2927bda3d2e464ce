"""A working directory for the user's modules."""

import sys

import pytest


@pytest.fixture
def project(tmp_path, monkeypatch):
    """Work in an empty directory, and forget the modules imported from it afterwards."""
    monkeypatch.chdir(tmp_path)
    # Like the `megadistill` script, and unlike `python -m`, start without the working directory.
    monkeypatch.setattr(sys, "path", [entry for entry in sys.path if entry])
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    before = set(sys.modules)
    yield tmp_path
    for name in sys.modules.keys() - before:
        spec = vars(sys.modules[name]).get("__spec__") if sys.modules[name] else None
        if spec and str(tmp_path) in f"{spec.origin} {spec.submodule_search_locations}":
            del sys.modules[name]
