"""From a step's number to its training batch: draw, sample, score, select.

Rank 0 alone talks to the rollout engines; every rank holds the whole batch and computes the same
selection, and the training engine shards the work inside itself.
"""

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Protocol

from torch.profiler import record_function
from transformers import PreTrainedTokenizerBase

from megadistill.algorithms import OnPolicy, Selection, Supervised
from megadistill.algorithms.fp8_budget import score_errors
from megadistill.data.pools import PromptPool, answer_ids
from megadistill.rollout.sampler import Sampler
from megadistill.types import (
    Prompt,
    Rollout,
    Sample,
    Scored,
    ScoreRequest,
    TokenScores,
    TokenSpan,
    TrainingEngine,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Batch:
    """What one step trains on, with everything worth logging about it."""

    branch: str
    """The active branches, joined by `+`."""
    selection: Selection
    scored: Sequence[Scored] = ()
    metrics: Mapping[str, float] = field(default_factory=dict)


class Collector(Protocol):
    """Makes the batch of a step; `cursors` counts the prompts ever drawn from each pool."""

    cursors: dict[str, int]

    def collect(self, step: int) -> Batch:
        """The batch of `step`; steps come in order."""

    def prefetch(self, step: int) -> None:
        """Begin to fetch the model that scores first at `step`; nothing to do where it is there."""


class AnswerCollector:
    """Batches of prompts with their reference answers (SFT)."""

    def __init__(
        self,
        algorithm: Supervised,
        pool: PromptPool,
        tokenizer: PreTrainedTokenizerBase,
        cursors: Mapping[str, int],
    ) -> None:
        self.cursors = {pool.name: 0} | dict(cursors)
        self._algorithm = algorithm
        self._pool = pool
        self._tokenizer = tokenizer

    def collect(self, step: int) -> Batch:
        (count,) = self._algorithm.draws(step).values()
        prompts = self._pool.draw(self.cursors[self._pool.name], count)
        self.cursors[self._pool.name] += count
        pairs = [(prompt, answer_ids(prompt, self._tokenizer)) for prompt in prompts]
        selection = self._algorithm.samples(pairs)
        return Batch(branch="sft", selection=selection, metrics=selection.metrics)

    def prefetch(self, step: int) -> None:
        """Nobody scores answers."""


class OnPolicyCollector:
    """Batches of the student's own responses, scored by the active branch's teacher."""

    def __init__(
        self,
        algorithm: OnPolicy,
        pools: Mapping[str, PromptPool],
        engine: TrainingEngine,
        sampler: Sampler | None,
        cursors: Mapping[str, int],
        responses: int = 1,
    ) -> None:
        """`sampler` is rank 0's access to the engines; the other ranks pass None.

        `responses` are sampled of each prompt that is drawn, behind each other.
        """
        self._branches = algorithm.branches
        drawn = sorted({branch.pool for branch in self._branches.values()})
        self.cursors = dict.fromkeys(drawn, 0) | dict(cursors)
        self._algorithm = algorithm
        self._pools = pools
        self._engine = engine
        self._sampler = sampler
        self._responses = responses

    def collect(self, step: int) -> Batch:
        times: dict[str, float] = {}
        drawn = self._draw(step, self.cursors)
        branch_of = [branch for branch, prompts in drawn.items() for _ in prompts]
        self._begin(step, drawn)
        scored = self._score_finished(step, branch_of, times)
        selection = self._algorithm.select(scored)
        tokens = sum(len(item.rollout.response_ids_R) for item in scored)
        if self._sampler is not None:
            times |= self._sampler.measured()
        sampling_s = times["time/rollout"] + times.get("time/rollout_hidden", 0.0)
        speed = {"rollout/tokens": tokens, "rollout/tokens_per_s": tokens / sampling_s}
        metrics = {**selection.metrics, **times, **speed, **self._switches()}
        branch = "+".join(drawn)
        return Batch(branch=branch, selection=selection, scored=scored, metrics=metrics)

    def prefetch(self, step: int) -> None:
        first = next(iter(self._algorithm.draws(step)))
        self._engine.prefetch(self._branches[first].teacher)

    def sample_aside(self, step: int, count: int) -> list[Scored]:
        """Responses of every branch to the first `count` prompts of its pool, scored.

        From the weights that are published now; the training stream goes on as if nothing had been.
        """
        drawn = {name: self._pools[own.pool].draw(0, count) for name, own in self._branches.items()}
        sampled = self._sampler.aside(step, _flat(drawn)) if self._sampler else []
        branch_of = [branch for branch in drawn for _ in range(count)]
        return self._score(self._engine.broadcast(sampled), branch_of, {})

    def compare(self, step: int, count: int) -> dict[str, Sequence[Sample]]:
        """Branch -> what would be trained on of `sample_aside`."""
        scored = self.sample_aside(step, count)
        return {
            branch: self._algorithm.select([s for s in scored if s.branch == branch]).samples
            for branch in self._branches
        }

    def score(self, rollouts: Mapping[str, Sequence[Rollout]]) -> list[Scored]:
        """What the algorithm wants to know of each branch's rollouts."""
        branch_of = [branch for branch, own in rollouts.items() for _ in own]
        return self._score([one for own in rollouts.values() for one in own], branch_of, {})

    def fp8_errors(self, step: int, count: int) -> dict[str, float]:
        """How far FP8 scores of `sample_aside` are from those that the same weights give in bf16."""
        fp8 = self.sample_aside(step, count)
        own = {name: [s.rollout for s in fp8 if s.branch == name] for name in self._branches}
        self._engine.scores_fp8 = False
        exact = self.score(own)
        self._engine.scores_fp8 = True
        return score_errors(fp8, exact, self._algorithm.select)

    def _draw(self, step: int, cursors: dict[str, int]) -> dict[str, list[Prompt]]:
        """Branch -> the step's prompts; moves `cursors` behind them."""
        drawn: dict[str, list[Prompt]] = {}
        for branch, count in self._algorithm.draws(step).items():
            pool = self._branches[branch].pool
            prompts = self._pools[pool].draw(cursors[pool], count)
            drawn[branch] = [prompt for prompt in prompts for _ in range(self._responses)]
            cursors[pool] += count
        return drawn

    def _begin(self, step: int, drawn: Mapping[str, list[Prompt]]) -> None:
        """Let rank 0's engines sample, which get new weights every `look_ahead` steps."""
        if self._sampler is None:
            return
        self._sampler.prefetch({step: _flat(drawn)})
        depth, cursors = self._sampler.look_ahead, dict(self.cursors)
        if depth and step % depth == 0:
            steps = range(step + 1, step + depth + 1)
            self._sampler.prefetch({later: _flat(self._draw(later, cursors)) for later in steps})

    def _score_finished(
        self, step: int, branch_of: Sequence[str], times: dict[str, float]
    ) -> list[Scored]:
        """The step's rollouts in the order of their prompts, scored in as many parts as they come.

        Behind them are those of earlier prompts; they belong to the branch that draws from their pool.
        """
        found: dict[int, Scored] = {}
        branch_by_pool = {self._branches[name].pool: name for name in reversed(branch_of)}
        is_rest = False
        while not is_rest:
            with timed(times, "time/rollout"):
                taken = self._sampler.take(step) if self._sampler else ({}, False)
                part, is_rest = self._engine.broadcast(taken)
            own = [
                branch_of[index] if index < len(branch_of) else branch_by_pool[rollout.prompt.pool]
                for index, rollout in part.items()
            ]
            if part:
                with timed(times, "time/score"):
                    found |= zip(part, self._score(list(part.values()), own, times), strict=True)
        return [found[index] for index in sorted(found)]

    def _score(
        self, rollouts: Sequence[Rollout], branch_of: Sequence[str], times: dict[str, float]
    ) -> list[Scored]:
        """Student and teacher log-probs from one engine; only mu came from elsewhere."""
        responses = [rollout.span for rollout in rollouts]
        request = self._algorithm.scoring.student
        if request is None:  # the rollout engine's word until the step has told
            student = [TokenScores(logprobs_R=rollout.logprobs_R) for rollout in rollouts]
        else:
            student = self._read_student(request, responses, branch_of)
        spans = self._algorithm.teacher_spans(rollouts)
        found: dict[int, Scored] = {}
        for teacher, members in self._members(branch_of).items():
            own = [student[index] for index in members]
            with timed(times, f"time/teacher/{teacher}"):
                taught = self._ask(teacher, [spans[index] for index in members], own)
            for index, scores in zip(members, taught, strict=True):
                found[index] = Scored(
                    rollout=rollouts[index],
                    branch=branch_of[index],
                    student=student[index],
                    teacher=scores,
                )
        scored = [found[index] for index in range(len(rollouts))]
        return self._measured(scored, responses)

    def _read_student(
        self, request: ScoreRequest, responses: Sequence[TokenSpan], branch_of: Sequence[str]
    ) -> list[TokenScores]:
        """What the algorithm wants to know of the student.

        In FP8 a token's rounding depends on what else is in its micro-batch, so that student and teacher
        then read the same ones: models that are equal have gaps of zero.
        """
        groups = [list(range(len(responses)))]
        if self._engine.scores_fp8:
            groups = list(self._members(branch_of).values())
        found: dict[int, TokenScores] = {}
        for members in groups:
            spans = [responses[index] for index in members]
            scores = self._engine.read("student", spans, request)
            found |= zip(members, scores, strict=True)
        return [found[index] for index in range(len(responses))]

    def _switches(self) -> dict[str, float]:
        """What it took since the last step to bring teachers to the device; nothing on a CPU."""
        found: dict[str, float] = {}
        for switch in self._engine.switches():
            for key, value in (
                (f"time/switch/{switch.model}", switch.seconds),
                (f"time/switch_waited/{switch.model}", switch.waited_s),
                (f"switch/{switch.model}/gib", switch.num_bytes / 2**30),
            ):
                found[key] = found.get(key, 0.0) + value
        return found

    def _members(self, branch_of: Sequence[str]) -> dict[str, list[int]]:
        """Teacher -> indices of the rollouts that it scores: each is loaded once."""
        members: dict[str, list[int]] = {}
        for name in dict.fromkeys(branch_of):
            indices = [index for index, branch in enumerate(branch_of) if branch == name]
            members.setdefault(self._branches[name].teacher, []).extend(indices)
        return members

    def _ask(
        self, teacher: str, spans: Sequence[TokenSpan], student: Sequence[TokenScores]
    ) -> list[TokenScores]:
        """What the algorithm wants to know of a teacher, where it says so at the student's top K."""
        plan = self._algorithm.scoring
        ids = [own.top_k.ids_RK for own in student if own.top_k] if plan.at_student_ids else None
        return self._engine.read(teacher, spans, plan.teacher, ids)

    def _measured(self, scored: list[Scored], spans: Sequence[TokenSpan]) -> list[Scored]:
        """With the reference's log-probabilities and comparisons of distributions, where wanted."""
        plan = self._algorithm.scoring
        if plan.reference is not None:
            logprobs = self._engine.score(plan.reference, spans)
            pairs = zip(scored, logprobs, strict=True)
            scored = [replace(item, reference_logprobs_R=own_R) for item, own_R in pairs]
        if plan.compares:
            for teacher, members in self._members([item.branch for item in scored]).items():
                rows = self._engine.token_divergences(
                    "student", teacher, [spans[index] for index in members]
                )
                for index, rows_R3 in zip(members, rows, strict=True):
                    scored[index] = replace(
                        scored[index], expected_gap_R=-rows_R3[:, 1], overlap_R=rows_R3[:, 2]
                    )
        return scored


@contextmanager
def timed(times: dict[str, float], name: str) -> Iterator[None]:
    """Add the block's wall-clock seconds to `times[name]`, by which a profile knows it, too."""
    start = time.perf_counter()
    with record_function(name):
        yield
    times[name] = times.get(name, 0.0) + time.perf_counter() - start


def _flat(drawn: Mapping[str, list[Prompt]]) -> list[Prompt]:
    return [prompt for prompts in drawn.values() for prompt in prompts]
