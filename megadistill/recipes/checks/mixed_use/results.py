"""One model's judged answers in the mixed-use tasks, as plain data."""

from dataclasses import dataclass, field, replace
from statistics import fmean
from typing import Self

MIN_REFERENCE = 0.25
"""A task applies if the reference passes at least this share of its items."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MixedAnswer:
    """A model's greedy answer in one task."""

    item: str
    row: str
    """The ID of the domain row."""
    turns: tuple[tuple[str, str], ...]
    reference: str
    text: str
    """The answer without its thought."""
    ended: bool = True
    is_right: bool
    does_task: bool

    @property
    def passes(self) -> bool:
        return self.is_right and self.does_task


TaskAnswers = dict[str, tuple[MixedAnswer, ...]]


@dataclass(frozen=True, slots=True, kw_only=True)
class MixedScores:
    """A model's results. All models that are compared have the same items."""

    answers: TaskAnswers = field(default_factory=dict)
    hinted: TaskAnswers = field(default_factory=dict)
    """The reference: the base model's answers with the row's answer in the prompt."""
    obstacles: dict[str, str] = field(default_factory=dict)
    """Why a task could not be asked, as a clause."""
    thinks: dict[str, tuple[bool, ...]] = field(default_factory=dict)
    """Whether it thinks about each plain domain prompt, in those of the modes "on" and "off" that
    its chat template has.
    """
    notes: tuple[str, ...] = ()

    def without_thinking(self) -> Self:
        """Drop the results that reward a thought, since thinking was changed on purpose."""
        answers, hinted = (
            {task: group for task, group in tasks.items() if task != "thinking"}
            for tasks in (self.answers, self.hinted)
        )
        obstacles = {"thinking": "thinking was changed on purpose"} | self.obstacles
        return replace(self, answers=answers, hinted=hinted, obstacles=obstacles, thinks={})

    @property
    def applicable(self) -> list[str]:
        """The tasks that the reference can do, if this is the base model."""
        return [
            task
            for task, answers in self.hinted.items()
            if fmean(one.passes for one in answers) >= MIN_REFERENCE
        ]

    def score(self, base: MixedScores) -> float | None:
        """Return the share of the applicable items that pass."""
        passes = self.passes(base)
        return fmean(passes) if passes else None

    def passes(self, base: MixedScores) -> list[bool]:
        """Return whether each applicable item passes. One that was not asked fails.

        If no task applies, all count, since a stronger model may have taught them.
        """
        passes = []
        for task in base.applicable or base.hinted:
            own = [one.passes for one in self.answers.get(task, ())]
            passes += own or [False] * len(base.hinted[task])
        return passes
