"""The collect phase: draw prompts, sample rollouts, score them, and select training samples.

Rank 0 schedules the rollout engines and broadcasts a small ticket for each finished rollout. Every
rank derives the same owner of each ticket. The owning data-parallel replica fetches the rollout,
scores it and keeps it, so no rank holds the whole batch.

A branch's fixed answers bypass the engines: each replica reads its share of them from the pool, or
from those that its teacher generated at startup.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Protocol, cast

from transformers import PreTrainedTokenizerBase

from megadistill.algorithms import Mopd, Selection, Sft, Supervised
from megadistill.algorithms.fixed import fixed_rollout
from megadistill.algorithms.fp8_budget import has_gaps, score_errors
from megadistill.algorithms.peers import merge, shared_errors
from megadistill.algorithms.sharding import branch_shard, select
from megadistill.data.pools import PromptPool, answer_counts, token_counts
from megadistill.data.tokens.targets import answered_ids
from megadistill.inference.rollout.pool.fetcher import Fetcher
from megadistill.inference.rollout.protocol import DrawnPrompt, Ticket
from megadistill.inference.rollout.sampler import Sampler
from megadistill.trainer.draws import Draws
from megadistill.trainer.episodes import EpisodeMonitor
from megadistill.trainer.first_rank import from_first_rank
from megadistill.trainer.generated import GeneratedAnswers
from megadistill.trainer.scoring import Finish, RolloutScorer
from megadistill.trainer.timing import timed
from megadistill.types import Prompt, Replica, Rollout, Sample, Scored, TokenScores


@dataclass(frozen=True, slots=True, kw_only=True)
class Batch:
    """One replica's training samples and scored rollouts of a step, with the step's metrics."""

    branch: str
    """The names of the active branches, joined by `+`."""
    selection: Selection
    scored: Sequence[Scored] = ()
    """This replica's rollouts."""
    indices: Sequence[int] = ()
    """The position of each of `scored` in the global batch. By default, they are all of it."""
    metrics: Mapping[str, float] = field(default_factory=dict)
    checks_engines: bool = False
    """Whether a later step than the first is the first to sample, and so tests the engines."""

    def __post_init__(self) -> None:
        if not self.indices:
            object.__setattr__(self, "indices", range(len(self.scored)))

    def for_log(self) -> Batch:
        """Return a copy without the samples, hidden states and top-K arrays, to free them."""
        scored = [
            replace(
                item,
                student=TokenScores(logprobs_R=item.student.logprobs_R),
                teacher=TokenScores(logprobs_R=item.teacher.logprobs_R),
            )
            for item in self.scored
        ]
        return replace(self, selection=replace(self.selection, samples=()), scored=scored)


class Collector(Protocol):
    """A source of training batches."""

    cursors: dict[str, int]
    """The number of prompts drawn so far from each pool."""
    replica: Replica
    """The replica whose share of each batch it returns."""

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
        replica: Replica,
    ) -> None:
        """Create a collector of `replica`'s share of each batch."""
        self.cursors = {pool.name: 0} | dict(cursors)
        self.replica = replica
        self._algorithm = algorithm
        self._pool = pool
        self._tokenizer = tokenizer

    def collect(self, step: int) -> Batch:
        (count,) = self._algorithm.draws(step).values()
        rows = self._pool.rows(self.cursors[self._pool.name], count)
        self.cursors[self._pool.name] += count
        replica = self.replica
        if replica.count == 1:
            selection = self._algorithm.samples(self._answers(rows))
        else:
            owned = replica.assign(token_counts(self._pool.train)[rows].tolist())[replica.index]
            with shared_errors(replica):
                answers = self._answers([rows[index] for index in owned])
            selection = cast(Sft, self._algorithm).samples_shard(answers, replica)
        return Batch(branch="sft", selection=selection, metrics=selection.metrics)

    def prefetch(self, step: int) -> None:
        """Do nothing, because SFT has no teacher."""

    def _answers(self, rows: Sequence[int]) -> list[tuple[Prompt, Sequence[int]]]:
        return [answered_ids(self._pool.train[row], self._tokenizer) for row in rows]


