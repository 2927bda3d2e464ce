"""`train/mfu_peak` against a worked example and PyTorch's FLOPs counter, and its table of GPUs."""

import json
import os
import subprocess
import sys

import numpy as np
import pytest
import torch
from torch.utils.flop_counter import FlopCounterMode
from transformers import AutoConfig, AutoModelForCausalLM

from megadistill.trainer.planning import utilisation
from megadistill.trainer.planning.utilisation import Utilisation, peak_flops
from megadistill.types import Sample, TokenSpan
from tests.emulator.environment import emulated_environment
from tests.helpers.tiny import camopd_tree, make_config, write_model_config

H100 = "NVIDIA H100 80GB HBM3"
LLAMA_3_8B = {
    "num_hidden_layers": 32,
    "hidden_size": 4096,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "intermediate_size": 14336,
    "vocab_size": 128256,
    "max_position_embeddings": 8192,
    "tie_word_embeddings": False,
}


def sequence(num_tokens):
    """Return a sample with a loss at each of `num_tokens` positions."""
    span = TokenSpan(token_ids_N=np.zeros(num_tokens + 1, np.int32), num_scored=num_tokens)
    return Sample(span=span, weights_R=np.ones(num_tokens, np.float32))


@pytest.fixture
def meter(tmp_path, monkeypatch):
    """Return a factory of `Utilisation` for eight devices that each measure 700 TFLOP/s."""
    monkeypatch.setattr(utilisation, "product_rate", lambda *_, **__: 700e12)

    def make(device_name, shape=LLAMA_3_8B, **changes):
        monkeypatch.setattr(torch.cuda, "get_device_name", lambda: device_name)
        student = {"path": str(write_model_config(tmp_path, **shape))}
        config = make_config(camopd_tree(student=student, **changes))
        return Utilisation(config, 8, gpu=device_name is not None)

    return make


@pytest.mark.parametrize(
    "changes",
    [{}, {"parallel": {"recompute": "full"}}, {"precision": "fp8_current", "device": "auto"}],
    ids=["bf16", "recomputation is not counted", "FP8 uses the bf16 peak"],
)
def test_llama_3_8b_at_8192_tokens_per_second_and_h100_has_an_mfu_of_43_percent(meter, changes):
    # The model has 8,030,261,248 parameters, of which the input embedding does no matmul.
    weights = 8_030_261_248 - 128_256 * 4096
    # PaLM's 6 N + 12 L H Q T per token, with the attention term halved for the causal mask.
    flops_per_token = 6 * weights + 6 * 32 * 32 * 128 * 8192
    metrics = meter(H100, **changes).metrics([sequence(8192)] * 16, seconds=2.0)
    assert metrics["train/mfu_peak"] == pytest.approx(8192 * flops_per_token / 989e12)
    assert metrics["train/mfu_peak"] == pytest.approx(0.426, abs=5e-4)
    assert metrics["train/mfu"] == pytest.approx(8192 * flops_per_token / 700e12)


def test_model_flops_agree_with_pytorchs_count_for_the_transformers_model(meter, tmp_path):
    shape = {"hidden_size": 128, "intermediate_size": 256, "num_hidden_layers": 2}
    counted = meter(H100, shape).model_flops([sequence(64)])
    config = AutoConfig.from_pretrained(tmp_path)
    model = AutoModelForCausalLM.from_config(config, attn_implementation="eager")
    with FlopCounterMode(display=False) as counter:
        model(torch.zeros(1, 64, dtype=torch.long)).logits.sum().backward()
    flops = counter.get_flop_counts()["Global"]
    # Eager attention also computes the masked half of the scores.
    expected = flops[torch.ops.aten.mm] + flops[torch.ops.aten.bmm] / 2
    assert counted == pytest.approx(expected, rel=0.005)


@pytest.mark.parametrize("device_name", [None, "NVIDIA GeForce RTX 4090"])
def test_cpus_and_unknown_gpus_log_no_mfu_against_the_peak(meter, device_name):
    assert meter(device_name).metrics([sequence(100)], seconds=1.0).keys() == {"train/mfu"}


@pytest.mark.parametrize(
    ("device_name", "tflops"),
    [
        ("NVIDIA A100-SXM4-80GB", 312),
        ("NVIDIA A100 80GB PCIe", 312),
        ("NVIDIA H100 PCIe", 756),
        ("NVIDIA H100 NVL", 835),
        ("NVIDIA H200", 989),
        ("NVIDIA H200 NVL", 835),
        ("NVIDIA B200", 2250),
        ("NVIDIA GB200", 2500),
        ("NVIDIA RTX A1000", None),
        ("NVIDIA H20", None),
        ("NVIDIA H100 80GB HBM3 MIG 3g.40gb", None),
    ],
)
def test_gpus_with_similar_names_are_distinguished(device_name, tflops):
    assert peak_flops(device_name) == (tflops and tflops * 1e12)


ON_THE_GPU = """
import json, sys
from megadistill.config import RunConfig
from megadistill.trainer.planning.utilisation import Utilisation
meter = Utilisation(RunConfig.model_validate_json(sys.argv[1]), 2, gpu=True)
print(json.dumps([meter.peak_flops, meter.flops]))
"""


@pytest.mark.emulated
@pytest.mark.integration
def test_an_emulated_h100_is_recognized(tmp_path):
    config = make_config(camopd_tree(student={"path": str(write_model_config(tmp_path))}))
    environment = os.environ | emulated_environment(tmp_path / "gpus", 1)
    environment.pop("CUDA_VISIBLE_DEVICES", None)
    command = [sys.executable, "-c", ON_THE_GPU, config.model_dump_json()]
    peak, measured = json.loads(subprocess.check_output(command, env=environment))
    assert peak == 2 * 989e12
    assert measured > 0


def test_the_measured_matmul_has_no_more_rows_than_a_micro_batch(meter, monkeypatch):
    monkeypatch.setattr(utilisation, "product_rate", lambda _spec, _precision, rows, **_: rows)
    assert meter(H100, batch={"size": 8, "micro_batch_tokens": 2048}).flops == 8 * 2048
