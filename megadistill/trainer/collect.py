"""The collect phase: draw prompts, sample rollouts, score them, and select training samples.

Only rank 0 talks to the rollout engines. Every rank holds the whole batch and computes the same
selection; the training engine shards the work internally.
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
from megadistill.data.pools import PromptPool
from megadistill.data.targets import answered_ids
from megadistill.data.teacher_view import TeacherViews, paired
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
    """The training samples of one step, with their scored rollouts and metrics."""

    branch: str
    """The names of the active branches, joined by `+`."""
    selection: Selection
    scored: Sequence[Scored] = ()
    """This replica's rollouts."""
    indices: Sequence[int] = ()
    """The position of each of `scored` in the global batch. By default, they are all of it."""
    metrics: Mapping[str, float] = field(default_factory=dict)

    def __post_init__(self) -> None:
        if not self.indices:
            object.__setattr__(self, "indices", range(len(self.scored)))


class Collector(Protocol):
    """A source of training batches. `cursors` counts the prompts drawn so far from each pool."""

    cursors: dict[str, int]

    def collect(self, step: int) -> Batch:
        """Return the batch of `step`. Steps must be collected in order."""

    def prefetch(self, step: int) -> None:
        """Start copying the first teacher of `step` to the device, unless it is already there."""


class AnswerCollector:
    """The collector for SFT, which pairs prompts with their reference answers."""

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
        pairs = [answered_ids(prompt, self._tokenizer) for prompt in prompts]
        selection = self._algorithm.samples(pairs)
        return Batch(branch="sft", selection=selection, metrics=selection.metrics)

    def prefetch(self, step: int) -> None:
        """Do nothing, because SFT has no teacher."""


