"""Conversion of models with the proportions of very large ones stays within a few tensors."""

import json
import multiprocessing
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch

from megadistill.models.architectures.families import parse_spec
from megadistill.models.convert.conversion import hf_to_megatron, megatron_to_hf
from megadistill.models.convert.hf_files import writing_model
from megadistill.models.convert.mapping import entries
from tests.tiers import in_tiers

pytestmark = pytest.mark.integration

SHAPES: dict[str, dict[str, Any]] = {
    "Llama-3.3-70B": {
        "model_type": "llama",
        "hidden_size": 1024,
        "intermediate_size": 3584,
        "num_hidden_layers": 12,
        "num_attention_heads": 8,
        "num_key_value_heads": 1,
        "vocab_size": 16032,
        "max_position_embeddings": 131072,
    },
    "Qwen3-235B-A22B": {
        "model_type": "qwen3_moe",
        "hidden_size": 512,
        "num_experts": 128,
        "num_experts_per_tok": 8,
        "norm_topk_prob": True,
        "moe_intermediate_size": 192,
        "intermediate_size": 1536,
        "num_hidden_layers": 4,
        "num_attention_heads": 8,
        "num_key_value_heads": 1,
        "head_dim": 128,
        "vocab_size": 18992,
        "max_position_embeddings": 40960,
    },
}
"""At an eighth of their widths and some of their layers."""
FILE_BYTES = 50e6


def own_memory() -> int:
    """Bytes that this process holds, without the files that it has mapped."""
    status = Path("/proc/self/status").read_text()
    return 1024 * int(status.partition("RssAnon:")[2].split()[0])


def growth(work: Callable[[], object]) -> int:
    """The most that memory grew by while it worked, looked at every millisecond."""
    before, seen = own_memory(), [0]
    thread = threading.Thread(target=work)
    thread.start()
    while thread.is_alive():
        seen.append(own_memory() - before)
        time.sleep(0.001)
    return max(seen)


def convert_and_back(model: Path, folder: Path) -> None:
    """Writes down the growth on both ways."""
    there, back = folder / "megatron", folder / "hf"
    ways = (
        partial(hf_to_megatron, model, there, max_file_bytes=FILE_BYTES),
        partial(megatron_to_hf, there, back, max_shard_bytes=FILE_BYTES),
    )
    (folder / "grown").write_text(json.dumps([growth(way) for way in ways]))


@pytest.mark.parametrize("name", in_tiers(SHAPES, extended=["Llama-3.3-70B"]))
def test_memory_does_not_grow_with_the_model(name: str, tmp_path: Path) -> None:
    spec = parse_spec(SHAPES[name])
    (tmp_path / "config.json").write_text(json.dumps(SHAPES[name]))
    with writing_model(tmp_path / "model", FILE_BYTES, sync=False) as writer:
        for entry in entries(spec):
            full = torch.zeros(entry.shape(spec), dtype=torch.bfloat16)
            for name, part in zip(entry.hf, entry.layout.split(spec, full), strict=True):
                writer.write(name, part)
        writer.copy_metadata(tmp_path)
    process = multiprocessing.get_context("spawn").Process(
        target=convert_and_back, args=(tmp_path / "model", tmp_path)
    )
    process.start()
    process.join()
    assert (tmp_path / "hf" / "config.json").exists()
    # A file in the making, and the largest tensor as it is read and as it is split.
    most = FILE_BYTES + 3 * 2 * spec.vocab_size * spec.hidden_size
    for grown in json.loads((tmp_path / "grown").read_text()):
        assert 0 < grown < most < spec.num_parameters, f"{grown / 2**20:.0f} MiB"
