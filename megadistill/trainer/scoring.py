"""Scores a replica's rollouts with the student, the teachers, any reference model and rewards."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from megadistill.algorithms import Mopd, OnPolicy
from megadistill.algorithms.peers import shared_errors
from megadistill.algorithms.protocol import ScoringPlan
from megadistill.data.tokens.teacher_view import TeacherViews, paired
from megadistill.trainer.rewards.rewarder import Rewarder, Rewards
from megadistill.trainer.teachers import Question, Teachers, TeacherScores
from megadistill.trainer.timing import timed
from megadistill.types import (
    FloatArray,
    Replica,
    Rollout,
    Scored,
    ScoreRequest,
    TokenScores,
    TokenSpan,
    Trainer,
)

Groups = Mapping[str | None, Sequence[int]]
"""Positions in the batch, by the teacher that scores them. None is for branches without one."""

Finish = Callable[[], dict[int, Scored]]
"""Waits for served teachers and rewards, and returns the scores. Must be called on all ranks."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RolloutScorer:
    """Computes what an algorithm's `ScoringPlan` asks for.

    The rollout engines supply only the log-probs of the behavior policy, mu. Rollouts are keyed by
    their position in the global batch.
    """

    algorithm: OnPolicy
    trainer: Trainer
    replica: Replica
    views: TeacherViews
    teachers: Teachers = field(default_factory=Teachers)
    rewarder: Rewarder | None = None
    fixed_plan: ScoringPlan | None = None
    """Replaces the algorithm's plan, in a scorer of fixed answers."""

    @property
    def plan(self) -> ScoringPlan:
        return self.fixed_plan or self.algorithm.scoring

    def for_fixed(self, branch: str, *, with_student: bool = False) -> RolloutScorer:
        """Return the scorer of a branch's fixed answers. `with_student` forces a student's pass."""
        assert isinstance(self.algorithm, Mopd)
        plan = self.algorithm.fixed_scoring[branch]
        if with_student and plan.student is None:
            plan = replace(plan, student=ScoreRequest())
        return replace(self, fixed_plan=plan, rewarder=None)

    def score(
        self, rollouts: Mapping[int, Rollout], branch_of: Mapping[int, str], times: dict[str, float]
    ) -> dict[int, Scored]:
        """Return the results of `begin`, without rewards. Must be called on all ranks."""
        return self.begin(rollouts, branch_of, times)()

    def begin(
        self,
        rollouts: Mapping[int, Rollout],
        branch_of: Mapping[int, str],
        times: dict[str, float],
        step: int | None = None,
    ) -> Finish:
        """Score this replica's `rollouts` in the trainer, and start the rest in the background.

        `branch_of` also covers the other replicas' rollouts, because all replicas run the same
        models in the same order, even those for which they have nothing. The seconds spent on or
        waiting for each teacher are added to `times`. Rewards are computed only for a `step`.

        Must be called on all ranks.
        """
        groups = {
            teacher: [index for index in members if index in rollouts]
            for teacher, members in self.by_teacher(branch_of).items()
        }
        rewards = self._start_rewards(rollouts, branch_of, times, step)
        with shared_errors(self.replica):
            spans = self._teacher_spans(rollouts, branch_of, groups)
        # Served teachers come first, so that they work while the trainer does.
        served = {name: members for name, members in groups.items() if name in self.teachers.served}
        answers = self._ask(served, rollouts, spans, {}, times)
        student = self._read_student(rollouts, groups)
        others = {name: members for name, members in groups.items() if name not in served}
        answers |= self._ask(others, rollouts, spans, student, times)
        reference = self._ask_reference(rollouts)
        compared = self._compare(rollouts, spans, groups)

        def finish() -> dict[int, Scored]:
            teacher = {index: _unscored(rollouts[index]) for index in groups.get(None, ())}
            for name, wait in answers.items():
                with timed(times, f"time/teacher/{name}"):
                    teacher |= zip(groups[name], wait(), strict=True)
            reference_logprobs = reference()
            values = rewards()
            return {
                index: Scored(
                    rollout=rollout,
                    branch=branch_of[index],
                    student=student[index],
                    teacher=teacher[index].scores,
                    aligned_R=teacher[index].aligned_R,
                    reference_logprobs_R=reference_logprobs.get(index),
                    expected_gap_R=-compared[index][:, 1] if index in compared else None,
                    overlap_R=compared[index][:, 2] if index in compared else None,
                    rewards=values.get(index, {}),
                )
                for index, rollout in rollouts.items()
            }

        return finish

    def score_shared(self, by_branch: Mapping[str, Sequence[Rollout]]) -> dict[int, Scored]:
        """Score this replica's share of a few rollouts that every rank holds."""
        branch_of = dict(enumerate(branch for branch, group in by_branch.items() for _ in group))
        rollouts = dict(enumerate(rollout for group in by_branch.values() for rollout in group))
        lengths = {i: len(r.prompt.token_ids) + len(r.response_ids_R) for i, r in rollouts.items()}
        prompts = {index: (r.prompt.pool, r.prompt.id) for index, r in rollouts.items()}
        owned = self.assign(branch_of, lengths, prompts, [0] * self.replica.count)
        kinds = {index: (name, rollouts[index].is_fixed) for index, name in branch_of.items()}
        return self.score_owned({i: rollouts[i] for i in owned}, kinds, with_student=True)

    def score_owned(
        self,
        owned: Mapping[int, Rollout],
        kinds: Mapping[int, tuple[str, bool]],
        *,
        with_student: bool,
    ) -> dict[int, Scored]:
        """Score the sampled responses together, and each branch's fixed answers apart.

        `kinds` has the branch of every replica's responses, and whether each is fixed.
        `with_student` forces a student's pass over the fixed ones.
        """
        groups: dict[str | None, dict[int, str]] = {}
        for index, (name, is_fixed) in kinds.items():
            groups.setdefault(name if is_fixed else None, {})[index] = name
        scored: dict[int, Scored] = {}
        for fixed, members in groups.items():
            scorer = self.for_fixed(fixed, with_student=with_student) if fixed else self
            scored |= scorer.score({i: owned[i] for i in owned if i in members}, members, {})
        return {index: scored[index] for index in owned}

    def assign(
        self,
        branch_of: Mapping[int, str],
        lengths: Mapping[int, int],
        prompts: Mapping[int, tuple[str, str]],
        loads: list[int],
    ) -> list[int]:
        """Return the rollouts that this replica owns, and add every replica's tokens to `loads`.

        Each teacher's rollouts are balanced separately, because teachers score one after another.
        """
        owned: list[int] = []
        for members in self.by_teacher(branch_of).values():
            shares = self.replica.assign(
                [lengths[index] for index in members], loads, [prompts[index] for index in members]
            )
            for replica, share in enumerate(shares):
                loads[replica] += sum(lengths[members[member]] for member in share)
            owned += [members[member] for member in shares[self.replica.index]]
        return sorted(owned)

    def by_teacher(self, branch_of: Mapping[int, str]) -> Groups:
        """Group rollouts by teacher, so that each teacher is loaded only once."""
        teachers = {name: branch.teacher for name, branch in self.algorithm.branches.items()}
        if self.fixed_plan is not None:
            assert isinstance(self.algorithm, Mopd)
            teachers = dict(self.algorithm.config.fixed_teachers)
        groups: dict[str | None, list[int]] = {}
        for name in dict.fromkeys(branch_of.values()):
            members = [index for index, branch in branch_of.items() if branch == name]
            groups.setdefault(teachers.get(name), []).extend(members)
        return groups

    def _start_rewards(
        self,
        rollouts: Mapping[int, Rollout],
        branch_of: Mapping[int, str],
        times: dict[str, float],
        step: int | None,
    ) -> Callable[[], Rewards]:
        branches = self.algorithm.branches
        has_rewards = any(branches[name].rewards for name in set(branch_of.values()))
        if self.rewarder is None or step is None or not has_rewards:
            return dict
        with timed(times, "time/reward"):
            wait = self.rewarder.submit(rollouts, branch_of, step)

        def shared() -> Rewards:
            with timed(times, "time/reward"), shared_errors(self.replica):
                rewards = wait()
            return self.replica.share(rewards)

        return shared

    def _read_student(
        self, rollouts: Mapping[int, Rollout], groups: Groups
    ) -> dict[int, TokenScores]:
        """Score the responses with the student.

        In FP8, a token's rounding depends on the rest of its micro-batch. The student therefore
        scores the same groups as the teachers do, so that identical models have gaps of exactly
        zero.
        """
        request = self.plan.student
        if request is None:
            # Use the rollout engine's log-probs until the training forward pass replaces them.
            return {i: TokenScores(logprobs_R=r.sampled_logprobs_R) for i, r in rollouts.items()}
        scores: dict[int, TokenScores] = {}
        for members in groups.values() if self.trainer.scores_fp8 else [list(rollouts)]:
            spans = [rollouts[index].span for index in members]
            scores |= zip(members, self.replica.read("student", spans, request), strict=True)
        return scores

    def _teacher_spans(
        self, rollouts: Mapping[int, Rollout], branch_of: Mapping[int, str], groups: Groups
    ) -> dict[int, TokenSpan]:
        """Return the input of each rollout's teacher."""
        if not rollouts:
            return {}
        viewed = dict(rollouts)
        for teacher, members in groups.items():
            if teacher is None:
                continue
            for name, branch in self.algorithm.branches.items():
                group = {index: rollouts[index] for index in members if branch_of[index] == name}
                shown = self.views.rollouts(teacher, list(group.values()), branch.teacher_context)
                viewed |= zip(group, shown, strict=True)
        spans = zip(rollouts, self.algorithm.teacher_spans(list(viewed.values())), strict=True)
        # A custom algorithm builds its own spans, and need not know about trajectories.
        return {index: span.with_mask(rollouts[index].sampled_R) for index, span in spans}

    def _ask(
        self,
        groups: Groups,
        rollouts: Mapping[int, Rollout],
        spans: Mapping[int, TokenSpan],
        student: Mapping[int, TokenScores],
        times: dict[str, float],
    ) -> dict[str, Callable[[], list[TeacherScores]]]:
        """Ask each group's teacher, also about the student's top-K IDs if the algorithm says so."""
        plan = self.plan
        top = {index: s.top_k.ids_RK for index, s in student.items() if s.top_k}
        ids = top if plan.at_student_ids else {}
        answers = {}
        for name, members in groups.items():
            if name is None:
                continue
            questions = [
                Question(rollout=rollouts[index], span=spans[index], ids_RK=ids.get(index))
                for index in members
            ]
            with timed(times, f"time/teacher/{name}"):
                answers[name] = self.teachers.ask(
                    self.replica, name, questions, plan.teacher, at_ids=plan.at_student_ids
                )
        return answers

    def _ask_reference(
        self, rollouts: Mapping[int, Rollout]
    ) -> Callable[[], dict[int, FloatArray]]:
        """Ask the reference model, if there is one. The result waits for its log-probs."""
        name = self.plan.reference
        if name is None:
            return dict
        with shared_errors(self.replica):
            viewed = self.views.rollouts(name, list(rollouts.values()))
        questions = [Question(rollout=rollout, span=rollout.span) for rollout in viewed]
        wait = self.teachers.ask(self.replica, name, questions, ScoreRequest())
        return lambda: {i: one.scores.logprobs_R for i, one in zip(rollouts, wait(), strict=True)}

    def _compare(
        self, rollouts: Mapping[int, Rollout], spans: Mapping[int, TokenSpan], groups: Groups
    ) -> dict[int, FloatArray]:
        """Return each response's `token_divergences`, if the algorithm asks for them."""
        rows: dict[int, FloatArray] = {}
        for teacher, members in groups.items():
            if teacher is not None and self.plan.compares:
                pairs = [paired(rollouts[index].span, spans[index]) for index in members]
                divergences = self.replica.token_divergences("student", teacher, pairs)
                rows |= zip(members, divergences, strict=True)
        return rows


def _unscored(rollout: Rollout) -> TeacherScores:
    """Return the stand-in for the teacher's scores in a branch that has none."""
    return TeacherScores(
        scores=TokenScores(logprobs_R=rollout.sampled_logprobs_R),
        aligned_R=np.zeros(len(rollout.sampled_logprobs_R), bool),
    )
