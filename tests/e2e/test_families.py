"""A CaMOPD run of each newer family with real vLLM.

CI runs the two MoE models, of which the fp32 one shows that synced experts are exact.
`--all` runs the others too, and also kills and resumes each run.
"""

import re

import pytest
import torch
from safetensors.torch import load_file, save_file

from megadistill.commands.verify.hugging_face import read_model
from megadistill.commands.verify.small_run import (
    finish,
    kill_when,
    losses,
    start,
    train_command,
    write_run,
)
from megadistill.common.metrics import read_metrics
from megadistill.launch.rundir import RunDir
from megadistill.models.resolve import resolve_model
from tests.helpers.family_models import MODELS, WITHOUT_CPU_KERNELS, write_pair
from tests.tiers import runs_all

pytestmark = [pytest.mark.vllm, pytest.mark.megatron, pytest.mark.slow]

CHOSEN = (
    [n for n in MODELS if n not in WITHOUT_CPU_KERNELS]
    if runs_all()
    else ["qwen3_5_moe", "qwen3_moe"]
)


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", CHOSEN)
def test_a_model_is_sampled_trained_and_exported(name, tmp_path):
    """The held-out metric loads the general teacher's own files into the student's engine."""
    write_pair(name, tmp_path)
    source = tmp_path / "domain"
    weights = load_file(source / "model.safetensors")
    if "qwen3_5" in name:
        weights["mtp.fc.weight"] = torch.randn(4, 4)
        save_file(weights, source / "model.safetensors", {"format": "pt"})
    weights = load_file(resolve_model(str(source)) / "model.safetensors")  # It may rename a tower.
    config = write_run(tmp_path, name, checkpoint={"every": 2})
    command = [*train_command(config), "data.max_prompt_tokens=96"]
    run = RunDir(tmp_path / "runs" / name)
    if runs_all():
        kill_when(start(command), lambda: len(read_metrics(run.metrics_file)) == 4)
        before = losses(run)
        assert len(before) == 3
    finish(start(command))
    if runs_all():
        assert losses(run)[:3] == before
    rows = read_metrics(run.metrics_file)
    errors = [value for row in rows for key, value in row.items() if "log_ratio_absolute" in key]
    assert len(errors) == 4
    assert max(errors) < (0.03 if "qwen3_5" in name else 1e-4)  # Only bf16 runs Gated DeltaNet.
    exported = load_file(run.export / "model.safetensors")
    assert exported.keys() == weights.keys()
    kinds = {key: re.sub(r"experts\.\d+", "experts", key) for key in weights}  # One may be idle.
    changed = {kinds[key] for key in weights if not torch.equal(exported[key], weights[key])}
    frozen = ("vis", "mtp", "modal", "layer_scalar", "e_score_correction_bias")
    assert changed == {kind for kind in kinds.values() if not any(part in kind for part in frozen)}
    assert type(read_model(run.export)) is type(read_model(source))
    card = (run.export / "README.md").read_text()
    assert ("neither trained nor measured" in card) == (MODELS[name][0] is not None)
