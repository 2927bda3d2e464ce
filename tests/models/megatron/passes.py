"""One forward of the student that gives gap and loss, against a scoring pass and a step after it.

Runs in the spawned processes as `ranks` does.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from megadistill.config.algorithm import MopdConfig
from megadistill.config.distillation import BranchConfig
from megadistill.config.schema import ModelConfig
from megadistill.models.megatron.replica import STUDENT
from megadistill.models.megatron.trainer import MegatronTrainer
from megadistill.types import FloatArray, TokenScores
from tests.models.megatron.depths import models_for
from tests.models.megatron.ranks import Layout, read_reference, run_config, scored_by, worst
from tests.models.megatron.worlds import renew_world

if TYPE_CHECKING:
    from megadistill.algorithms import Mopd

STUDENT_MODEL, OTHER_MODEL = "qwen3_untied", "llama3_untied"
RECOVERING = BranchConfig(pool="p", teacher="other", scale=2.0)
PRESERVING = BranchConfig(pool="p", teacher="same", role="preserve")
ALL = MopdConfig(branches={"recovering": RECOVERING, "preserving": PRESERVING})


@dataclass(frozen=True, kw_only=True)
class Step:
    """What a step has shown."""

    loss: float
    grad_norm: float
    logprobs: list[FloatArray]
    selected: list[int]


def compare_passes(directory: Path, layouts: Mapping[str, Layout]) -> dict[str, dict[str, float]]:
    """Largest differences over two steps and all ranks, by layout."""
    from tests.helpers.tiny import mopd_of  # takes transformers along

    algorithms = replace(mopd_of(ALL), scores_student=True), mopd_of(ALL)
    found = {}
    for name, layout in layouts.items():
        models = models_for(directory, layout)
        two, one = (_steps(models, layout, algorithm) for algorithm in algorithms)
        steps = list(zip(two, one, strict=True))
        assert all(a.selected == b.selected for a, b in steps)
        found[f"{name}, one pass"] = worst(
            {
                "loss": max(abs(a.loss - b.loss) for a, b in steps),
                "grad norm": max(abs(a.grad_norm / b.grad_norm - 1) for a, b in steps),
                "logprob": max(
                    float(np.abs(x - y).max(initial=0.0))
                    for a, b in steps
                    for x, y in zip(a.logprobs, b.logprobs, strict=True)
                ),
            }
        )
    return found


def _steps(directory: Path, layout: Layout, algorithm: Mopd) -> list[Step]:
    """Two steps on the same responses; the rollout engine is a little off."""
    models = {"same": STUDENT_MODEL, "other": OTHER_MODEL}
    teachers = {name: ModelConfig(path=str(directory / model)) for name, model in models.items()}
    trainer = MegatronTrainer(run_config(directory / STUDENT_MODEL, layout, teachers=teachers))
    spans = read_reference(directory, STUDENT_MODEL).spans
    noise = np.random.default_rng(0)
    sampled = [
        (own_R + noise.normal(0, 0.4, len(own_R))).astype(np.float32)
        for own_R in trainer.whole_batch.score(STUDENT, spans)
    ]
    recovering = spans[:4]
    steps = []
    for _ in range(2):
        scored = scored_by(trainer, "same", "preserving", spans)
        for index, logprobs_R in enumerate(trainer.whole_batch.score("other", recovering)):
            teacher = TokenScores(logprobs_R=logprobs_R)
            scored[index] = replace(scored[index], branch="recovering", teacher=teacher)
        student = [TokenScores(logprobs_R=own_R) for own_R in sampled]
        if algorithm.scoring.student:
            student = trainer.whole_batch.read(STUDENT, spans, algorithm.scoring.student)
        for index, item in enumerate(scored):
            rollout = replace(item.rollout, logprobs_R=sampled[index])
            scored[index] = replace(item, rollout=rollout, student=student[index])
        selection = algorithm.select(scored)
        loss = algorithm.loss(lambda loss: {})
        result = trainer.whole_batch.step(selection.samples, loss, learning_rate=1e-3)
        told = result.logprobs or [item.logprobs_R for item in student]
        steps.append(
            Step(
                loss=result.loss,
                grad_norm=result.grad_norm,
                logprobs=list(told),
                selected=list(selection.selected),
            )
        )
    trainer.close()
    renew_world()
    return steps
