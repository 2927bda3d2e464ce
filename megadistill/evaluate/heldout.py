"""Held-out metrics on fixed texts, used during training, by evaluations and by pipelines.

There are two kinds, both in nats per token: the full-vocabulary KL divergence between a student and
a teacher, on given answers or on those sampled once from the teacher, and the negative
log-likelihood (NLL) of given answers.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.json_files import read_as
from megadistill.config.inference import ServedConfig
from megadistill.config.schema import AnswersConfig, HeldoutConfig
from megadistill.data.pools import PromptPool
from megadistill.data.tokens.targets import answered_ids
from megadistill.data.tokens.teacher_view import TeacherViews, paired
from megadistill.models.resolve import resolve_model
from megadistill.types import (
    FloatArray,
    Prompt,
    Replica,
    Rollout,
    Scorer,
    TokenSpan,
    Trainer,
)

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

    from megadistill.evaluate.teacher_states import TeacherStates
    from megadistill.models.megatron.frozen import FrozenModels

Texts = dict[str, list[TokenSpan]]
"""Name of a held-out metric -> the texts that it scores."""

TextRow = tuple[list[int], int] | tuple[list[int], int, list[int]]
"""A stored text: its token IDs, its scored length, and the teacher's token IDs if they differ."""

SampleFrom = Callable[[str, Sequence[Prompt], int], list[Rollout]]
"""(teacher, prompts, max_tokens) -> the teacher's answers, on every rank."""


def load_scorer(
    models: Mapping[str, ServedConfig],
    *,
    context: int,
    gpu: bool,
    max_image_tokens: int | None = None,
) -> FrozenModels:
    """Load models for `measure_texts` outside a training run, with the first one's CPU threads."""
    # This import takes about ten seconds, and most processes do not need it.
    from megadistill.models.megatron.frozen import FrozenModels  # noqa: PLC0415

    return FrozenModels(
        {name: (resolve_model(model.path), model.precision) for name, model in models.items()},
        context=context,
        gpu=gpu,
        threads=next(iter(models.values())).engine.threads,
        max_image_tokens=max_image_tokens,
    )


def measure_texts(
    scorer: Scorer,
    student: str,
    teacher: str | None,
    spans: Sequence[TokenSpan],
    mean: type[np.floating] = np.float32,
) -> dict[str, FloatArray | npt.NDArray[np.float64]]:
    """Compute per-text forward and reverse KL to `teacher`, or the NLL if there is no teacher.

    `mean` is the dtype in which a text's log-probs are averaged.
    """
    if teacher is None:
        return {"nll": np.asarray(_nll(scorer, student, spans, mean))}
    forward, reverse = scorer.divergences(student, teacher, spans)
    return {"forward_kl": forward, "reverse_kl": reverse}


def _nll(
    scorer: Scorer, student: str, spans: Sequence[TokenSpan], mean: type[np.floating]
) -> list[float]:
    """Compute each text's NLL. A trainer's replicas exchange only these means."""
    replica: Replica | None = getattr(scorer, "replica", None)
    if replica is None:
        return [-float(values.mean(dtype=mean)) for values in scorer.score(student, spans)]
    shares = replica.assign([len(span.token_ids_N) - 1 for span in spans])
    logprobs = replica.score(student, [spans[index] for index in shares[replica.index]])
    means = replica.gather([-float(values.mean(dtype=mean)) for values in logprobs])
    by_index = dict(zip(chain(*shares), chain(*means), strict=True))
    return [by_index[index] for index in range(len(spans))]


