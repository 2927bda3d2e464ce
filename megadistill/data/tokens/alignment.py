"""Translation of a response into the tokens of a teacher that has another tokenizer.

A student's token is aligned if the teacher has a token that covers exactly the same bytes. Both
models then predict the same continuation of the same text, so their log-probs are comparable. The
end of the turn has no bytes in common, and is mapped explicitly.

Shape suffixes: R the student's response tokens, T the teacher's, V a vocabulary, K token IDs.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate

import numpy as np

from megadistill.data.tokens.token_bytes import Piece, TokenBytes
from megadistill.types import (
    ABSENT_ID,
    ABSENT_LOGPROB,
    BoolArray,
    Int32Array,
    Rollout,
    TokenScores,
    TokenSpan,
    TopK,
)

UNALIGNED = -1


@dataclass(frozen=True, slots=True, kw_only=True)
class Alignment:
    """A response in the teacher's tokens, and the counterpart of each of the student's."""

    token_ids_T: Int32Array
    positions_R: Int32Array
    """The index in `token_ids_T` of the token with the same bytes, or `UNALIGNED`."""
    num_ending: int = 1
    """Number of the teacher's tokens that the student's last token stands for, if it is aligned."""

    @property
    def aligned_R(self) -> BoolArray:  # noqa: N802 - R is a shape
        """Whether each of the student's tokens has a counterpart."""
        return self.positions_R > UNALIGNED

    def span(self, span: TokenSpan) -> TokenSpan:
        """Replace the student's response at the end of `span` with the teacher's."""
        token_ids_N = np.concatenate([span.token_ids_N[: -span.num_scored], self.token_ids_T])
        return TokenSpan(token_ids_N=token_ids_N, num_scored=len(self.token_ids_T))


