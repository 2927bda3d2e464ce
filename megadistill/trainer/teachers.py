"""One way to score with any teacher: in the trainer or served, with any tokenizer.

Shape suffixes: R response tokens, K token IDs.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from megadistill.algorithms.peers import shared_errors
from megadistill.data.tokens.alignment import Aligner, Alignment
from megadistill.inference.rollout.teachers.client import ServedTeacher
from megadistill.types import (
    ABSENT_ID,
    BoolArray,
    Int32Array,
    Replica,
    Rollout,
    ScoreRequest,
    TokenScores,
    TokenSpan,
    TopK,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Question:
    """One response for a teacher to score."""

    rollout: Rollout
    span: TokenSpan
    """The teacher's prompt, followed by the response in the student's tokens."""
    ids_RK: Int32Array | None = None
    """The student's token IDs at which to score each position too."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TeacherScores:
    """A teacher's scores of one response, at the student's positions and IDs."""

    scores: TokenScores
    aligned_R: BoolArray | None = None
    """The tokens that the teacher scored, or None for all."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Teachers:
    """The teachers that need more than a pass in the trainer over the student's tokens."""

    served: Mapping[str, ServedTeacher | None] = field(default_factory=dict)
    """The client of each served teacher. Only a replica's leader has one."""
    aligners: Mapping[str, Aligner] = field(default_factory=dict)
    """The translator for each teacher with its own tokenizer."""
    contexts: Mapping[str, int] = field(default_factory=dict)
    """The longest sequence that each of those can score."""
    num_ids: int = 1 << 30
    """The number of token IDs to which the student can give probability."""

    def ask(
        self,
        replica: Replica,
        name: str,
        questions: Sequence[Question],
        request: ScoreRequest,
        *,
        at_ids: bool = False,
    ) -> Callable[[], list[TeacherScores]]:
        """Have a teacher score this replica's responses, and return a function for the answers.

        A served teacher works in the background until then. Both calls must be made on all ranks.
        """
        spans = [question.span for question in questions]
        ids = [question.ids_RK for question in questions if question.ids_RK is not None]
        if (aligner := self.aligners.get(name)) is None:
            wait = self._start(replica, name, spans, request, ids if at_ids else None)
            return lambda: [TeacherScores(scores=self._known(name, scores)) for scores in wait()]
        alignments = [self._align(name, question) for question in questions]
        spans = list(map(Alignment.span, alignments, spans, strict=True))
        ids = list(map(aligner.teacher_ids, alignments, ids, strict=False))
        wait = self._start(replica, name, spans, request, ids if at_ids else None)
        return lambda: [
            TeacherScores(
                scores=aligner.student_scores(alignment, scores, asked.rollout, asked.ids_RK),
                aligned_R=alignment.aligned_R,
            )
            for asked, alignment, scores in zip(questions, alignments, wait(), strict=True)
        ]

    def is_plain(self, name: str | None) -> bool:
        """Return whether `name` is a teacher in the trainer with the student's tokenizer."""
        return name is not None and name not in self.served and name not in self.aligners

    def close(self) -> None:
        """Stop the clients of the served teachers."""
        for client in filter(None, self.served.values()):
            client.close()

    def _align(self, name: str, question: Question) -> Alignment:
        """Translate a response. What does not fit in the teacher's context stays unscored."""
        span = question.span
        room = self.contexts[name] - (len(span.token_ids_N) - span.num_scored)
        return self.aligners[name].align(question.rollout, max(room, 0))

    def _start(
        self,
        replica: Replica,
        name: str,
        spans: Sequence[TokenSpan],
        request: ScoreRequest,
        ids: Sequence[Int32Array] | None,
    ) -> Callable[[], list[TokenScores]]:
        if name not in self.served:
            scores = replica.read(name, spans, request, ids)
            return lambda: scores
        client = self.served[name]
        # vLLM scores every token of a sequence anyway.
        whole = [replace(s, num_scored=s.num_response_tokens, response_mask=None) for s in spans]
        wait = client.submit(whole, request.top_k) if client else list

        def shared() -> list[TokenScores]:
            with shared_errors(replica):
                scores = list(map(_at_scored_tokens, wait(), spans, strict=False))
            return replica.share(scores)

        return shared

    def _known(self, name: str, scores: TokenScores) -> TokenScores:
        """Mark the top-K IDs that only a served teacher has, such as its padding rows."""
        top = scores.top_k
        if top is None or name not in self.served:
            return scores
        ids_RK = np.where(top.ids_RK < self.num_ids, top.ids_RK, ABSENT_ID)
        return replace(scores, top_k=TopK.present(ids_RK, top.logprobs_RK))


def _at_scored_tokens(scores: TokenScores, span: TokenSpan) -> TokenScores:
    """Keep those of a served teacher's scores of a whole response that `span` asks for."""
    mask = span.response_mask
    if mask is None:
        return scores
    top = scores.top_k
    if top is not None:
        top = TopK(ids_RK=top.ids_RK[mask], logprobs_RK=top.logprobs_RK[mask])
    return TokenScores(logprobs_R=scores.logprobs_R[mask], top_k=top)
