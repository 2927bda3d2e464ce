"""Fixtures for the tests that simulate a recipe."""

import pytest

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
