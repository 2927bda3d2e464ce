"""Compact storage of prompts in Arrow columns, which other processes can memory-map."""

import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Self, overload

import numpy as np
import pyarrow as pa

from megadistill.data.examples import TrainingExample
from megadistill.data.prompt_json import decode_fields, encode_fields
from megadistill.data.records import hashed_answer
from megadistill.data.tokens.targets import Span, target_of
from megadistill.types import Int32Array, Int64Array, Prompt

SCHEMA = pa.schema(
    {
        "record": pa.large_string(),  # JSON
        "token_ids": pa.large_list(pa.int32()),
        "num_tokens": pa.int64(),
        "num_trained": pa.int64(),
    }
)
ROWS_PER_BATCH = 1024


class PromptTable(Sequence[Prompt]):
    """The prompts of a pool. Each is built on access, so a stored token takes only four bytes."""

    def __init__(self, pool: str, table: pa.Table) -> None:
        self._pool = pool
        self._table = table

    @classmethod
    def open(cls, pool: str, file: Path) -> Self:
        """Memory-map a file that `write` wrote."""
        return cls(pool, pa.ipc.open_file(pa.memory_map(str(file))).read_all())

    def write(self, file: Path) -> None:
        """Write the prompts as an Arrow file."""
        with file.open("wb") as stream, pa.ipc.new_file(stream, SCHEMA) as writer:
            writer.write_table(self._table)

    @property
    def num_tokens(self) -> Int64Array:
        """The length of each prompt, including its target if it has one."""
        return np.asarray(self._table["num_tokens"].to_numpy())

    @property
    def num_trained(self) -> Int64Array:
        """The number of trained tokens in each prompt's answer, or 0 if it was not tokenized."""
        return np.asarray(self._table["num_trained"].to_numpy())

    @property
    def num_image_tokens(self) -> Int64Array:
        """The number of tokens in each prompt that stand for images."""
        return np.array([(ids.values.to_numpy() < 0).sum() for ids in self._table["token_ids"]])

    def contents(self) -> Iterator[bytes]:
        """Serialize what is trained on, for hashing. Stored manifests depend on these bytes."""
        for record, ids in zip(self._table["record"], self._table["token_ids"], strict=True):
            values = _hashed_values(record.as_py())
            trained = [values[key] for key in ("id", "answer", "answer_fields", "spans")]
            trained += [values[key] for key in ("columns", "teacher_prompts") if key in values]
            yield json.dumps(trained, sort_keys=True).encode()
            yield ids.values.to_numpy().astype("<i4", copy=False).tobytes()

    def hashed_prompts(self) -> Iterator[Prompt]:
        """Yield the prompts with only those parts of their answers that enter a fingerprint."""
        for record, ids in zip(self._table["record"], self._table["token_ids"], strict=True):
            yield _prompt(self._pool, _hashed_values(record.as_py()), ids.values.to_numpy())

    def __len__(self) -> int:
        return len(self._table)

    @overload
    def __getitem__(self, index: int) -> Prompt: ...

    @overload
    def __getitem__(self, index: slice) -> list[Prompt]: ...

    def __getitem__(self, index: int | slice) -> Prompt | list[Prompt]:
        positions = range(len(self))[index]
        if isinstance(positions, range):
            return [self[position] for position in positions]
        values = json.loads(self._table["record"][positions].as_py())
        token_ids = self._table["token_ids"][positions].values.to_numpy()
        return _prompt(self._pool, values, token_ids)

    def __iter__(self) -> Iterator[Prompt]:
        return (self[index] for index in range(len(self)))


class TableBuilder:
    """Collects examples, and converts them to Arrow batch by batch."""

    def __init__(self, pool: str, *, needs_answers: bool = True) -> None:
        self._pool = pool
        self._needs_answers = needs_answers
        self._batches: list[pa.RecordBatch] = []
        self._rows: list[tuple[str, Int32Array, int, int]] = []

    def add(self, example: TrainingExample, *, with_target: bool) -> None:
        """Store an example as a prompt to sample from or, `with_target`, as one to train on."""
        record = example.record
        spans = example.spans if with_target else ()
        values: dict[str, Any] = {
            "id": record.id,
            "messages": record.messages,
            "answer": record.answer,
            **encode_fields(record, example.options),
            "spans": [(span.start, span.end, span.weight) for span in spans],
        }
        if example.given_prompts and example.given_prompts != record.teacher_prompts:
            values["given_prompts"] = dict(example.given_prompts)
        if record.is_structured and not self._needs_answers:
            values["omits_answer"] = True
        ids = example.answered_ids if spans else example.prompt_ids
        assert ids is not None
        num_trained = sum(span.end - span.start for span in example.spans)
        self._rows.append((json.dumps(values), ids, len(ids), num_trained))
        if len(self._rows) == ROWS_PER_BATCH:
            self._flush()

    def finish(self) -> PromptTable:
        """Return the table of all examples."""
        self._flush()
        return PromptTable(self._pool, pa.Table.from_batches(self._batches, SCHEMA))

    def _flush(self) -> None:
        if self._rows:
            self._batches.append(
                pa.record_batch(list(map(list, zip(*self._rows, strict=True))), SCHEMA)
            )
            self._rows = []


def _hashed_values(record: str) -> dict[str, Any]:
    values: dict[str, Any] = json.loads(record)
    answer, fields = hashed_answer(
        values["answer"], values["answer_fields"], is_omitted="omits_answer" in values
    )
    if "given_prompts" in values:
        values["teacher_prompts"] = values["given_prompts"]
    return values | {"answer": answer, "answer_fields": fields}


def _prompt(pool: str, values: dict[str, Any], token_ids: Int32Array) -> Prompt:
    spans = [Span(*span) for span in values["spans"]]
    return Prompt(
        id=values["id"],
        pool=pool,
        messages=tuple(values["messages"]),
        token_ids=tuple(token_ids[: spans[0].start if spans else None].tolist()),
        answer=values["answer"],
        target=target_of(token_ids, spans) if spans else None,
        **decode_fields(values),
    )
