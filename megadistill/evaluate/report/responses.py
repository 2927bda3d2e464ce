"""Reads a step of the rollout log: its responses with their gaps, and their text.

Shape legend: R response tokens.
"""

import json
import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import groupby
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from megadistill.common.metrics import branches_of, read_metrics, recent_metrics
from megadistill.data.images.token_ids import decode_around_images
from megadistill.evaluate.report.decoding import Decoder, load_decoder, student_decoder
from megadistill.inference.rollout.store import read_rows
from megadistill.launch.rundir import RunDir
from megadistill.types import FIXED_VERSION, BoolArray


@dataclass(frozen=True, slots=True, kw_only=True)
class Response:
    """One row of the rollout log."""

    step: int
    index: int
    """The position in the step's batch."""
    row: Mapping[str, Any]

    @property
    def branch(self) -> str:
        return str(self.row["branch"])

    @property
    def is_fixed(self) -> bool:
        """Whether it is a fixed answer, which the student did not sample."""
        return self.row.get("policy_version") == FIXED_VERSION

    @property
    def ids(self) -> list[int]:
        return list(np.asarray(self.row["response_ids"]).tolist())

    @property
    def sampled_R(self) -> BoolArray:  # noqa: N802 - R is a shape
        """The mask of the model's own tokens, as opposed to an environment's replies."""
        return self._mask("sampled")

    @property
    def gap_R(self) -> npt.NDArray[np.float64]:  # noqa: N802 - R is a shape
        """Teacher minus student log-prob, in nats. NaN where either did not score the token."""
        gap_R = np.asarray(self.row["teacher_logprobs"], np.float64) - self.row["student_logprobs"]
        return np.where(self._mask("aligned") & self.sampled_R, gap_R, np.nan)

    @property
    def mean_gap(self) -> float | None:
        """The mean over the tokens that have a gap, or None if there are none."""
        gap_R = self.gap_R
        return None if np.isnan(gap_R).all() else float(np.nanmean(gap_R))

    @property
    def rewards(self) -> dict[str, float | None]:
        return dict(json.loads(self.row.get("rewards") or "{}"))

    def record(self, decoder: Decoder, *, tokens: bool = False) -> dict[str, Any]:
        """Return the JSON values that `Run.samples` documents."""
        row = self.row
        episode = row.get("episode") or {}
        values = {
            "step": self.step,
            "position": self.index,
            "branch": self.branch,
            "prompt_id": row["prompt_id"],
            "prompt": decode_around_images(decoder.text, np.asarray(row["prompt_ids"]).tolist()),
            "response": decoder.text(self.ids),
            "answer": row["answer"],
            "gap": _finite(self.mean_gap),
            "score": _finite(row["score"]),
            "selected": bool(row["selected"]),
            "fixed": self.is_fixed,
            "length": int(self.sampled_R.sum()),
            "finish_reason": episode.get("end_reason") or row["finish_reason"],
            "rewards": self.rewards,
            "episode_reward": _finite(episode.get("reward")),
        }
        if tokens:
            values["tokens"] = decoder.tokens(self.ids)
            values["token_gaps"] = [_finite(gap) for gap in self.gap_R.tolist()]
        return values

    def _mask(self, column: str) -> BoolArray:
        """Return a mask over the tokens. If it is null or absent, it covers them all."""
        mask = self.row.get(column)
        if mask is None:
            return np.ones(len(self.row["response_ids"]), bool)
        return np.asarray(mask, bool)


def _finite(value: float | None) -> float | None:
    return float(value) if value is not None and math.isfinite(value) else None


def read_responses(run: RunDir, step: int, branch: str | None = None) -> Iterator[Response]:
    """Stream a stored step's responses. Raises `ValueError` if it is damaged or lacks `branch`."""
    file = run.rollout_file(step)
    branches: dict[str, None] = {}
    try:
        for index, row in enumerate(read_rows(file)):
            branches[row["branch"]] = None
            if branch in (None, row["branch"]):
                yield Response(step=step, index=index, row=row)
    except pa.ArrowInvalid as error:
        raise ValueError(f"{file}: is damaged, so choose another step: {error}") from error
    if branch is not None and branch not in branches:
        raise ValueError(
            f"{run.path}: step {step} has no responses of branch {branch!r}, only of "
            f"{', '.join(branches)}. Leave out the step to read the branch's latest one."
        )


def first_of_each_branch(responses: Iterable[Response], count: int) -> Iterator[Response]:
    """Yield the first `count` responses of each branch."""
    seen: Counter[str] = Counter()
    for response in responses:
        seen[response.branch] += 1
        if seen[response.branch] <= count:
            yield response


def stored_step(run: RunDir, step: int | None, branch: str | None = None) -> int:
    """Return `step`, or else the latest of `branch`. Raises `ValueError` if it is not stored."""
    config = run.look_at_config()
    branches = config.algorithm.all_branches()
    steps = _stored_steps(run)
    if not steps:
        if config.algorithm.kind == "sft":
            why = "SFT samples none. `megadistill data show` prints the rows that it trains on."
        else:
            why = f"It has not finished a step, or the files in {run.path / 'rollouts'} are gone."
        raise ValueError(f"{run.path}: the run has no stored responses. {why}")
    if branch is not None and branch not in branches:
        raise ValueError(f"branch: found {branch!r}, expected one of {', '.join(branches)}")
    if step is None:
        return steps[-1] if branch is None else _latest_of_branch(run, steps, branch)
    if step not in steps:
        raise ValueError(f"{run.path}: step {step} is not stored. Stored steps: {_ranges(steps)}.")
    return step


def _stored_steps(run: RunDir) -> list[int]:
    """List the steps that have a file, except those that a resumed run has yet to repeat."""
    last = max((row["step"] for row in recent_metrics(run.metrics_file, 1)), default=math.inf)
    numbers = (file.stem.removeprefix("step-") for file in run.rollout_files())
    return sorted(int(number) for number in numbers if number.isdecimal() and int(number) <= last)


def _latest_of_branch(run: RunDir, steps: list[int], branch: str) -> int:
    trained = {row["step"] for row in read_metrics(run.metrics_file) if branch in branches_of(row)}
    stored = [step for step in steps if step in trained]
    if not stored:
        raise ValueError(f"{run.path}: no step of branch {branch!r} is stored yet")
    return stored[-1]


def _ranges(steps: list[int]) -> str:
    """Format ascending steps as in `1 to 4, 7`."""
    runs = [[step for _, step in run] for _, run in groupby(enumerate(steps), _offset)]
    return ", ".join(f"{run[0]} to {run[-1]}" if run[1:] else str(run[0]) for run in runs)


def _offset(numbered: tuple[int, int]) -> int:
    return numbered[1] - numbered[0]


def required_decoder(run: RunDir, tokenizer: str | None = None) -> Decoder:
    """Load `tokenizer`, or else the student's. Raises `ValueError` if it is not at hand."""
    if tokenizer is not None:
        return load_decoder(tokenizer)
    config = run.look_at_config()
    if decoder := student_decoder(run, config):
        return decoder
    raise ValueError(
        f"{run.path}: found no tokenizer in the run's export or in its student, "
        f"{config.student.path}. Pass a model that has it as --tokenizer, or `tokenizer` in Python."
    )