@dataclass(frozen=True, slots=True, kw_only=True)
class Measured:
    """Held-out metrics: means with their standard errors, and the per-text values."""

    metrics: dict[str, float]
    of_texts: dict[str, list[float]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Heldout:
    """The held-out metrics of a training run."""

    texts: Texts = field(default_factory=dict)
    teachers: Mapping[str, str] = field(default_factory=dict)
    """Metric name -> the teacher for its KL. Metrics not listed here measure the NLL."""
    start_file: Path | None = None
    """Cache of the metrics before the first step, shared by runs with the same starting point."""
    states: Mapping[str, TeacherStates] = field(default_factory=dict)
    """Metric name -> its teacher's hidden states. Other teachers run at every measurement."""

    def measure(
        self, trainer: Trainer, file: Path | None = None, *, at_start: bool = False
    ) -> dict[str, float]:
        """Return each mean as `heldout/NAME/QUANTITY`, and its standard error as `..._stderr`.

        If `file` is given, write the per-text values to it as JSON, keyed by `NAME/QUANTITY`. This
        is a collective operation.
        """
        cache_file = self.start_file if at_start and trainer.is_writer else None
        cached = trainer.broadcast(None if cache_file is None else read_as(Measured, cache_file))
        measured = cached or self._measured(trainer.whole_batch)
        if cache_file is not None and cached is None:
            cache_file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_atomic(cache_file, json.dumps(asdict(measured)))
        if file is not None:
            write_atomic(file, json.dumps(measured.of_texts))
        return measured.metrics

    def _measured(self, scorer: Scorer) -> Measured:
        metrics: dict[str, float] = {}
        of_texts: dict[str, list[float]] = {}
        for name, spans in self.texts.items():
            quantities: Mapping[str, FloatArray | npt.NDArray[np.float64]]
            if name in self.states:
                quantities = self.states[name].measure()
            else:
                quantities = measure_texts(scorer, "student", self.teachers.get(name), spans)
            for quantity, values in quantities.items():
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
    trainer: Trainer,
    views: TeacherViews | None = None,
) -> Texts:
    """Load the teachers' answers from `file`, or sample and save them if it does not exist.

    Must be called on all ranks. Only rank 0 checks the file, because a shared file system may not
    show it to all ranks at the same time.
    """
    saved = trainer.broadcast(_read(file) if trainer.is_writer and file.exists() else None)
    if saved is not None:
        return {name: saved[name] for name in configs}
    views = views or TeacherViews()
    texts: Texts = {}
    for name, config in configs.items():
        teacher = config.teacher
        prompts = pools[config.pool].heldout[: config.prompts]
        shown = [views.heldout_prompt(teacher, prompt) for prompt in prompts]
        rollouts = sample(teacher, shown, config.max_tokens)
        texts[name] = [
            views.heldout_span(teacher, prompt, rollout)
            for prompt, rollout in zip(prompts, rollouts, strict=True)
        ]
    if trainer.is_writer:
        write_atomic(file, json.dumps(as_rows(texts)))
    return texts


def answer_texts(
    configs: Mapping[str, AnswersConfig],
    pools: Mapping[str, PromptPool],
    tokenizer: PreTrainedTokenizerBase,
    views: TeacherViews | None = None,
) -> Texts:
    """Build texts from the prompts and their reference answers, as the template renders them."""
    views = views or TeacherViews(student=tokenizer)

    def text(config: AnswersConfig, prompt: Prompt) -> TokenSpan:
        prompt, answer = answered_ids(prompt, tokenizer)
        span = text_span([*prompt.token_ids, *answer], len(answer))
        if config.teacher is None:
            return span
        context = config.teacher_context or views.heldout_context(config.teacher, config.pool)
        shown = views.prompt(config.teacher, prompt, context, is_fixed=True)
        return paired(span, text_span([*shown.token_ids, *answer], len(answer)))

    return {
        name: [text(config, prompt) for prompt in pools[config.pool].heldout[: config.prompts]]
        for name, config in configs.items()
    }


def text_span(token_ids: Sequence[int], num_scored: int) -> TokenSpan:
    """Build the span of a prompt and its answer, scoring the last `num_scored` tokens."""
    return TokenSpan(token_ids_N=np.asarray(token_ids, dtype=np.int32), num_scored=num_scored)


def as_rows(texts: Texts) -> dict[str, list[TextRow]]:
    """Convert each text to JSON-serializable values."""
    return {name: [_row(span) for span in spans] for name, spans in texts.items()}


def _row(span: TokenSpan) -> TextRow:
    row = span.token_ids_N.tolist(), span.num_scored
    return row if span.for_teacher is None else (*row, span.for_teacher.token_ids_N.tolist())


def _span(token_ids: list[int], num_scored: int, teacher_ids: list[int] | None = None) -> TokenSpan:
    for_teacher = None if teacher_ids is None else text_span(teacher_ids, num_scored)
    return replace(text_span(token_ids, num_scored), for_teacher=for_teacher)


def _read(file: Path) -> Texts:
    return {
        name: [_span(*row) for row in rows] for name, rows in json.loads(file.read_text()).items()
    }
