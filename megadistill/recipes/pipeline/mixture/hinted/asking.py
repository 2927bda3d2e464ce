"""Has the base model answer with a hint, in two rounds, and checks each answer.

Which tasks a model can do, and where it heeds a hint, depends on the model. So the first round
tries them all, and the second asks for more of what worked. A hint goes in the system prompt,
before the request, or after a packaged example of the task.

The checks miss invented names and poor writing. `DIR/data/mixed-rejected.jsonl` has the answers
that fail them.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Self

from megadistill.config.matching import MatchConfig
from megadistill.data.records import Record
from megadistill.inference.parts import Part
from megadistill.recipes.checks.mixed_use.answer_key import AnswerKey
from megadistill.recipes.pipeline.mixture.responses import SampledResponse
from megadistill.recipes.prompts.mixed_use import rewrites
from megadistill.recipes.prompts.mixed_use.checking import Checker
from megadistill.recipes.prompts.mixed_use.prompts import DomainRow, MixedPrompt, PromptWriter

FIRST_SHARE = 1 / 3
"""The share of the prompts on which every task and hint is tried."""
REWRITE_SHARE = 1 / 6
"""The requests for rewrites, as a share of the number of mixed prompts."""

Ask = Callable[[Sequence[Record]], Sequence[SampledResponse]]
Rewrites = Sequence[tuple[DomainRow, str]]
"""Rows, each with its question rewritten as a task."""


@dataclass(frozen=True, kw_only=True)
class Hints:
    """The rows whose answers the base model is shown, and how often it is asked about them."""

    key: Sequence[tuple[str, str]]
    """Every question of the domain with its reference, by which a wrong fact is recognized."""
    metric: MatchConfig
    task_rows: Sequence[DomainRow]
    thought_rows: Sequence[DomainRow]
    tasks: int
    thoughts: int
    """The numbers of mixed prompts and of thinking prompts."""
    has_modes: bool
    """Whether the model thinks, and its chat template can turn that off."""
    answer_tokens: int
    thought_tokens: int
    rewritten: Rewrites | None = None
    """The questions from `mixed_use.rewriter`, or None if the base model rewrites them itself."""

    @cached_property
    def checker(self) -> Checker:
        return Checker(AnswerKey(self.key), self.metric)

    @cached_property
    def facts(self) -> list[DomainRow]:
        """The rows whose references a rule can find inside another text."""
        return [row for row in self.task_rows if self.checker.can_judge(row)]

    def rewrite_requests(self, seed: int) -> list[tuple[DomainRow, Record]]:
        return rewrites.requests(self.facts, round(REWRITE_SHARE * self.tasks), seed)

    def share(self, part: Part) -> Self:
        """Return the part of the work that one engine does."""
        return replace(
            self,
            task_rows=part.of(self.task_rows) or self.task_rows,
            thought_rows=part.of(self.thought_rows) or self.thought_rows,
            tasks=len(part.of(range(self.tasks))),
            thoughts=len(part.of(range(self.thoughts))),
            rewritten=self.rewritten and part.of(self.rewritten),
        )


@dataclass(frozen=True, slots=True)
class HintedAnswer:
    """One of the teacher's answers."""

    prompt: MixedPrompt
    response: SampledResponse
    fault: str | None
    """Why it is not trained on, or None."""


def ask_with_hints(
    ask: Ask, hints: Hints, ignored: Collection[str], seed: int
) -> list[HintedAnswer]:
    """Return the answers of both rounds. `ignored` is what a chat template leaves out."""

    def checked(prompts: Sequence[MixedPrompt]) -> list[HintedAnswer]:
        responses = ask([prompt.teacher for prompt in prompts])
        return [
            HintedAnswer(prompt, one, hints.checker.fault(prompt, one.text, ended=one.ended))
            for prompt, one in zip(prompts, responses, strict=True)
        ]

    writer = PromptWriter(
        facts=hints.facts,
        rows=hints.thought_rows,
        ignored=ignored,
        has_modes=hints.has_modes,
        seed=seed,
    )
    wrapped = writer.wrapped(round(FIRST_SHARE * hints.tasks))
    plain = writer.plain(round(FIRST_SHARE * hints.thoughts))
    first = checked([*wrapped, *plain])
    writer.learn((one.prompt, one.fault is None) for one in first)

    if (rewritten := hints.rewritten) is None:
        requests = hints.rewrite_requests(seed)
        rewritten = accepted_rewrites(requests, ask([request for _, request in requests]))
    second = writer.rewritten(rewritten)
    second += writer.wrapped(hints.tasks - len(wrapped) - len(second))
    second += writer.plain(hints.thoughts - len(plain))
    return first + checked(second)


def accepted_rewrites(
    requests: Sequence[tuple[DomainRow, Record]], responses: Sequence[SampledResponse]
) -> Rewrites:
    """Keep the responses that are new requests about the same fact."""
    return [
        (row, text)
        for (row, _), response in zip(requests, responses, strict=True)
        if response.ended and (text := rewrites.accepted(row, response.text))
    ]
