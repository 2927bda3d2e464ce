"""Scores a replica's rollouts with the student, the teachers and any reference model."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from megadistill.algorithms import OnPolicy
from megadistill.algorithms.peers import shared_errors
from megadistill.data.teacher_view import TeacherViews, paired
from megadistill.trainer.timing import timed
from megadistill.types import Replica, Rollout, Scored, TokenScores, TokenSpan, TrainingEngine

Groups = Mapping[str, Sequence[int]]
"""Positions in the batch, by the teacher that scores them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RolloutScorer:
    """Computes what an algorithm's `ScoringPlan` asks for, all in the training engine.

    The rollout engines supply only the log-probs of the behavior policy, mu. Rollouts are keyed by
    their position in the global batch.
    """

    algorithm: OnPolicy
    engine: TrainingEngine
    replica: Replica
    views: TeacherViews

    def score(
        self, rollouts: Mapping[int, Rollout], branch_of: Mapping[int, str], times: dict[str, float]
    ) -> dict[int, Scored]:
        """Score this replica's `rollouts`, and add each teacher's seconds to `times`.

        `branch_of` also covers the other replicas' rollouts, because all replicas run the same
        models in the same order, even those for which they have nothing.

        Must be called on all ranks.
        """
        groups = {
            teacher: [index for index in members if index in rollouts]
            for teacher, members in self.by_teacher(branch_of).items()
        }
        student = self._read_student(rollouts, groups)
        with shared_errors(self.replica):
            spans = self._teacher_spans(rollouts, groups)
        teacher: dict[int, TokenScores] = {}
        for name, members in groups.items():
            with timed(times, f"time/teacher/{name}"):
                scores = self._read_teacher(
                    name, [spans[index] for index in members], [student[index] for index in members]
                )
            teacher |= zip(members, scores, strict=True)
        scored = {
            index: Scored(
                rollout=rollout,
                branch=branch_of[index],
                student=student[index],
                teacher=teacher[index],
            )
            for index, rollout in rollouts.items()
        }
        self._add_extra_scores(scored, spans, groups)
        return scored

    def by_teacher(self, branch_of: Mapping[int, str]) -> Groups:
        """Group rollouts by teacher, so that each teacher is loaded only once."""
        branches = self.algorithm.branches
        groups: dict[str, list[int]] = {}
        for name in dict.fromkeys(branch_of.values()):
            members = [index for index, branch in branch_of.items() if branch == name]
            groups.setdefault(branches[name].teacher, []).extend(members)
        return groups

    def _read_student(
        self, rollouts: Mapping[int, Rollout], groups: Groups
    ) -> dict[int, TokenScores]:
        """Score the responses with the student.

        In FP8, a token's rounding depends on the rest of its micro-batch. The student therefore
        scores the same groups as the teachers do, so that identical models have gaps of exactly
        zero.
        """
        request = self.algorithm.scoring.student
        if request is None:
            # Use the rollout engine's log-probs until the training forward pass replaces them.
            return {index: TokenScores(logprobs_R=r.logprobs_R) for index, r in rollouts.items()}
        scores: dict[int, TokenScores] = {}
        for members in groups.values() if self.engine.scores_fp8 else [list(rollouts)]:
            spans = [rollouts[index].span for index in members]
            scores |= zip(members, self.replica.read("student", spans, request), strict=True)
        return scores

    def _teacher_spans(
        self, rollouts: Mapping[int, Rollout], groups: Groups
    ) -> dict[int, TokenSpan]:
        """Return the input of each rollout's teacher."""
        if not rollouts:
            return {}
        viewed: dict[int, Rollout] = {}
        for teacher, members in groups.items():
            group = self.views.rollouts(teacher, [rollouts[index] for index in members])
            viewed |= zip(members, group, strict=True)
        spans = self.algorithm.teacher_spans([viewed[index] for index in rollouts])
        return dict(zip(rollouts, spans, strict=True))

    def _read_teacher(
        self, teacher: str, spans: Sequence[TokenSpan], student: Sequence[TokenScores]
    ) -> list[TokenScores]:
        """Score spans with a teacher, also at the student's top-K IDs if the algorithm asks."""
        plan = self.algorithm.scoring
        ids = (
            [scores.top_k.ids_RK for scores in student if scores.top_k]
            if plan.at_student_ids
            else None
        )
        return self.replica.read(teacher, spans, plan.teacher, ids)

    def _add_extra_scores(
        self, scored: dict[int, Scored], teacher_spans: Mapping[int, TokenSpan], groups: Groups
    ) -> None:
        """Add reference log-probs and full-vocabulary comparisons if the algorithm asks."""
        plan = self.algorithm.scoring
        if plan.reference is not None:
            with shared_errors(self.replica):
                rollouts = [item.rollout for item in scored.values()]
                viewed = self.views.rollouts(plan.reference, rollouts)
            logprobs = self.replica.score(plan.reference, [rollout.span for rollout in viewed])
            for index, logprobs_R in zip(scored, logprobs, strict=True):
                scored[index] = replace(scored[index], reference_logprobs_R=logprobs_R)
        if plan.compares:
            for teacher, members in groups.items():
                spans = [paired(scored[i].rollout.span, teacher_spans[i]) for i in members]
                rows = self.replica.token_divergences("student", teacher, spans)
                for index, rows_R3 in zip(members, rows, strict=True):
                    scored[index] = replace(
                        scored[index], expected_gap_R=-rows_R3[:, 1], overlap_R=rows_R3[:, 2]
                    )
