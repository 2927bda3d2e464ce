"""One directory with the small models and their references, for all tests of the engine."""

import os
import shutil
from pathlib import Path

import pytest
import torch

from megadistill.common.utils.atomic import atomic_directory
from megadistill.common.utils.locks import held_lock
from tests.models.megatron import oracle
from tests.models.megatron.depths import HALVED

LENGTHS = (7, 30, 12, 33, 70, 5)
"""Tokens of the samples: several fit a micro-batch of 48, and one does not fit at all."""
COMMON = ("qwen3_untied", "qwen2_tied", "llama3_untied", "llama_tied")
"""The four-layer models whose references every test may read. Others need `write_references`."""


@pytest.fixture(scope="session")
def models(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """This process's copy, beside which tests write; the first of all test processes has made them."""
    own, common = tmp_path_factory.mktemp("models"), tmp_path_factory.getbasetemp()
    if "PYTEST_XDIST_WORKER" in os.environ:
        common = common.parent
    made = common / "made-models"
    with held_lock(common / "made-models.lock", 800, lambda: "models: another process makes them"):
        if not made.exists():
            with atomic_directory(made, sync=False) as directory:
                write_models(directory)
    shutil.copytree(made, own, dirs_exist_ok=True)
    return own


def write_models(directory: Path) -> None:
    for seed, case in enumerate(oracle.TEACHERS.values(), start=5):
        oracle.write_model(case, directory, seed=seed)
        oracle.write_model(oracle.halved(case), directory / HALVED, seed=seed)
    for case in oracle.CASES:
        oracle.write_model(case, directory)
        oracle.write_model(oracle.halved(case), directory / HALVED)
    write_references(directory, COMMON)


def write_references(directory, names):
    """Compute with transformers what the engine must reproduce for these models."""
    teachers = {name: directory / case.name for name, case in oracle.TEACHERS.items()}
    for name in names:
        if not (file := directory / f"{name}.reference").exists():
            torch.save(oracle.reference(directory / name, LENGTHS, teachers), file)
