"""Example rollouts for the report, with each token shaded by its teacher-student gap."""

import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import groupby, islice
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa

from megadistill.common.metrics import read_metrics
from megadistill.config import RunConfig
from megadistill.inference.rollout.store import read_rows
from megadistill.launch.rundir import RunDir
from megadistill.models.resolve import resolve_model
from megadistill.types import FIXED_VERSION

MAX_TOKENS = 320
"""Number of tokens to show of a response, or of each turn and reply of a trajectory."""
MAX_TURNS = 8
MAX_CHARACTERS = 600
"""Number of prompt characters to show."""
MAX_GROUPS = 8
SHADE_BOUNDS = (0.1, 0.5, 1.0, 2.0)
"""Thresholds of |gap|, in nats, for the four shades."""

Decode = Callable[[Sequence[int]], list[str]]
"""A function from token IDs to the text of each token."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Token:
    """A sampled token, or the text between two turns, ready for display."""

    text: str
    shade: str
    """CSS class: p1 to p4 for a positive gap, n1 to n4 for a negative one, and empty near zero.
    An environment's reply has `reply`.
    """
    numbers: str


@dataclass(frozen=True, slots=True, kw_only=True)
class RolloutExample:
    """One rollout."""

    why: str
    prompt: str
    tokens: Sequence[Token]
    num_hidden: int
    """Number of tokens beyond those shown."""
    mean_gap: float | None
    """None if no teacher scored any of its tokens."""
    rewards: Mapping[str, float | None] = field(default_factory=dict)
    row: Mapping[str, Any]
    """The rollout's stored columns."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ExampleGroup:
    """Examples of one branch at one step."""

    branch: str
    step: int
    examples: Sequence[RolloutExample]


def sample_groups(run: RunDir, config: RunConfig) -> list[ExampleGroup]:
    """Pick examples from each branch's first and last step."""
    wanted = _steps_to_show(run)
    if not wanted:
        return []
    student = config.student.path
    decode = load_decoder([str(run.working_directory(config) / student), student, str(run.export)])
    groups = []
    for step, branch in wanted[:MAX_GROUPS]:
        examples = _examples(run.rollout_file(step), branch, decode)
        if examples:
            groups.append(ExampleGroup(branch=branch, step=step, examples=examples))
    return groups


def shade(gap: float) -> str:
    """Return the CSS class for a token's gap."""
    strength = sum(abs(gap) >= bound for bound in SHADE_BOUNDS)
    return f"{'p' if gap > 0 else 'n'}{strength}" if strength else ""


def load_decoder(models: Iterable[str]) -> Decode:
    """Load the first available tokenizer of `models`. Without one, token IDs are shown instead."""
    from megadistill.models.tokenizers import load_tokenizer  # noqa: PLC0415 - slow to import

    for model in models:
        try:
            tokenizer = load_tokenizer(resolve_model(model, download=False))
        except OSError, ValueError:  # The model is missing, or has no tokenizer.
            continue
        return lambda ids: _texts(tokenizer, ids)
    return lambda ids: [f"<{token_id}>" for token_id in ids]


def _texts(tokenizer: Any, ids: Sequence[int]) -> list[str]:
    """Decode each token together with its predecessor, so that leading spaces are preserved."""
    texts = []
    before: list[int] = []
    for token_id in ids:
        both = str(tokenizer.decode([*before, token_id], clean_up_tokenization_spaces=False))
        alone = tokenizer.decode(before, clean_up_tokenization_spaces=False) if before else ""
        texts.append(both[len(alone) :] or both)
        before = [token_id]
    return texts


def _steps_to_show(run: RunDir) -> list[tuple[int, str]]:
    """List the first and last step of each branch whose rollouts exist, as (step, branch)."""
    steps: dict[str, list[int]] = {}
    for row in read_metrics(run.metrics_file):
        if run.rollout_file(row["step"]).exists():
            for branch in str(row.get("branch", "")).split("+"):
                steps.setdefault(branch, []).append(row["step"])
    return [
        (step, branch)
        for branch, branch_steps in steps.items()
        for step in dict.fromkeys((branch_steps[0], branch_steps[-1]))
    ]


def _examples(file: Path, branch: str, decode: Decode) -> list[RolloutExample]:
    """Choose a branch's examples. The file is read twice, so that it need not fit in memory."""
    summaries = []
    means = []
    try:
        for row in _branch_rows(file, branch):
            reward = sum(filter(None, _rewards(row).values())) if row.get("rewards") else None
            summaries.append({"selected": row["selected"], "score": row["score"], "reward": reward})
            means.append(_mean_gap(row))
        chosen = _chosen(summaries, means)
        rows = {i: row for i, row in enumerate(_branch_rows(file, branch)) if i in chosen}
    except pa.ArrowInvalid, OSError:  # The file is truncated or was deleted.
        return []
    return [
        _example(_with_lists(rows[index]), _gaps(rows[index]), " · ".join(why), decode)
        for index, why in chosen.items()
    ]


