"""Fixtures for the tests that simulate a recipe."""

import re
from pathlib import Path

import pytest

from megadistill.config.core_yaml import read_yaml
from tests.recipes.pipeline import simulation


@pytest.fixture(scope="session")
def bpe_tokenizer():
    return simulation.bpe_tokenizer()


@pytest.fixture(scope="session")
def inputs(tmp_path_factory):
    return simulation.write_inputs(tmp_path_factory.mktemp("inputs"))


@pytest.fixture
def simulated(inputs, tmp_path):
    return simulation.Simulation(inputs, tmp_path / "out")


@pytest.fixture(scope="session")
def large_inputs(tmp_path_factory):
    return simulation.write_inputs(tmp_path_factory.mktemp("large"), shape=simulation.LARGE)


@pytest.fixture
def large(large_inputs, tmp_path):
    """Models of 8B parameters without weights, which are only good for a dry run."""
    return simulation.Simulation(large_inputs, tmp_path / "out")


@pytest.fixture
def dry_run(capsys):
    """Call a simulation's recipe with `--dry-run`. Return its configs by name, and the rest."""

    def run(recipe, *words):
        capsys.readouterr()
        code = recipe(*words, "--dry-run")
        printed, errors = capsys.readouterr()
        assert code == 0, errors
        _, *parts = re.split(r"(?m)^--- # (\S+)\n", printed)
        parts[-1], _, rest = parts[-1].partition("\n\n")
        files = zip(parts[::2], parts[1::2], strict=True)
        return {Path(file).stem: read_yaml(text) for file, text in files}, rest

    return run
