"""Fixtures for the tests that simulate `recover`."""

import pytest

from tests.pipelines.simulation import Simulation, make_inputs
from tests.tiny import CHAT_TEMPLATE, make_bpe_tokenizer

CONTROLS = ("<|end|>", "<|system|>", "<|user|>", "<|assistant|>")


@pytest.fixture(scope="module")
def bpe_tokenizer():
    return make_bpe_tokenizer(CONTROLS, chat_template=CHAT_TEMPLATE, eos_token="<|end|>")


@pytest.fixture(scope="module")
def recover_settings(tmp_path_factory, bpe_tokenizer):
    return make_inputs(tmp_path_factory.mktemp("inputs"), bpe_tokenizer)


@pytest.fixture
def simulate_recover(recover_settings, tmp_path):
    def simulate(settings=(), **options):
        settings = recover_settings | {"output": str(tmp_path / "out")} | dict(settings)
        simulation = Simulation(settings, **options)
        return simulation, simulation.run()

    return simulate
