from pathlib import Path

import pytest
import torch

from megadistill.config.schema import ParallelConfig
from megadistill.models.convert.conversion import hf_to_megatron, megatron_to_hf
from tests.models.convert.conftest import assert_same, read_all
from tests.models.megatron import oracle

LAYOUTS = {
    "tp2 ep2": ParallelConfig(tp=2, ep=2, sequence_parallel=True),
    "pp2": ParallelConfig(pp=2),
}
MODELS = (
    "llama-tied",
    "qwen2-untied",
    "qwen3-untied",
    "olmo2-untied",
    "gemma3-tied",
    "qwen2-moe",
    "qwen3-moe",
)


@pytest.mark.megatron
@pytest.mark.multi
def test_megatron_loads_and_saves_what_we_convert(models: dict[str, Path], tmp_path: Path) -> None:
    from tests.models.convert.megatron_world import load_everywhere
    from tests.models.megatron.worlds import run_world

    # The layers of most of these differ, so their checkpoints have a key for each layer.
    names = ("qwen3_5_moe", "gemma4", "gpt_oss", "deepseek_v3", "gemma4_moe", "nemotron_h")
    uneven = [case for case in oracle.CASES if case.name in names]
    models = {name: models[name] for name in MODELS}
    models |= {case.name: oracle.write_model(case, tmp_path, torch.bfloat16) for case in uneven}
    pairs = [
        (models[name], hf_to_megatron(models[name], tmp_path / "ours" / name)) for name in models
    ]
    assert run_world(load_everywhere, 2, LAYOUTS, pairs, tmp_path / "theirs") == []
    for name in models:
        back = tmp_path / "back" / name
        megatron_to_hf(tmp_path / "theirs" / name, back, model=models[name])
        assert_same(read_all(back), read_all(models[name]))
