"""Measurements on held-out texts, the same texts every time: by a run while it trains, and by an
evaluation of finished models (`heldout_metrics`).

Two kinds: the full-vocabulary KL between a student and a teacher, on answers that the teacher gave
once; and the negative log-likelihood (NLL) of given answers. Both in nats per token.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt

from megadistill.config.schema import AnswersConfig, HeldoutConfig
from megadistill.data.pools import PromptPool, answer_ids
from megadistill.support.atomic import write_atomic
from megadistill.support.json_files import read_as
from megadistill.types import FloatArray, Prompt, Rollout, Scorer, TokenSpan, TrainingEngine

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

Texts = dict[str, list[TokenSpan]]
"""Name of a measurement -> what it scores."""

SampleFrom = Callable[[str, Sequence[Prompt], int], list[Rollout]]
"""(teacher, prompts, max_tokens) -> the teacher's answers, on every rank."""


def measure_texts(
    engine: Scorer,
    student: str,
    teacher: str | None,
    spans: Sequence[TokenSpan],
    mean: type[np.floating] = np.float32,
) -> dict[str, FloatArray | npt.NDArray[np.float64]]:
    """Quantity -> its value for each text: both divergences to a teacher, without one the NLL.

    `mean`: the precision in which the mean of a text's log-probabilities is taken.
    """
    if teacher is None:
        logprobs = engine.score(student, spans)
        return {"nll": np.asarray([-float(found.mean(dtype=mean)) for found in logprobs])}
    forward, reverse = engine.divergences(student, teacher, spans)
    return {"forward_kl": forward, "reverse_kl": reverse}


@dataclass(frozen=True, slots=True, kw_only=True)
class Measured:
    """Means with their errors, and the values of single texts."""

    metrics: dict[str, float]
    of_texts: dict[str, list[float]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Heldout:
    """All that a run measures on held-out texts."""

    texts: Texts = field(default_factory=dict)
    teachers: Mapping[str, str] = field(default_factory=dict)
    """Whom a measurement compares with; the others are of the NLL."""
    start_file: Path | None = None
    """What is measured before the first step, kept for all runs that begin alike."""

    def measure(
        self, engine: TrainingEngine, file: Path | None = None, *, at_start: bool = False
    ) -> dict[str, float]:
        """`heldout/NAME/QUANTITY`, mean over the texts, and `..._stderr` of each. Collective.

        `file` gets `NAME/QUANTITY` with the value of each text, as JSON.
        """
        shared = self.start_file if at_start and engine.is_writer else None
        known = engine.broadcast(None if shared is None else read_as(Measured, shared))
        found = known or self._measured(engine)
        if shared is not None and known is None:
            shared.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_atomic(shared, json.dumps(asdict(found)))
        if file is not None:
            write_atomic(file, json.dumps(found.of_texts))
        return found.metrics

    def _measured(self, engine: Scorer) -> Measured:
        metrics: dict[str, float] = {}
        of_texts: dict[str, list[float]] = {}
        for name, spans in self.texts.items():
            found = measure_texts(engine, "student", self.teachers.get(name), spans)
            for quantity, values in found.items():
                key = f"heldout/{name}/{quantity}"
                error = values.std(ddof=1) / np.sqrt(len(values)) if len(values) > 1 else 0.0
                metrics |= {key: float(values.mean()), f"{key}_stderr": float(error)}
                of_texts[f"{name}/{quantity}"] = values.tolist()
        return Measured(metrics=metrics, of_texts=of_texts)


def teacher_texts(
    configs: Mapping[str, HeldoutConfig],
    pools: Mapping[str, PromptPool],
    file: Path,
    sample: SampleFrom,
    engine: TrainingEngine,
) -> Texts:
    """The teachers' answers, read from `file`, or sampled and written to it. Collective.

    Rank 0 alone looks at the file: a shared filesystem may show it to some ranks only.
    """
    saved = engine.broadcast(_read(file) if engine.is_writer and file.exists() else None)
    if saved is not None:
        return {name: saved[name] for name in configs}
    texts = {
        name: [
            rollout.span
            for rollout in sample(
                config.teacher, pools[config.pool].heldout[: config.prompts], config.max_tokens
            )
        ]
        for name, config in configs.items()
    }
    if engine.is_writer:
        write_atomic(file, json.dumps(as_rows(texts)))
    return texts


def answer_texts(
    configs: Mapping[str, AnswersConfig],
    pools: Mapping[str, PromptPool],
    tokenizer: PreTrainedTokenizerBase,
) -> Texts:
    """Prompts with their reference answers, end token included."""
    return {
        name: [
            text_span([*prompt.token_ids, *answer], len(answer))
            for prompt in pools[config.pool].heldout[: config.prompts]
            for answer in [answer_ids(prompt, tokenizer)]
        ]
        for name, config in configs.items()
    }


def text_span(token_ids: Sequence[int], num_scored: int) -> TokenSpan:
    """A prompt and an answer, of which the answer is scored."""
    return TokenSpan(token_ids_N=np.asarray(token_ids, dtype=np.int32), num_scored=num_scored)


def as_rows(texts: Texts) -> dict[str, list[tuple[list[int], int]]]:
    """Of each text its token ids and how many are scored, as plain values."""
    return {
        name: [(span.token_ids_N.tolist(), span.num_scored) for span in spans]
        for name, spans in texts.items()
    }


def _read(file: Path) -> Texts:
    return {
        name: [text_span(ids, count) for ids, count in rows]
        for name, rows in json.loads(file.read_text()).items()
    }
