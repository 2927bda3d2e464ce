"""Parity and checkpoints with the Megatron-Core of newer Pythons."""

from pathlib import Path

import pytest

from tests.models.megatron import stored_checkpoint
from tests.models.megatron.conftest import write_references
from tests.models.megatron.depths import models_for
from tests.models.megatron.jobs import (
    LAYOUTS,
    NEWEST,
    NEWEST_RESUMING,
    run_newest,
)
from tests.models.megatron.test_layouts import LIMITS, LOOSER
from tests.models.megatron.worlds import run_world
from tests.tiers import runs_all

pytestmark = [
    pytest.mark.megatron,
    pytest.mark.multi,
    pytest.mark.slow,
    pytest.mark.timeout(3400),
]


def test_the_latest_megatron_passes_the_parity_and_resume_checks(
    models: Path, newest_megatron: str
) -> None:
    # The emulated GPUs use this version too, and cover tensor and pipeline parallelism.
    parity = NEWEST if runs_all() else [("dp2 ep2", "qwen3_moe")]
    for name, model in parity:
        write_references(models_for(models, LAYOUTS[name][0]), [model])
    write_references(models, [model for model, *_ in NEWEST_RESUMING])
    stored_losses = stored_checkpoint.unpack(models / "stored")
    found = run_world(run_newest, 2, models, parity, timeout_s=1100, fresh=True)
    assert found["version"] == newest_megatron
    assert found["parity"].keys() == set(parity)
    for (_, model), gaps in found["parity"].items():
        limits = LIMITS | LOOSER.get(model, {})
        assert not {what: gap for what, gap in gaps.items() if not gap <= limits[what]}
    ((same, other),) = found["resuming"].values()
    assert set(same.values()) == {0.0}
    assert max(other.values()) <= 2e-6
    assert found["stored"] == pytest.approx(stored_losses, abs=1e-5)
