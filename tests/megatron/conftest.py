"""One directory with the small models, and the reference of each, for all tests of the engine."""

import os
import shutil
from pathlib import Path

import pytest
import torch

from megadistill.support.atomic import atomic_directory
from megadistill.support.locks import held_lock
from tests.megatron import oracle

LENGTHS = (7, 30, 12, 33, 70, 5)
"""Tokens of the samples: several fit a micro-batch of 48, and one does not fit at all."""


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
    teachers = {
        name: oracle.write_model(case, directory, seed=seed)
        for seed, (name, case) in enumerate(oracle.TEACHERS.items(), start=5)
    }
    for case in oracle.CASES:
        model_dir = oracle.write_model(case, directory)
        reference = oracle.reference(model_dir, LENGTHS, teachers)
        torch.save(reference, directory / f"{case.name}.reference")