class OnPolicyCollector:
    """The collector of the student's own rollouts, each scored by its branch's teacher."""

    def __init__(  # noqa: PLR0913 - the first six are public API
        self,
        algorithm: OnPolicy,
        pools: Mapping[str, PromptPool],
        engine: TrainingEngine,
        sampler: Sampler | None,
        cursors: Mapping[str, int],
        responses: int = 1,
        views: TeacherViews | None = None,
    ) -> None:
        """Create a collector that samples `responses` consecutive rollouts per prompt.

        `sampler` is rank 0's connection to the rollout engines. The other ranks pass None.
        Without `views`, every teacher reads the student's tokens.
        """
        self._branches = algorithm.branches
        pool_names = sorted({branch.pool for branch in self._branches.values()})
        self.cursors = dict.fromkeys(pool_names, 0) | dict(cursors)
        self._algorithm = algorithm
        self._pools = pools
        self._engine = engine
        self._sampler = sampler
        self._responses = responses
        self.views = views or TeacherViews()

    def collect(self, step: int) -> Batch:
        times: dict[str, float] = {}
        drawn = self._draw(step, self.cursors)
        branch_of = [branch for branch, prompts in drawn.items() for _ in prompts]
        self._start_sampling(step, drawn)
        scored = self._score_finished(step, branch_of, times)
        selection = self._algorithm.select(scored)
        tokens = sum(len(item.rollout.response_ids_R) for item in scored)
        if self._sampler is not None:
            times |= self._sampler.measured()
        sampling_s = times["time/rollout"] + times.get("time/rollout_hidden", 0.0)
        speed = {"rollout/tokens": tokens, "rollout/tokens_per_s": tokens / sampling_s}
        metrics = {**selection.metrics, **times, **speed, **self._switch_metrics()}
        branch = "+".join(drawn)
        return Batch(branch=branch, selection=selection, scored=scored, metrics=metrics)

    def prefetch(self, step: int) -> None:
        first = next(iter(self._algorithm.draws(step)))
        self._engine.prefetch(self._branches[first].teacher)

    def sample_aside(self, step: int, count: int) -> list[Scored]:
        """Sample and score responses to the first `count` prompts of every branch's pool.

        They come from the weights that the engines hold now. The training data is not affected.
        """
        drawn = {
            name: self._pools[branch.pool].draw(0, count) for name, branch in self._branches.items()
        }
        sampled = self._sampler.aside(step, _flatten(drawn)) if self._sampler else []
        branch_of = [branch for branch in drawn for _ in range(count)]
        return self._score(self._engine.broadcast(sampled), branch_of, {})

    def compare(self, step: int, count: int) -> dict[str, Sequence[Sample]]:
        """Return, by branch, the samples that the algorithm selects from `sample_aside`."""
        scored = self.sample_aside(step, count)
        return {
            branch: self._algorithm.select([s for s in scored if s.branch == branch]).samples
            for branch in self._branches
        }

    def score(self, rollouts: Mapping[str, Sequence[Rollout]]) -> list[Scored]:
        """Score each branch's rollouts as the algorithm requires."""
        branch_of = [branch for branch, group in rollouts.items() for _ in group]
        flat = [rollout for group in rollouts.values() for rollout in group]
        return self._score(flat, branch_of, {})

    def fp8_errors(self, step: int, count: int) -> dict[str, float]:
        """Score `sample_aside` in FP8 and again in bf16, and return the differences as metrics."""
        fp8 = self.sample_aside(step, count)
        rollouts = {name: [s.rollout for s in fp8 if s.branch == name] for name in self._branches}
        self._engine.scores_fp8 = False
        bf16 = self.score(rollouts)
        self._engine.scores_fp8 = True
        return score_errors(fp8, bf16, self._algorithm.select)

    def _draw(self, step: int, cursors: dict[str, int]) -> dict[str, list[Prompt]]:
        """Draw the step's prompts for each branch, and advance `cursors` past them."""
        drawn: dict[str, list[Prompt]] = {}
        for branch, count in self._algorithm.draws(step).items():
            pool = self._branches[branch].pool
            prompts = self._pools[pool].draw(cursors[pool], count)
            drawn[branch] = [prompt for prompt in prompts for _ in range(self._responses)]
            cursors[pool] += count
        return drawn

    def _start_sampling(self, step: int, drawn: Mapping[str, list[Prompt]]) -> None:
        """Queue this step's rollouts on rank 0, and later steps' if rollouts are asynchronous.

        The engines get new weights every `look_ahead` steps, and then sample that many steps ahead.
        """
        if self._sampler is None:
            return
        self._sampler.prefetch({step: _flatten(drawn)})
        depth = self._sampler.look_ahead
        cursors = dict(self.cursors)
        if depth and step % depth == 0:
            steps = range(step + 1, step + depth + 1)
            self._sampler.prefetch({later: _flatten(self._draw(later, cursors)) for later in steps})

    def _score_finished(
        self, step: int, branch_of: Sequence[str], times: dict[str, float]
    ) -> list[Scored]:
        """Score the step's rollouts in chunks as they finish, and return them in prompt order.

        Rollouts carried over from earlier steps come last. Each belongs to the branch that draws
        from its pool.
        """
        by_index: dict[int, Scored] = {}
        branch_by_pool = {self._branches[name].pool: name for name in reversed(branch_of)}
        is_last_chunk = False
        while not is_last_chunk:
            with timed(times, "time/rollout"):
                taken = self._sampler.take(step) if self._sampler else ({}, False)
                chunk, is_last_chunk = self._engine.broadcast(taken)
            branches = [
                branch_of[index] if index < len(branch_of) else branch_by_pool[rollout.prompt.pool]
                for index, rollout in chunk.items()
            ]
            if chunk:
                with timed(times, "time/score"):
                    by_index |= zip(
                        chunk, self._score(list(chunk.values()), branches, times), strict=True
                    )
        return [by_index[index] for index in sorted(by_index)]

    def _score(
        self, rollouts: Sequence[Rollout], branch_of: Sequence[str], times: dict[str, float]
    ) -> list[Scored]:
        """Score rollouts with the student and their teachers, all in the training engine.

        The rollout engines supply only the log-probs of the behavior policy, mu.
        """
        responses = [rollout.span for rollout in rollouts]
        request = self._algorithm.scoring.student
        if request is None:
            # Use the rollout engine's log-probs until the training forward pass replaces them.
            student = [TokenScores(logprobs_R=rollout.logprobs_R) for rollout in rollouts]
        else:
            student = self._read_student(request, responses, branch_of)
        spans = self._teacher_spans(rollouts, branch_of)
        by_index: dict[int, Scored] = {}
        for teacher, members in self._indices_by_teacher(branch_of).items():
            student_scores = [student[index] for index in members]
            with timed(times, f"time/teacher/{teacher}"):
                teacher_scores = self._read_teacher(
                    teacher, [spans[index] for index in members], student_scores
                )
            for index, scores in zip(members, teacher_scores, strict=True):
                by_index[index] = Scored(
                    rollout=rollouts[index],
                    branch=branch_of[index],
                    student=student[index],
                    teacher=scores,
                )
        scored = [by_index[index] for index in range(len(rollouts))]
        return self._add_extra_scores(scored, spans)

    def _teacher_spans(
        self, rollouts: Sequence[Rollout], branch_of: Sequence[str]
    ) -> list[TokenSpan]:
        """Return the input of each rollout's teacher."""
        viewed: dict[int, Rollout] = {}
        for teacher, members in self._indices_by_teacher(branch_of).items():
            group = self.views.rollouts(teacher, [rollouts[index] for index in members])
            viewed |= zip(members, group, strict=True)
        return self._algorithm.teacher_spans([viewed[index] for index in range(len(rollouts))])

    def _read_student(
        self, request: ScoreRequest, responses: Sequence[TokenSpan], branch_of: Sequence[str]
    ) -> list[TokenScores]:
        """Score the responses with the student.

        In FP8, a token's rounding depends on the rest of its micro-batch. The student therefore
        scores the same groups as the teachers do, so that identical models have gaps of exactly
        zero.
        """
        groups = [list(range(len(responses)))]
        if self._engine.scores_fp8:
            groups = list(self._indices_by_teacher(branch_of).values())
        by_index: dict[int, TokenScores] = {}
        for members in groups:
            spans = [responses[index] for index in members]
            scores = self._engine.read("student", spans, request)
            by_index |= zip(members, scores, strict=True)
        return [by_index[index] for index in range(len(responses))]

    def _switch_metrics(self) -> dict[str, float]:
        """Return the cost of copying teachers to the GPU since the last step (empty on CPUs)."""
        metrics: dict[str, float] = {}
        for switch in self._engine.switches():
            for key, value in (
                (f"time/switch/{switch.model}", switch.seconds),
                (f"time/switch_waited/{switch.model}", switch.waited_s),
                (f"switch/{switch.model}/gib", switch.num_bytes / 2**30),
            ):
                metrics[key] = metrics.get(key, 0.0) + value
        return metrics

    def _indices_by_teacher(self, branch_of: Sequence[str]) -> dict[str, list[int]]:
        """Group rollout indices by teacher, so that each teacher is loaded only once."""
        members: dict[str, list[int]] = {}
        for name in dict.fromkeys(branch_of):
            indices = [index for index, branch in enumerate(branch_of) if branch == name]
            members.setdefault(self._branches[name].teacher, []).extend(indices)
        return members

    def _read_teacher(
        self, teacher: str, spans: Sequence[TokenSpan], student: Sequence[TokenScores]
    ) -> list[TokenScores]:
        """Score spans with a teacher, also at the student's top-K IDs if the algorithm asks."""
        plan = self._algorithm.scoring
        ids = (
            [scores.top_k.ids_RK for scores in student if scores.top_k]
            if plan.at_student_ids
            else None
        )
        return self._engine.read(teacher, spans, plan.teacher, ids)

    def _add_extra_scores(
        self, scored: list[Scored], teacher_spans: Sequence[TokenSpan]
    ) -> list[Scored]:
        """Add reference log-probs and full-vocabulary comparisons if the algorithm asks."""
        plan = self._algorithm.scoring
        if plan.reference is not None:
            viewed = self.views.rollouts(plan.reference, [item.rollout for item in scored])
            logprobs = self._engine.score(plan.reference, [rollout.span for rollout in viewed])
            pairs = zip(scored, logprobs, strict=True)
            scored = [replace(item, reference_logprobs_R=logprobs_R) for item, logprobs_R in pairs]
        if plan.compares:
            branch_of = [item.branch for item in scored]
            for teacher, members in self._indices_by_teacher(branch_of).items():
                spans = [paired(scored[i].rollout.span, teacher_spans[i]) for i in members]
                rows = self._engine.token_divergences("student", teacher, spans)
                for index, rows_R3 in zip(members, rows, strict=True):
                    scored[index] = replace(
                        scored[index], expected_gap_R=-rows_R3[:, 1], overlap_R=rows_R3[:, 2]
                    )
        return scored


@contextmanager
def timed(times: dict[str, float], name: str) -> Iterator[None]:
    """Add the block's wall-clock seconds to `times[name]`, and label it `name` in profiles."""
    start = time.perf_counter()
    with record_function(name):
        yield
    times[name] = times.get(name, 0.0) + time.perf_counter() - start


def _flatten(drawn: Mapping[str, list[Prompt]]) -> list[Prompt]:
    return [prompt for prompts in drawn.values() for prompt in prompts]
