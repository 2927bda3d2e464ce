"""RAFT's configurations fit models of its three backbones, whose `config.json` say here what the real ones do
but for their sizes."""

import json
from pathlib import Path
from typing import Any

import pytest

from megadistill.commands.cli.check import check_run
from tests.helpers.tiny import write_model

ROOT = Path(__file__).parents[2]
LLAMA3 = {
    "rope_type": "llama3",
    "factor": 32.0,
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
    "original_max_position_embeddings": 8192,
}
BACKBONES: dict[str, dict[str, Any]] = {
    "llama32_3b": {
        "model_type": "llama",
        "max_position_embeddings": 131072,
        "rope_theta": 500000.0,
        "rope_scaling": LLAMA3,
        "tie_word_embeddings": True,
    },
    "smollm3_3b": {
        "model_type": "smollm3",
        "max_position_embeddings": 65536,
        "rope_theta": 5000000.0,
        "rope_scaling": None,
        "no_rope_layers": [1, 1, 1, 0],
        "no_rope_layer_interval": 4,
        "layer_types": ["full_attention"] * 4,
        "use_sliding_window": False,
        "sliding_window": None,
    },
    "phi4_mini": {
        "model_type": "phi3",
        "max_position_embeddings": 131072,
        "original_max_position_embeddings": 4096,
        "partial_rotary_factor": 0.75,
        "rope_scaling": {"type": "longrope", "short_factor": [1.0] * 3, "long_factor": [1.5] * 3},
        "sliding_window": 262144,
        "tie_word_embeddings": True,
    },
}


@pytest.mark.parametrize("name", BACKBONES)
def test_the_backbones_of_the_raft_paper_are_supported(name: str, tmp_path: Path) -> None:
    model = write_model(tmp_path / "model", vocab_size=600, **BACKBONES[name])
    rows = tmp_path / "refined.jsonl"
    row = {"question": "a b", "answer": "c", "original": "b"}
    rows.write_text("\n".join([json.dumps(row | {"question": f"a {n}"}) for n in range(200)]))
    overrides = [f"{key}.path={model}" for key in ("student", "teachers.original")]
    overrides.append("data.heldout_fraction=0.5")
    for pool, answer in (("refined", "answer"), ("fused", "answer"), ("original", "original")):
        source = {"kind": "file", "path": str(rows), "prompt": "question", "answer": answer}
        overrides.append(f"data.pools.{pool}.sources={json.dumps([source])}")
    check_run(
        str(ROOT / f"configs/raft/{name}.yaml"), [*overrides, f"runs_dir={tmp_path / 'runs'}"]
    )