def _branch_rows(file: Path, branch: str) -> Iterator[dict[str, Any]]:
    """Yield a branch's sampled responses. Its fixed answers say nothing about the student."""
    rows = (row for row in read_rows(file) if row["branch"] == branch)
    return (row for row in rows if row.get("policy_version") != FIXED_VERSION)


def _gaps(row: Mapping[str, Any]) -> Any:
    gap_R = np.asarray(row["teacher_logprobs"], dtype=np.float64) - row["student_logprobs"]
    return np.where(_aligned(row), gap_R, 0.0)


def _aligned(row: Mapping[str, Any]) -> Any:
    """Return the mask of the tokens that the teacher scored."""
    return _mask(row, "aligned") & _mask(row, "sampled")


def _mask(row: Mapping[str, Any], column: str) -> Any:
    """Return a mask over the response's tokens. If it is null or absent, it covers them all."""
    mask = row.get(column)
    return np.ones(len(row["response_ids"]), bool) if mask is None else np.asarray(mask, bool)


def _mean_gap(row: Mapping[str, Any]) -> float | None:
    gaps = _gaps(row)[_aligned(row)]
    return float(gaps.mean()) if len(gaps) else None


def _rewards(row: Mapping[str, Any]) -> dict[str, float | None]:
    return dict(json.loads(row.get("rewards") or "{}"))


def _with_lists(row: Mapping[str, Any]) -> dict[str, Any]:
    return {
        name: value.tolist() if isinstance(value, np.ndarray) else value
        for name, value in row.items()
    }


def _chosen(rows: Sequence[dict[str, Any]], means: Sequence[float | None]) -> dict[int, list[str]]:
    """Choose the rollouts to show, and map each one's index to the reasons."""
    taught = [index for index, mean in enumerate(means) if mean is not None]
    rewarded = [index for index, row in enumerate(rows) if row.get("reward") is not None]
    selected = [index for index in taught if rows[index]["selected"]]
    unselected = [index for index in taught if not rows[index]["selected"]]
    gaps = [mean or 0.0 for mean in means]
    rewards = [row.get("reward") or 0.0 for row in rows]
    scores = [row["score"] for row in rows]
    chosen: dict[int, list[str]] = {}
    for pick, among, values, why in (
        (max, rewarded, rewards, "highest reward"),
        (min, rewarded, rewards, "lowest reward"),
        (min, taught, gaps, "lowest mean gap"),
        (max, taught, gaps, "highest mean gap"),
        (max, selected, scores, "selected with the highest score"),
        (min, unselected, scores, "not selected, lowest score"),
    ):
        if among:
            chosen.setdefault(pick(among, key=values.__getitem__), []).append(why)
    return chosen


def _example(row: dict[str, Any], gap_R: Any, why: str, decode: Decode) -> RolloutExample:
    ids = row["response_ids"]
    aligned_R = _aligned(row)
    tokens: list[Token] = []
    start = 0
    shown_end = 0
    # The model's turns alternate with the environment's replies.
    for is_sampled, run in islice(groupby(_mask(row, "sampled")), 2 * MAX_TURNS - 1):
        if start > shown_end:
            note = f" … {start - shown_end} more tokens"
            tokens.append(Token(text=note, shade="faint", numbers="not shown"))
        length = len(list(run))
        shown_end = start + min(length, MAX_TOKENS)
        texts = decode(ids[start:shown_end])
        if is_sampled:
            for index, text in enumerate(texts, start):
                gap = float(gap_R[index]) if aligned_R[index] else None
                tokens.append(_token(row, index, text, gap))
        else:
            numbers = f"{length} tokens from the environment and the template, not trained"
            tokens.append(Token(text="".join(texts).strip("\n"), shade="reply", numbers=numbers))
        start += length
    return RolloutExample(
        why=why,
        prompt=prompt_text(row["messages"]),
        tokens=tokens,
        num_hidden=len(ids) - shown_end,
        mean_gap=_mean_gap(row),
        rewards=_rewards(row),
        row=row,
    )


def _token(row: Mapping[str, Any], index: int, text: str, gap: float | None) -> Token:
    student = f"student {row['student_logprobs'][index]:.3f}"
    if gap is None:
        return Token(text=text, shade="", numbers=f"not scored by a teacher: {student}")
    numbers = (
        f"gap {gap:+.3f}: teacher {row['teacher_logprobs'][index]:.3f}, {student}, "
        f"engine {row['rollout_logprobs'][index]:.3f}"
    )
    return Token(text=text, shade=shade(gap), numbers=numbers)


def prompt_text(messages: Sequence[Mapping[str, Any]] | None) -> str:
    """Return the prompt's last message that has text, truncated for display.

    A tool call or a tool's result may have none.
    """
    text = next(filter(None, (message.get("content") for message in reversed(messages or []))), "")
    return text if len(text) <= MAX_CHARACTERS else f"{text[:MAX_CHARACTERS]} …"
