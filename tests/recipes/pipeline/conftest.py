"""Fixtures for the tests that simulate `recover`."""

import shutil

import psutil
import pytest

from tests.helpers.tiny import CHAT_TEMPLATE, make_bpe_tokenizer
from tests.recipes.pipeline.reuse import reuse_inputs, write_few_rows
from tests.recipes.pipeline.simulation import LARGE, Simulation, make_inputs

CONTROLS = ("<|end|>", "<|system|>", "<|user|>", "<|assistant|>")


@pytest.fixture(scope="session")
def bpe_tokenizer():
    return make_bpe_tokenizer(CONTROLS, chat_template=CHAT_TEMPLATE, eos_token="<|end|>")


@pytest.fixture(scope="session")
def recover_settings(tmp_path_factory, bpe_tokenizer):
    return make_inputs(tmp_path_factory.mktemp("inputs"), bpe_tokenizer)


@pytest.fixture(scope="session")
def large(tmp_path_factory, bpe_tokenizer):
    return make_inputs(tmp_path_factory.mktemp("large"), bpe_tokenizer, LARGE)


@pytest.fixture
def simulate_recover(recover_settings, tmp_path):
    def simulate(settings=(), **options):
        settings = recover_settings | {"output": str(tmp_path / "out")} | dict(settings)
        simulation = Simulation(settings, **options)
        return simulation, simulation.run()

    return simulate


@pytest.fixture(scope="module", autouse=True)
def _reused_inputs():
    with pytest.MonkeyPatch.context() as patch:
        reuse_inputs(patch)
        yield


@pytest.fixture(autouse=True)
def _few_rows(request, monkeypatch):
    if not request.node.get_closest_marker("all_rows"):
        write_few_rows(monkeypatch)


@pytest.fixture(autouse=True)
def large_machine(monkeypatch):
    """Let the models of these tests, which have no weights, fit on any disk and in any memory."""
    monkeypatch.setattr(
        "megadistill.trainer.planning.gpus.gpu_lines", lambda: ["H100, 76294 MiB, 0"] * 8
    )
    usage = shutil.disk_usage(".")._replace(free=2**50)
    memory = psutil.virtual_memory()._replace(total=2**40)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    monkeypatch.setattr(psutil, "virtual_memory", lambda: memory)
    monkeypatch.setattr("megadistill.recipes.fit.scratch._cgroup_limits", list)
    monkeypatch.delenv("SLURM_MEM_PER_NODE", raising=False)
