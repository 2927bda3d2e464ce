"""Packs rows into chunks, the batches that the models read, and gives every token its weight.

Shape legend: B sequences of a chunk, T tokens of a sequence, N tokens that have a weight.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor

from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.recipes.fit.rows import (
    PACKED_TOKENS,
    PREFIX_FACTOR,
    Packing,
    TokenRow,
    shared_lengths,
)

FIRST_TOKEN_WEIGHT = 10.0
"""The weight of the positions that predict an answer's first token and its other decisions, where a
model chooses what kind of answer to give. Every other token has the weight 1.
"""
CHECKED_TOKENS = 32
"""The tokens from each of those on which a fit is checked. Any long answer has some outlier."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Chunk:
    """Sequences that are padded on the right to the same length."""

    token_ids_BT: Tensor
    positions_BT: Tensor | None
    mask_B1TT: Tensor | None
    """Which tokens attend to which. Like the positions, it is None if each sequence is one row."""
    indices_N: Tensor
    """The tokens that count, as indices into the flattened sequences."""
    weights_N: Tensor
    answers: dict[int, list[int]]
    """A row's index -> the tokens on which its answer is checked, as indices like `indices_N`."""
    teacher: Chunk | None = None
    """The same rows with the teacher's prompts, if any differs. Its N tokens match these."""

    @property
    def for_teacher(self) -> Chunk:
        return self.teacher or self


@dataclass(slots=True)
class _Sequence:
    """Rows that are stored as a tree, so that the prefixes which they share are computed once."""

    token_ids: list[int] = field(default_factory=list)
    weights: list[float] = field(default_factory=list)
    paths: list[list[int]] = field(default_factory=list)
    """For each row, the indices of its tokens."""
    answers: dict[int, list[int]] = field(default_factory=dict)
    """A row's index -> the tokens on which its answer is checked, in the order of `paths`."""

    def add(self, number: int, row: TokenRow, shared: int) -> None:
        """Append a row whose first `shared` tokens have been counted with the row before it."""
        path = self.paths[-1][:shared] if self.paths else []
        new = range(len(path), len(row.token_ids))
        path += range(len(self.token_ids), len(self.token_ids) + len(new))
        self.token_ids += row.token_ids[new.start :]
        matched = row.teacher_positions()
        self.weights += [float(index >= shared and matched[index] is not None) for index in new]
        self.paths.append(path)
        answer = path[row.prompt_length - 1 :]
        checked: set[int] = set()
        for offset in (0, *row.decisions):
            self.weights[answer[offset]] = FIRST_TOKEN_WEIGHT
            checked.update(answer[offset : offset + CHECKED_TOKENS])
        self.answers[number] = sorted(checked)


def make_chunks(rows: Sequence[TokenRow], spec: ModelSpec, chunk_tokens: int) -> list[Chunk]:
    """Pack `rows` into chunks of at most `chunk_tokens`, or of one longer sequence."""
    sequences = sorted(_sequences(rows, spec), key=lambda one: (_is_tree(one), -len(one.token_ids)))
    groups: list[list[_Sequence]] = []
    for sequence in sequences:
        first = groups[-1][0] if groups else None
        if (
            first is None
            or _is_tree(first) != _is_tree(sequence)
            or (len(groups[-1]) + 1) * len(first.token_ids) > chunk_tokens
        ):
            groups.append([])
        groups[-1].append(sequence)
    return [_with_teacher(_chunk(group), group, rows) for group in groups]


def _with_teacher(chunk: Chunk, sequences: Sequence[_Sequence], rows: Sequence[TokenRow]) -> Chunk:
    """Pack a chunk's rows as the teacher reads them, and find each weighted token there."""
    if not any(rows[number].teacher_prompt for number in chunk.answers):
        return chunk
    others = []
    matches_BT = torch.zeros_like(chunk.token_ids_BT)
    for sequence, matches_T in zip(sequences, matches_BT, strict=True):
        other = _Sequence()
        seen = [rows[number].for_teacher for number in sequence.answers]
        for number, row, shared in zip(sequence.answers, seen, shared_lengths(seen), strict=True):
            other.add(number, row, shared)
        matches: dict[int, int] = {}
        for number, path, other_path in zip(
            sequence.answers, sequence.paths, other.paths, strict=True
        ):
            for index, position in zip(path, rows[number].teacher_positions(), strict=True):
                if position is not None:
                    matches.setdefault(index, other_path[position])
        matches_T[list(matches)] = torch.tensor(list(matches.values()))
        others.append(other)
    teacher = _chunk(others)
    matches_BT += teacher.token_ids_BT.shape[1] * torch.arange(len(others))[:, None]
    indices_N = matches_BT.flatten()[chunk.indices_N]
    return replace(chunk, teacher=replace(teacher, indices_N=indices_N, weights_N=chunk.weights_N))


def _is_tree(sequence: _Sequence) -> bool:
    return len(sequence.paths) > 1


def _sequences(rows: Sequence[TokenRow], spec: ModelSpec) -> Iterator[_Sequence]:
    longest = Packing.of(spec).longest
    order = sorted(range(len(rows)), key=rows.__getitem__)
    fits = [max(len(row.token_ids), len(row.for_teacher.token_ids)) <= longest for row in rows]
    sequence = _Sequence()
    for number, shared in zip(order, shared_lengths([rows[n] for n in order]), strict=True):
        length = len(rows[number].token_ids)
        if sequence.paths and (
            not (fits[number] and fits[next(iter(sequence.answers))])
            or len(sequence.token_ids) + length - shared
            > max(PACKED_TOKENS, PREFIX_FACTOR * shared)
        ):
            yield sequence
            sequence = _Sequence()
        sequence.add(number, rows[number], shared)
    if sequence.paths:
        yield sequence


def _chunk(sequences: Sequence[_Sequence]) -> Chunk:
    length = max(len(sequence.token_ids) for sequence in sequences)
    token_ids_BT = torch.zeros(len(sequences), length, dtype=torch.long)
    weights_BT = torch.zeros(len(sequences), length)
    answers = {}
    for number, sequence in enumerate(sequences):
        token_ids_BT[number, : len(sequence.token_ids)] = torch.tensor(sequence.token_ids)
        weights_BT[number, : len(sequence.weights)] = torch.tensor(sequence.weights)
        for row, path in sequence.answers.items():
            answers[row] = [number * length + index for index in path]
    positions_BT, mask_B1TT = _tree_inputs(sequences) if _is_tree(sequences[0]) else (None, None)
    indices_N = weights_BT.flatten().nonzero()[:, 0]
    return Chunk(
        token_ids_BT=token_ids_BT,
        positions_BT=positions_BT,
        mask_B1TT=mask_B1TT,
        indices_N=indices_N,
        weights_N=weights_BT.flatten()[indices_N],
        answers=answers,
    )


def _tree_inputs(sequences: Sequence[_Sequence]) -> tuple[Tensor, Tensor]:
    """Return the positions, and the mask that lets each token see only its own row."""
    length = max(len(sequence.token_ids) for sequence in sequences)
    positions_BT = torch.zeros(len(sequences), length, dtype=torch.long)
    mask_BTT = torch.eye(length, dtype=torch.bool).repeat(len(sequences), 1, 1)
    for number, sequence in enumerate(sequences):
        for path in map(torch.tensor, sequence.paths):
            positions_BT[number, path] = torch.arange(len(path))
            mask_BTT[number, path[:, None], path] = True
    return positions_BT, mask_BTT.tril()[:, None]