class Aligner:
    """Translates responses from the student's tokens to a teacher's, and scores back."""

    def __init__(self, student: TokenBytes, teacher: TokenBytes) -> None:
        self._student = student
        self._teacher = teacher
        self._is_relabeling = student.ordinary == teacher.ordinary
        pairs = _shared_tokens(student, teacher, by_name=self._is_relabeling)
        self._to_teacher_V = np.full(student.size, ABSENT_ID, np.int32)
        self._to_student_V = np.full(teacher.size, ABSENT_ID, np.int32)
        self._to_teacher_V[list(pairs)] = list(pairs.values())
        self._to_student_V[list(pairs.values())] = list(pairs)

    def align(self, rollout: Rollout, limit: int | None = None) -> Alignment:
        """Translate a response into at most `limit` of the teacher's tokens.

        If the vocabularies differ only in their IDs, the teacher reads the student's own cuts.
        """
        mapped_R = self._to_teacher_V[rollout.response_ids_R]
        if self._is_relabeling and (mapped_R != ABSENT_ID).all():
            token_ids, positions, num_ending = mapped_R.tolist(), list(range(len(mapped_R))), 1
        else:
            token_ids, positions, num_ending = self._translate(rollout)
        # A span needs a scored token, even if the response has no text.
        token_ids = token_ids[:limit]
        token_ids_T = np.asarray(token_ids or self._teacher.ending[-1:], np.int32)
        positions_R = np.asarray(positions, np.int32)
        positions_R[positions_R >= len(token_ids)] = UNALIGNED
        return Alignment(token_ids_T=token_ids_T, positions_R=positions_R, num_ending=num_ending)

    def teacher_ids(self, alignment: Alignment, ids_RK: Int32Array) -> Int32Array:
        """Translate the student's IDs at each position into `[T, K]`, with 0 for missing ones."""
        ids_TK = np.zeros((len(alignment.token_ids_T), ids_RK.shape[1]), np.int32)
        aligned_R = alignment.aligned_R
        ids_TK[alignment.positions_R[aligned_R]] = self._to_teacher_V[ids_RK[aligned_R]].clip(0)
        return ids_TK

    def student_scores(
        self,
        alignment: Alignment,
        scores: TokenScores,
        rollout: Rollout,
        ids_RK: Int32Array | None = None,
    ) -> TokenScores:
        """Translate the teacher's scores to the student's positions and IDs.

        `ids_RK` are those given to `teacher_ids`. Unaligned tokens get the rollout's log-probs, and
        arbitrary values otherwise.
        """
        rows_R = alignment.positions_R.clip(0)
        logprobs_R = scores.logprobs_R[rows_R]
        if alignment.num_ending > 1:
            logprobs_R[-1] = scores.logprobs_R[-alignment.num_ending :].sum()
        top_k = None
        if scores.top_k is not None:
            top_ids_RK = self._to_student_V[scores.top_k.ids_RK[rows_R]]
            top_k = TopK.present(top_ids_RK, scores.top_k.logprobs_RK[rows_R])
        at_ids_RK = None
        if scores.at_ids_RK is not None and ids_RK is not None:
            is_shared_RK = self._to_teacher_V[ids_RK] != ABSENT_ID
            at_ids_RK = np.where(is_shared_RK, scores.at_ids_RK[rows_R], ABSENT_LOGPROB)
        return TokenScores(
            logprobs_R=np.where(alignment.aligned_R, logprobs_R, rollout.logprobs_R),
            entropy_R=None if scores.entropy_R is None else scores.entropy_R[rows_R],
            top_k=top_k,
            at_ids_RK=at_ids_RK,
        )

    def _translate(self, rollout: Rollout) -> tuple[list[int], list[int], int]:
        """Tokenize the response's text again. Return the fields of its `Alignment`."""
        response = rollout.response_ids_R.tolist()
        body = response
        if rollout.finish_reason == "stop":
            # Any of the stop tokens ends the turn, along with what the template puts before it.
            body = response[:-1]
            before = list(self._student.ending[:-1])
            if before and body[-len(before) :] == before:
                body = body[: -len(before)]
        token_ids, positions = self._translate_text(body)
        positions += [UNALIGNED] * (len(response) - len(body))
        if rollout.finish_reason != "stop":
            return token_ids, positions, 1
        token_ids += self._teacher.ending
        positions[-1] = len(token_ids) - 1
        return token_ids, positions, len(self._teacher.ending)

    def _translate_text(self, body: Sequence[int]) -> tuple[list[int], list[int]]:
        """Return the teacher's tokens for `body`, and the position of each counterpart."""
        student = self._student
        teacher = self._teacher
        pieces = [student.pieces[token_id] for token_id in body]
        data = b"".join(pieces)
        shift = 0
        if data and data.startswith(student.lead):
            data = teacher.lead + data[len(student.lead) :]
            shift = len(teacher.lead) - len(student.lead)
        starts = list(accumulate(map(len, pieces), initial=shift))
        cut: list[Piece] = []
        cursor = 0
        for token_id, start in zip(body, starts, strict=False):
            # A control token stays one if the teacher has it. Otherwise, it is read as text.
            if token_id in student.controls and self._is_shared_control(token_id):
                cut += self._cut(data, cursor, start)
                cut.append((int(self._to_teacher_V[token_id]), start))
                cursor = start + len(student.pieces[token_id])
        cut += self._cut(data, cursor, len(data))
        position_of = {(start, teacher.pieces[i]): n for n, (i, start) in enumerate(cut)}
        positions = [position_of.get(key, UNALIGNED) for key in zip(starts, pieces, strict=False)]
        return [token_id for token_id, _ in cut], positions

    def _is_shared_control(self, token_id: int) -> bool:
        other = self._to_teacher_V[token_id]
        return bool(other >= 0) and self._teacher.pieces[other] == self._student.pieces[token_id]

    def _cut(self, data: bytes, start: int, end: int) -> list[Piece]:
        pieces = self._teacher.cut(data[start:end])
        return [(i, None if at is None else start + at) for i, at in pieces] if start else pieces


def _shared_tokens(student: TokenBytes, teacher: TokenBytes, *, by_name: bool) -> dict[int, int]:
    """Map the student's IDs one to one to the teacher's with the same bytes, and end to end."""
    if by_name:
        pairs = {i: teacher.ids[name] for name, i in student.ids.items() if name in teacher.ids}
    else:
        shared = student.by_piece.keys() & teacher.by_piece.keys()
        pairs = {student.by_piece[piece]: teacher.by_piece[piece] for piece in shared}
        controls = {text: token_id for token_id, text in teacher.controls.items()}
        pairs |= {i: controls[text] for i, text in student.controls.items() if text in controls}
    end = teacher.ending[-1]
    return {i: other for i, other in pairs.items() if other != end} | {student.ending[-1]: end}