class OnPolicyCollector:
    """The collector of the student's own rollouts, each scored by its branch's teacher.

    The fixed answers of a step follow its rollouts.

    Every method but `prefetch` must be called on all ranks, and returns this replica's share.
    """

    def __init__(  # noqa: PLR0913 - the sources of prompts, responses and scores
        self,
        draws: Draws,
        scorer: RolloutScorer,
        cursors: Mapping[str, int],
        responses: int,
        *,
        sampler: Sampler | None,
        fetcher: Fetcher | None,
        generated: Mapping[str, GeneratedAnswers] | None = None,
    ) -> None:
        """Create a collector that samples `responses` consecutive rollouts per prompt.

        Only rank 0 has a `sampler`. A run on fixed answers alone has no `fetcher` either.
        `generated` has the answers of the branches with `fixed.generate`.
        """
        self._algorithm = draws.algorithm
        self._branches = draws.algorithm.branches
        pool_names = sorted({branch.pool for branch in self._branches.values()})
        self.cursors = dict.fromkeys(pool_names, 0) | dict(cursors)
        self.replica = scorer.replica
        self.views = scorer.views
        self.teachers = scorer.teachers
        self._draws = draws
        self._scorer = scorer
        self._trainer = scorer.trainer
        self._sampler = sampler
        self._fetcher = fetcher
        self._responses = responses
        self._generated = generated or {}
        self._episodes = EpisodeMonitor()

    def collect(self, step: int) -> Batch:
        times: dict[str, float] = {}
        draws = self._algorithm.draws(step)
        self._start_sampling(step)
        sampled, fixed = self._draws.split(self._draws.advance(self.cursors, step), step)
        shard, measured = self._score_sampled(step, sampled, times) if sampled else ({}, {})
        if not sampled and self._sampler is not None:
            self._sampler.rest()  # The other ranks wait for this in the `gather` below.
        if fixed:
            with timed(times, "time/score"):
                first = sum(self.replica.gather(len(shard)))
                shard |= self._score_fixed(fixed, first, self._by_teacher(fixed, sampled), times)
        rewards = {}
        if self._scorer.rewarder is not None:
            rewards = self._scorer.rewarder.report(self.replica, logs=self._trainer.is_writer)
        selection = select(self._algorithm, shard, self.replica)
        return Batch(
            branch="+".join(draws),
            selection=selection,
            scored=list(shard.values()),
            indices=list(shard),
            metrics={**selection.metrics, **rewards, **times, **measured, **self._switch_metrics()},
            checks_engines=bool(sampled) and self._is_late_first_sample(step, shard),
        )

    def prefetch(self, step: int) -> None:
        sampled = self._draws.sampled_branches(step)
        teachers = [self._branches[name].teacher for name in sampled]
        teachers += map(self._fixed_teacher, self._algorithm.draws(step))
        for teacher in teachers:
            if teacher is not None and teacher not in self.teachers.served:
                self._trainer.prefetch(teacher)
                return

    def shard_aside(self, step: int, count: int) -> dict[int, Scored]:
        """Sample and score responses to the first `count` prompts of every branch's pool.

        They come from the weights that the engines hold now, apart from each branch's share of
        fixed answers. The training data is not affected. The keys are their positions among those
        of all replicas.
        """
        return self._scorer.score_shared(self._rollouts_aside(step, count))

    def compare(self, step: int, count: int) -> dict[str, Sequence[Sample]]:
        """Return, by branch, the samples that the algorithm selects from `shard_aside`."""
        shard = self.shard_aside(step, count)
        replica = self.replica
        return {
            branch: select(self._algorithm, branch_shard(shard, branch, replica), replica).samples
            for branch in self._branches
        }

    def score_again(self, batch: Batch) -> Batch:
        """Score a collected batch in the trainer's current precision, and repeat its selection.

        The responses keep their replicas and their rewards.
        """
        before = dict(zip(batch.indices, batch.scored, strict=True))
        kinds = {index: (item.branch, item.rollout.is_fixed) for index, item in before.items()}
        rollouts = {index: item.rollout for index, item in before.items()}
        scored = self._scorer.score_owned(rollouts, merge(self.replica, kinds), with_student=False)
        shard = {i: replace(item, rewards=before[i].rewards) for i, item in scored.items()}
        selection = select(self._algorithm, shard, self.replica)
        metrics = {**batch.metrics, **selection.metrics}
        return replace(batch, selection=selection, scored=list(shard.values()), metrics=metrics)

    def fp8_errors(self, step: int, count: int) -> tuple[dict[str, float], bool]:
        """Score `shard_aside` in FP8 and again in bf16.

        Returns the differences as metrics, and whether the student differs from every teacher.
        """
        rollouts = self._rollouts_aside(step, count)
        fp8 = self._scorer.score_shared(rollouts)
        self._trainer.scores_fp8 = False
        bf16 = list(self._scorer.score_shared(rollouts).values())
        self._trainer.scores_fp8 = True

        def select_among(scored: Sequence[Scored]) -> Selection:
            return select(self._algorithm, dict(zip(fp8, scored, strict=True)), self.replica)

        errors = score_errors(list(fp8.values()), bf16, select_among, list(fp8), self.replica)
        return errors, has_gaps(bf16, self.replica)

    def _start_sampling(self, step: int) -> None:
        """Queue this step's rollouts on rank 0, and later steps' if rollouts are asynchronous."""
        sampler = self._sampler
        if sampler is None:
            return
        cursors = dict(self.cursors)
        for steps in ([step], sampler.steps_ahead(step)):
            batches: dict[int, list[DrawnPrompt]] = {}
            for number in steps:
                drawn = self._draws.advance(cursors, number)
                positions, _ = self._draws.split(drawn, number)
                if positions and not sampler.is_admitted(number):
                    batches[number] = self._draws.prompts(positions, self._responses)
            sampler.prefetch(batches)

    def _is_late_first_sample(self, step: int, shard: Mapping[int, Scored]) -> bool:
        """Return whether only fixed answers came before `step`, whose responses are not stale."""
        has_fixed = any(branch.fixed for branch in self._branches.values())
        earlier = map(self._draws.sampled_branches, reversed(range(step)))
        if not (step and has_fixed) or any(earlier):
            return False
        sampled = [item.rollout for item in shard.values() if not item.rollout.is_fixed]
        is_fresh = all(r.versions_R is None and r.policy_version == step for r in sampled)
        return all(self.replica.gather(is_fresh))

    def _score_sampled(
        self, step: int, positions: Mapping[str, range], times: dict[str, float]
    ) -> tuple[dict[int, Scored], dict[str, float]]:
        """Return this replica's scored rollouts of a step, and the metrics of their sampling."""
        repeats = self._responses
        branch_of = [name for name, drawn in positions.items() for _ in range(len(drawn) * repeats)]
        shard = self._score_finished(step, branch_of, times)
        local_tokens = sum(len(item.rollout.sampled_logprobs_R) for item in shard.values())
        tokens = sum(self.replica.gather(local_tokens))
        measured = self._sampler.measured() if self._sampler is not None else {}
        sampling_s = times["time/rollout"] + measured.get("time/rollout_hidden", 0.0)
        speed = {"rollout/tokens": tokens, "rollout/tokens_per_s": tokens / sampling_s}
        if any(self._branches[name].resolved_environment for name in positions):
            measured |= self._episodes.report(
                step, shard, self.replica, logs=self._trainer.is_writer
            )
        return shard, measured | speed

    def _fixed_teacher(self, branch: str) -> str | None:
        """Return the teacher that scores a branch's fixed answers, if it has both."""
        algorithm = self._algorithm
        return algorithm.config.fixed_teachers.get(branch) if isinstance(algorithm, Mopd) else None

    def _by_teacher(self, fixed: Collection[str], sampled: Collection[str]) -> list[str]:
        """Order the `fixed` branches so that each teacher is copied to the GPU only once.

        The last teacher of the `sampled` branches comes first, because it is still there.
        """
        earlier = dict.fromkeys(filter(None, (self._branches[name].teacher for name in sampled)))
        teachers = [*list(earlier)[-1:], *map(self._fixed_teacher, fixed)]
        return sorted(fixed, key=lambda name: teachers.index(self._fixed_teacher(name)))

    def _score_fixed(
        self,
        positions: Mapping[str, range],
        first: int,
        order: Sequence[str],
        times: dict[str, float],
    ) -> dict[int, Scored]:
        """Read and score this replica's share of a step's fixed answers, numbered from `first`.

        The branches are scored in `order`, which does not affect the result.
        """
        loads = [0] * self.replica.count
        answers: dict[str, dict[int, Rollout]] = {}
        branch_of: dict[str, dict[int, str]] = {}
        for name, drawn in positions.items():
            pool = self._draws.pool_of(name)
            rows = dict(enumerate(pool.rows(drawn.start, len(drawn)), first))
            first += len(rows)
            lengths = dict(zip(rows, self._fixed_lengths(name, rows.values()), strict=True))
            prompts = {index: (pool.name, str(row)) for index, row in rows.items()}
            branch_of[name] = dict.fromkeys(rows, name)
            owned = self._scorer.assign(branch_of[name], lengths, prompts, loads)
            with shared_errors(self.replica):
                answers[name] = {i: self._answer(name, pool.train[rows[i]]) for i in owned}
        scored = {
            name: self._scorer.for_fixed(name).score(answers[name], branch_of[name], times)
            for name in order
        }
        return {index: item for name in positions for index, item in scored[name].items()}

    def _fixed_lengths(self, branch: str, rows: Iterable[int]) -> list[int]:
        """Return the tokens of each of a pool's rows with its fixed answer."""
        train = self._draws.pool_of(branch).train
        if branch in self._generated:
            return [len(self._answer(branch, train[row]).span.token_ids_N) for row in rows]
        counts = token_counts(train), answer_counts(train)
        return [int(counts[0][row] + counts[1][row]) for row in rows]

    def _answer(self, branch: str, prompt: Prompt) -> Rollout:
        if branch in self._generated:
            return self._generated[branch].rollout(prompt)
        assert self.views.student is not None, "fixed answers need the student's tokenizer"
        return fixed_rollout(prompt, self.views.student)

    def _score_finished(
        self, step: int, branch_of: Sequence[str], times: dict[str, float]
    ) -> dict[int, Scored]:
        """Fetch and score the step's rollouts in chunks as they finish.

        Returns this replica's by their position in the batch, which is in prompt order. Rollouts
        carried over from earlier steps come last, and keep their branch.
        """
        loads = [0] * self.replica.count
        finished: list[int] = []
        chunks: list[Finish] = []
        is_last_chunk = False
        while not is_last_chunk:
            with timed(times, "time/rollout"):
                tickets, is_last_chunk = self._take_tickets(step)
                branches = {
                    index: branch_of[index] if index < len(branch_of) else t.branch
                    for index, t in tickets.items()
                }
                lengths = {
                    i: t.num_prompt_tokens + t.num_response_tokens for i, t in tickets.items()
                }
                prompts = {index: (t.pool, t.prompt_id) for index, t in tickets.items()}
                owned = self._scorer.assign(branches, lengths, prompts, loads)
                rollouts = self._fetch({index: tickets[index] for index in owned})
            if tickets:
                with timed(times, "time/score"):
                    chunks.append(self._scorer.begin(rollouts, branches, times, step))
            finished += tickets
        with timed(times, "time/score"):
            scored = {index: item for finish in chunks for index, item in finish().items()}
        # Prompts whose rollouts are carried to a later step leave gaps in the sampler's indices.
        numbered = enumerate(sorted(finished))
        return {position: scored[index] for position, index in numbered if index in scored}

    def _take_tickets(self, step: int) -> tuple[dict[int, Ticket], bool]:
        """Return rank 0's next tickets and whether they are the last, or raise its error."""
        sampler = self._sampler
        return from_first_rank(
            self._trainer, lambda: sampler.take_tickets(step) if sampler else ({}, False)
        )

    def _fetch(self, tickets: Mapping[int, Ticket]) -> dict[int, Rollout]:
        """Fetch the tickets' rollouts on the replica's leader, and share them with its ranks."""
        assert self._fetcher is not None
        with shared_errors(self.replica):
            fetched = self._fetcher.fetch(list(tickets.values())) if self.replica.is_leader else []
        return dict(zip(tickets, self.replica.share(fetched), strict=True))

    def _rollouts_aside(self, step: int, count: int) -> dict[str, list[Rollout]]:
        """Return the unscored responses of `shard_aside` by branch, on every rank."""
        first = dict.fromkeys(self._branches, range(count))
        positions, fixed = self._draws.split(first, step, is_aside=True)

        def sample() -> list[Rollout]:
            if self._sampler is None or not positions:
                return []
            return self._sampler.aside(step, self._draws.prompts(positions, 1))

        rest = iter(from_first_rank(self._trainer, sample))
        rollouts = {name: [*islice(rest, len(positions.get(name, ())))] for name in self._branches}
        for name, drawn in fixed.items():
            pool = self._draws.pool_of(name)
            rollouts[name] += [self._answer(name, p) for p in pool.draw(drawn.start, len(drawn))]
        return rollouts

    def _switch_metrics(self) -> dict[str, float]:
        """Return the cost of copying teachers to the GPU since the last step (empty on CPUs)."""
        metrics: dict[str, float] = {}
        for switch in self._trainer.switches():
            for key, value in (
                (f"time/switch/{switch.model}", switch.seconds),
                (f"time/switch_waited/{switch.model}", switch.waited_s),
                (f"switch/{switch.model}/gib", switch.num_bytes / 2**30),
            ):
                metrics[key] = metrics.get(key, 0.0) + value
        return metrics
