"""Trains with moving-average teachers on each rank. `average_oracle.py` checks the results.

Runs in the spawned processes, so it imports neither transformers nor peft.
"""

from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from megadistill.algorithms.losses import full_vocabulary, policy_gradient_and
from megadistill.config.schema import StudentConfig, TeacherConfig
from megadistill.models.megatron.replica import STUDENT
from megadistill.models.megatron.trainer import MegatronTrainer
from megadistill.types import FloatArray, ScoreRequest
from tests.models.megatron.adapting import LORA
from tests.models.megatron.depths import models_for
from tests.models.megatron.ranks import Layout, run_config
from tests.models.megatron.reference import random_samples, with_other_prompts
from tests.models.megatron.worlds import renew_world

RATE = 0.3
SAMPLES = random_samples((9, 14))
SPANS = [span.for_teacher for span in with_other_prompts([sample.span for sample in SAMPLES])]
"""The samples' responses after the teacher's own prompts."""
LOSS = partial(policy_gradient_and, divergence=partial(full_vocabulary, divergence="forward_kl"))


@dataclass(frozen=True)
class Case:
    """A model, the layout that trains and saves, and the one that takes over."""

    model: str
    layout: Layout
    other_layout: Layout
    has_adapters: bool = False
    offload: bool = False
    settings: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class Followed:
    """Rank 0's weights and scores for a case. Scores are the log-probs of `SPANS`, concatenated."""

    model_dir: Path
    weights: list[dict[str, FloatArray]]
    """The student's exported weights or adapters, at the start and after each of three steps."""
    scores: list[FloatArray]
    """The moving teacher's scores at the same times. The checkpoint precedes the last step."""
    resumed: dict[str, list[FloatArray]]
    """Its scores after loading and after any next step, by the way in which it was loaded."""
    equal: dict[str, tuple[Any, Any]]
    """Pairs of values that must be bitwise equal."""


def follow(directory, name, case):
    layouts = case.layout, case.other_layout
    model_dir = models_for(directory, {"pp": max(one.get("pp", 1) for one in layouts)}) / case.model
    checkpoint = directory / f"{name}.followed"
    with opened(model_dir, case, case.layout, frozen=None, live=1.0) as trainer:
        weights = [exported(trainer)]
        scores = [score(trainer, "moving")]
        for number in range(3):
            if number == 2:
                trainer.save(checkpoint, {})
            # On a GPU, another teacher evicts the moving one before the first two updates.
            loss = step(trainer, prefetched=("live", "frozen", "moving")[number])
            scores.append(score(trainer, "moving"))
            weights.append(exported(trainer))
        equal = {
            "a rate of 1": (score(trainer, "live"), score(trainer, STUDENT)),
            "a frozen teacher": (score(trainer, "frozen"), scores[0]),
        }
        step(trainer, accepts=lambda *_: False)
        equal["a skipped step"] = score(trainer, "moving"), scores[-1]
        trainer.load(checkpoint)
        equal["after loading"] = score(trainer, "moving"), scores[2]
        equal["the resumed loss"] = step(trainer, prefetched="live"), loss
        equal["after resuming"] = score(trainer, "moving"), scores[3]
    resumed = {}
    for way, trains in (("another layout", True), ("no optimizer", False)):
        with opened(model_dir, case, case.other_layout, trains=trains) as trainer:
            trainer.load(checkpoint)
            resumed[way] = [score(trainer, "moving")]
            if trains:
                step(trainer)
                resumed[way].append(score(trainer, "moving"))
    return Followed(
        model_dir=model_dir, weights=weights, scores=scores, resumed=resumed, equal=equal
    )


@contextmanager
def opened(model_dir, case, layout, *, trains=True, **rates):
    path = str(model_dir)
    student = StudentConfig(
        path=path, lora=LORA if case.has_adapters else None, offload=case.offload
    )
    teachers = {
        name: TeacherConfig(path=path, ema_rate=rate)
        for name, rate in ({"moving": RATE} | rates).items()
    }
    config = run_config(model_dir, layout, student=student, teachers=teachers, **case.settings)
    trainer = MegatronTrainer(config, trains=trains)
    yield trainer
    trainer.close()
    renew_world()


def step(trainer, prefetched="moving", **options):
    """Take a step whose loss reads the moving teacher's hidden states and LM head."""
    states = trainer.whole_batch.read("moving", SPANS, ScoreRequest(hidden=True))
    samples = [
        replace(sample, teacher="moving", hidden_RD=one.hidden_RD)
        for sample, one in zip(SAMPLES, states, strict=True)
    ]
    trainer.prefetch(prefetched)
    return trainer.whole_batch.step(samples, LOSS, learning_rate=1e-3, **options).loss


def score(trainer, model):
    return np.concatenate(trainer.whole_batch.score(model, SPANS))


def exported(trainer):
    tensors = trainer.adapter_tensors() if trainer.config.student.lora else trainer.hf_tensors()
    return {name: tensor.cpu().float().numpy().copy() for name, tensor in tensors}
