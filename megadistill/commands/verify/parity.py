"""Shared parts of the comparison with transformers: a run config, random samples and a loss.

This is separate from `hugging_face` so that worker ranks do not have to import transformers.
"""

import os
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from megadistill.algorithms.losses.head import VocabularyHead, weighted_nll
from megadistill.config.algorithm import SftConfig
from megadistill.config.data import DataConfig, PoolConfig
from megadistill.config.schema import (
    BatchConfig,
    ModelConfig,
    OptimizerConfig,
    ParallelConfig,
    RunConfig,
    StudentConfig,
)
from megadistill.models.megatron.replica import STUDENT
from megadistill.models.megatron.trainer import MegatronTrainer
from megadistill.types import FloatArray, MicroBatch, Sample, TokenSpan

Layout = dict[str, Any]
"""Arguments of ParallelConfig."""
MICRO_BATCH_TOKENS = 48


@dataclass(frozen=True, slots=True, kw_only=True)
class ParityValues:
    """The log-probs, loss and gradients that one implementation computes for some samples."""

    logprobs: FloatArray
    """Log-probs of the scored tokens of all samples, concatenated."""
    loss: float
    gradients: Mapping[str, FloatArray]
    """Gradients, keyed by Hugging Face parameter name."""


def run_config(model_dir: Path, layout: Layout, **changes: Any) -> RunConfig:
    """Build the config of a run in which one model is both the student and the teacher."""
    settings: dict[str, Any] = {
        "name": "parity",
        "steps": 1,
        "device": "cpu",
        "precision": "fp32",
        "student": StudentConfig(path=str(model_dir)),
        "teachers": {"same": ModelConfig(path=str(model_dir))},
        "algorithm": SftConfig(pool="pool"),
        "data": DataConfig(pools={"pool": PoolConfig(sources=[])}),
        "optimizer": OptimizerConfig(lr=1e-3, beta2=0.999, weight_decay=0.0, clip_grad=1.0),
        "batch": BatchConfig(micro_batch_tokens=MICRO_BATCH_TOKENS),
        "parallel": ParallelConfig(**layout),
    }
    return RunConfig(**{**settings, **changes})


def random_spans(lengths: Sequence[int], vocab_size: int, seed: int = 0) -> list[TokenSpan]:
    """Create random spans of these lengths, with about two thirds of each scored."""
    rng = np.random.default_rng(seed)
    return [
        TokenSpan(token_ids_N=rng.integers(0, vocab_size, n, dtype=np.int32), num_scored=2 * n // 3)
        for n in lengths
    ]


def random_samples(lengths: Sequence[int], vocab_size: int, seed: int = 0) -> list[Sample]:
    """Create random samples of these lengths, with positive, negative and zero token weights."""
    rng = np.random.default_rng(seed + 1)
    samples = []
    for span in random_spans(lengths, vocab_size, seed):
        weights = rng.normal(0.3, 1.0, span.num_scored) / len(lengths) / span.num_scored
        weights[rng.random(span.num_scored) < 0.2] = 0.0
        divergence_weights = np.roll(np.abs(weights), 1)
        samples.append(
            Sample(
                span=span,
                weights_R=weights.astype(np.float32),
                divergence_weights_R=divergence_weights.astype(np.float32),
            )
        )
    return samples


def nll(
    head: VocabularyHead, hidden_WD: Tensor, batch: MicroBatch
) -> tuple[Tensor, Mapping[str, Tensor]]:
    """Return the loss `-sum(weights * log-probs)` and three metrics."""
    loss, statistics = weighted_nll(head, hidden_WD, batch.targets_W, batch.weights_W)
    return loss, {
        "loss": loss,
        "rows": torch.tensor(float(len(batch.rows_W))),
        "logprob": statistics.logprobs_T.sum(),
    }


def measure_trainer(config: RunConfig, samples: Sequence[Sample]) -> ParityValues:
    """Measure a run's student. This is a collective operation; rank 0 gets the gradients."""
    with closing(MegatronTrainer(config)) as trainer:
        batch = trainer.whole_batch
        logprobs = batch.score(STUDENT, [sample.span for sample in samples])
        loss = batch.measure(samples, nll)["loss"]
        gradients = {n: t.float().cpu().numpy() for n, t in batch.gradients(samples, nll)}
    return ParityValues(logprobs=np.concatenate(logprobs), loss=loss, gradients=gradients)


def measure_all(
    configs: Sequence[tuple[RunConfig, int]], samples: Sequence[Sample]
) -> list[ParityValues]:
    """Measure each config in turn, each with its own rendezvous port. Call this on every rank."""
    results = []
    for config, port in configs:
        os.environ["MASTER_PORT"] = str(port)
        results.append(measure_trainer(config, samples))
    return results
