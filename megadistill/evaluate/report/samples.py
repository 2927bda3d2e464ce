"""Example rollouts for the report, with each token shaded by its teacher-student gap."""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import groupby, islice
from typing import Any

from megadistill.common.metrics import read_metrics
from megadistill.config import RunConfig
from megadistill.evaluate.report.decoding import ID_DECODER, Decoder, student_decoder
from megadistill.evaluate.report.responses import Response, read_responses
from megadistill.launch.rundir import RunDir

MAX_TOKENS = 320
"""Number of tokens to show of a response, or of each turn and reply of a trajectory."""
MAX_TURNS = 8
MAX_CHARACTERS = 600
"""Number of prompt characters to show."""
MAX_GROUPS = 8
SHADE_BOUNDS = (0.1, 0.5, 1.0, 2.0)
"""Thresholds of |gap|, in nats, for the four shades."""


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
    decoder = student_decoder(run, config) or ID_DECODER
    groups = []
    for step, branch in wanted[:MAX_GROUPS]:
        examples = _examples(run, step, branch, decoder)
        if examples:
            groups.append(ExampleGroup(branch=branch, step=step, examples=examples))
    return groups


def shade(gap: float) -> str:
    """Return the CSS class for a token's gap."""
    strength = sum(abs(gap) >= bound for bound in SHADE_BOUNDS)
    return f"{'p' if gap > 0 else 'n'}{strength}" if strength else ""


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


def _examples(run: RunDir, step: int, branch: str, decoder: Decoder) -> list[RolloutExample]:
    """Choose a branch's examples. The file is read twice, so that it need not fit in memory."""
    summaries = []
    means = []
    try:
        for response in _sampled(run, step, branch):
            row = response.row
            reward = sum(filter(None, response.rewards.values())) if response.rewards else None
            summaries.append({"selected": row["selected"], "score": row["score"], "reward": reward})
            means.append(response.mean_gap)
        chosen = _chosen(summaries, means)
        kept = {i: one for i, one in enumerate(_sampled(run, step, branch)) if i in chosen}
    except ValueError, OSError:  # The file is truncated or was deleted.
        return []
    return [_example(kept[index], " · ".join(why), decoder) for index, why in chosen.items()]


def _sampled(run: RunDir, step: int, branch: str) -> Iterator[Response]:
    """Yield a branch's sampled responses. Its fixed answers say nothing about the student."""
    return (response for response in read_responses(run, step, branch) if not response.is_fixed)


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


def _example(response: Response, why: str, decoder: Decoder) -> RolloutExample:
    row = response.row
    ids = response.ids
    gap_R = response.gap_R
    tokens: list[Token] = []
    start = 0
    shown_end = 0
    # The model's turns alternate with the environment's replies.
    for is_sampled, run in islice(groupby(response.sampled_R), 2 * MAX_TURNS - 1):
        if start > shown_end:
            note = f" … {start - shown_end} more tokens"
            tokens.append(Token(text=note, shade="faint", numbers="not shown"))
        length = len(list(run))
        shown_end = start + min(length, MAX_TOKENS)
        texts = decoder.tokens(ids[start:shown_end])
        if is_sampled:
            for index, text in enumerate(texts, start):
                tokens.append(_token(row, index, text, float(gap_R[index])))
        else:
            numbers = f"{length} tokens from the environment and the template, not trained"
            tokens.append(Token(text="".join(texts).strip("\n"), shade="reply", numbers=numbers))
        start += length
    return RolloutExample(
        why=why,
        prompt=prompt_text(row["messages"]),
        tokens=tokens,
        num_hidden=len(ids) - shown_end,
        mean_gap=response.mean_gap,
        rewards=response.rewards,
        row=row,
    )


def _token(row: Mapping[str, Any], index: int, text: str, gap: float) -> Token:
    student = f"student {row['student_logprobs'][index]:.3f}"
    if math.isnan(gap):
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
