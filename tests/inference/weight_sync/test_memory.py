"""A weight sync that does not fit beside an engine is reported before the run."""

import re
from dataclasses import replace

import pytest
import torch
import transformers

from megadistill import check_run
from megadistill.config import ConfigError
from megadistill.inference.weight_sync.memory import sync_bytes
from megadistill.models.architectures.families import parse_spec
from megadistill.trainer.planning.suggest import problems
from megadistill.trainer.preflight import memory_warnings
from tests.helpers.tiny import camopd_tree, make_config
from tests.trainer.planning.test_planning import job

E4B = transformers.Gemma4TextConfig(num_hidden_layers=42, hidden_size=2560)
E4B_LAYER_BYTES = 2 * 262_144 * 10_752
"""The per-layer embedding of Gemma 4 E4B, in bf16."""


def on_gpu(student=None, **rollout):
    tree = camopd_tree(device="cuda", precision="bf16", cluster={"gpus_per_node": 8})
    tree["rollout"] |= {"placement": "split"} | rollout
    tree["student"] = tree["student"] | (student or {})
    return make_config(tree)


@pytest.mark.parametrize(
    ("settings", "copies"),
    [
        ({}, 2),
        ({"tp": 4}, 1.25),
        ({"tp": 4, "weight_sync": "files"}, 0.25),
        ({"placement": "colocated"}, 2),
        ({"student": {"lora": {"rank": 8, "alpha": 8, "weight_sync": "adapter"}}}, 0),
    ],
)
def test_a_sync_needs_the_received_tensor_and_a_copy_of_its_shard(settings, copies):
    assert sync_bytes(parse_spec(E4B.to_dict()), on_gpu(**settings)) == copies * E4B_LAYER_BYTES


def test_the_experts_of_a_block_count_as_one_layer():
    config = transformers.Qwen3MoeConfig(num_hidden_layers=2)
    with torch.device("meta"):
        experts = transformers.Qwen3MoeModel(config).layers[0].mlp.experts
    layer_bytes = 2 * sum(parameter.numel() for parameter in experts.parameters())
    assert sync_bytes(parse_spec(config.to_dict()), on_gpu()) == 2 * layer_bytes


@pytest.mark.parametrize("gpu_bytes", [48e9, 80e9])
def test_preflight_advises_the_largest_fraction_that_fits(tmp_path, gpu_bytes):
    E4B.save_pretrained(tmp_path)

    def warnings(fraction):
        return memory_warnings(on_gpu({"path": str(tmp_path)}, memory_fraction=fraction), gpu_bytes)

    (warning,) = warnings(0.9)
    advised = re.match(r"rollout\.memory_fraction: 0\.9 .*10\.5 GiB.* (0\.\d+)", warning)[1]
    assert not warnings(float(advised))
    assert warnings(float(advised) + 0.01)


def test_plan_reports_it():
    llama = job(1, 8, precision="bf16", rollout={"placement": "split", "memory_fraction": 0.9})
    gemma = replace(llama, student=parse_spec(E4B.to_dict()))
    assert "weight sync" not in " ".join(problems(llama))
    assert "weight sync needs 10.5 GiB" in " ".join(problems(gemma))


@pytest.mark.parametrize(("gpu", "fits"), [("h100", True), ("l40s", False)])
def test_preflight_uses_the_requested_gpu(tmp_path, caplog, gpu, fits):
    E4B.save_pretrained(tmp_path)
    with pytest.raises(ConfigError, match=r"student\.path"):  # It has no weights.
        check_run(on_gpu({"path": str(tmp_path)}), [f"cluster.gpu_type={gpu}"])
    assert ("rollout.memory_fraction" not in caplog.text) == fits
