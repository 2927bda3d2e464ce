"""Adapters in one process: one base for student and teacher, dropout, checkpoints; parity: `test_layouts`."""

import json
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch

from megadistill.config.lora import LoraConfig
from megadistill.config.schema import ModelConfig, StudentConfig
from megadistill.models.megatron.replica import STUDENT
from megadistill.models.megatron.trainer import MegatronTrainer
from megadistill.types import ScoreRequest
from tests.models.megatron import oracle
from tests.models.megatron.adapting import adapted_trainer
from tests.models.megatron.ranks import nll, run_config
from tests.models.megatron.reference import random_samples, random_spans

pytestmark = [pytest.mark.megatron, pytest.mark.timeout(1200)]

SPANS = random_spans((9, 40, 17))
SAMPLES = random_samples((9, 40, 17))


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return oracle.write_model(oracle.CASES[0], tmp_path_factory.mktemp("model"))


@contextmanager
def opened(model: Path, lora: LoraConfig, **teachers: Path) -> Iterator[MegatronTrainer]:
    student = StudentConfig(path=str(model), lora=lora)
    named = {name: ModelConfig(path=str(path)) for name, path in teachers.items()}
    trainer = MegatronTrainer(
        run_config(model, {}, student=student, teachers=named, precision="bf16")
    )
    try:
        yield trainer
    finally:
        trainer.close()


def test_a_teacher_that_shares_the_base_weights_is_the_student_without_adapters(
    model: Path, tmp_path: Path
) -> None:
    """To the bit what it is when it is loaded beside it, also when the student has moved on."""
    apart = shutil.copytree(model, tmp_path / "apart")
    with opened(model, LoraConfig(rank=4, alpha=8), same=model) as trainer:
        together_gib, both_gib = trainer.weights_gib()
    everything = ScoreRequest(entropy=True, top_k=5, hidden=True)
    lora = LoraConfig(rank=4, alpha=8)
    with opened(model, lora, same=model, apart=apart) as trainer:
        base_gib = trainer.weights_gib()[0] - together_gib
        assert both_gib == pytest.approx(together_gib + base_gib)
        assert base_gib > 0.8 * together_gib
        for _ in range(2):
            student = trainer.whole_batch.score(STUDENT, SPANS)
            one, other = (
                trainer.whole_batch.read(name, SPANS, everything) for name in ("same", "apart")
            )
            for left, right in zip(one, other, strict=True):
                np.testing.assert_array_equal(left.logprobs_R, right.logprobs_R)
                np.testing.assert_array_equal(left.entropy_R, right.entropy_R)
                assert left.hidden_RD is not None
                assert right.hidden_RD is not None
                assert left.hidden_RD.equal(right.hidden_RD)
            gaps = [np.abs(a - b.logprobs_R).max() for a, b in zip(student, one, strict=True)]
            kl, _ = trainer.whole_batch.divergences(STUDENT, "same", SPANS)
            trainer.whole_batch.step(SAMPLES, nll, learning_rate=1e-2)
    assert max(gaps) > 0.01
    assert kl.min() > 0


def test_a_teacher_that_shares_the_base_weights_uses_its_own_routing(tmp_path: Path) -> None:
    (case,) = (case for case in oracle.CASES if case.name == "qwen3_moe")
    model = oracle.write_model(case, tmp_path)
    settings = json.loads((model / "config.json").read_text())
    trainer = adapted_trainer(model, {}, LoraConfig(rank=4, alpha=8, targets=("attention",)))
    layers, experts = settings["num_hidden_layers"], settings["num_experts_per_tok"]
    recorded = []
    for span in SPANS:
        routing_NLE = np.zeros((len(span.token_ids_N), layers, experts), dtype=np.uint16)
        recorded.append(
            replace(span, routing_NLE=routing_NLE + np.arange(experts, dtype=np.uint16))
        )
    for name, is_equal in (("same", True), (STUDENT, False)):
        own, told = (
            np.concatenate(trainer.whole_batch.score(name, spans)) for spans in (SPANS, recorded)
        )
        assert np.array_equal(own, told) == is_equal
    trainer.close()


def test_mlp_adapters_train_under_activation_recomputation(model: Path) -> None:
    lora = LoraConfig(rank=4, alpha=8, targets=("mlp",))
    losses = {}
    for recompute in ("none", "selective"):
        trainer = adapted_trainer(model, {"recompute": recompute}, lora)
        losses[recompute] = [
            trainer.whole_batch.step(SAMPLES, nll, learning_rate=1e-2).loss for _ in range(2)
        ]
        trainer.close()
    assert losses["none"][0] > losses["none"][1]
    assert losses["selective"] == pytest.approx(losses["none"], rel=1e-6)


def test_dropout_applies_only_in_training_and_is_reproduced_after_resume(
    model: Path, tmp_path: Path
) -> None:
    lora = LoraConfig(rank=4, alpha=8, dropout=0.5, targets=("v_proj", "down_proj"))
    with opened(model, lora) as trainer:
        trainer.whole_batch.step(SAMPLES, nll, learning_rate=1e-2)
        first, again = (np.concatenate(trainer.whole_batch.score(STUDENT, SPANS)) for _ in range(2))
        np.testing.assert_array_equal(first, again)
        trainer.save(tmp_path / "saved", {})
        losses = [trainer.whole_batch.step(SAMPLES, nll, learning_rate=0.0).loss for _ in range(2)]
        names = {name.split(".")[-3] for name, _ in trainer.adapter_tensors()}
    assert losses[0] != losses[1]
    assert names == {"v_proj", "down_proj"}
    size = sum(file.stat().st_size for file in (tmp_path / "saved").glob("*.distcp"))
    assert size < 0.5 * (model / "model.safetensors").stat().st_size
    with opened(model, lora) as trainer:
        trainer.load(tmp_path / "saved")
        assert [
            trainer.whole_batch.step(SAMPLES, nll, learning_rate=0.0).loss for _ in range(2)
        ] == losses


def test_an_adapter_gets_the_same_normalized_input_as_its_layer(tmp_path: Path) -> None:
    """Gemma multiplies by one more than the weight, a sum that bf16 would round."""
    (case,) = (case for case in oracle.CASES if case.name == "gemma3_tied")
    with opened(oracle.write_model(case, tmp_path), LoraConfig(rank=4, alpha=8)) as trainer:
        layer = trainer._student.model.decoder.layers[0].mlp.linear_fc1
        x_TI = torch.randn(3, layer.weight.shape[1]).bfloat16()
        scale_TI = (x_TI.double().square().mean(-1, keepdim=True) + 1e-6).rsqrt()
        expected_TI = x_TI * scale_TI * (1 + layer.layer_norm_weight.double())
        found_TI = layer.adapters._read(layer, x_TI)
    torch.testing.assert_close(found_TI, expected_TI.bfloat16(), rtol=2**-8, atol=0)
