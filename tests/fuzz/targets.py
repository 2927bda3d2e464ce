"""The parsers that are fuzzed. Each function makes one input and returns the call to try."""

import gzip
import io
import zipfile
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from random import Random

import openpyxl
import pyarrow as pa
import pyarrow.parquet as pq

from megadistill.config import RunConfig, load
from megadistill.config.core_yaml import write_yaml
from megadistill.config.data import FileSource
from megadistill.config.rows import RowConfig
from megadistill.data.readers.files import count_rows, read_split
from megadistill.data.readers.limits import checked
from megadistill.data.readers.raw_rows import Row
from megadistill.data.rows.conversion import to_record
from megadistill.data.tokens import thoughts, tool_parsers
from tests.fuzz import samples
from tests.fuzz.mutations import mutate_bytes, mutate_text, mutate_tree
from tests.helpers.tiny import camopd_tree

Trial = partial[object]
_ROW_SETTINGS = (
    *[FileSource(path="rows.jsonl")] * 4,
    FileSource(path="rows.jsonl", prompt="question", answer="answer", options="options"),
    *(FileSource(path="rows.jsonl", answer_form=form) for form in ("json", "references", "calls")),
    *(RowConfig(format=name) for name in ("messages", "instruction", "choices", "medmcqa")),
)


def text_file(random: Random, folder: Path) -> Trial:
    name, text = random.choice([*samples.TEXT_FILES.items()])
    text = mutate_text(random, text, [*samples.TEXT_FILES.values()])
    content = text.encode(random.choice(("utf-8", "utf-8", "utf-8-sig", "utf-16")))
    if random.random() < 0.1:
        content = gzip.compress(content, mtime=0)
        name += ".gz"
    if content and random.random() < 0.1:
        content = mutate_bytes(random, content)
    return partial(_read_file, folder / name, content)


def workbook(random: Random, folder: Path) -> Trial:
    parts = dict(_workbook_parts())
    name = random.choice([*parts, *["xl/worksheets/sheet1.xml"] * 10])
    parts[name] = mutate_text(random, parts[name], [parts[name]])
    stream = io.BytesIO()
    with zipfile.ZipFile(stream, "w") as archive:
        for name, text in parts.items():
            archive.writestr(zipfile.ZipInfo(name), text, zipfile.ZIP_DEFLATED)
    content = stream.getvalue()
    if random.random() < 0.2:
        content = mutate_bytes(random, content)
    return partial(_read_file, folder / "book.xlsx", content)


def columnar_file(random: Random, folder: Path) -> Trial:
    name, content = random.choice([*_columnar_files().items()])
    # pyarrow aborts the process on some damaged Parquet footers, so the footer is left intact.
    footer_size = 8 + int.from_bytes(content[-8:-4], "little") if name.endswith(".parquet") else 0
    end = len(content) - footer_size
    return partial(_read_file, folder / name, mutate_bytes(random, content[:end]) + content[end:])


def row(random: Random, _folder: Path) -> Trial:
    content = mutate_tree(random, random.choice(samples.ROWS), samples.ROWS)
    flags = {name: random.random() < 0.2 for name in ("answered", "medical", "for_rewards")}
    raw = Row(source="rows.jsonl", stem="rows", number=1, content=checked(content))
    return partial(to_record, raw, random.choice(_ROW_SETTINGS), **flags)


def tool_calls(random: Random, _folder: Path) -> Trial:
    text = mutate_text(random, random.choice(samples.REPLIES), samples.REPLIES)
    schema = mutate_tree(random, samples.SCHEMA, [samples.SCHEMA])
    return partial(_parse_calls, text, {"function": {"name": "tide", "parameters": schema}})


def thought(random: Random, _folder: Path) -> Trial:
    text = mutate_text(random, random.choice(samples.REPLIES), samples.REPLIES)
    return partial(thoughts.leading_thought, text)


def overrides(random: Random, folder: Path) -> Trial:
    file = folder / "run.yaml"
    if not file.exists():
        file.write_text(write_yaml(camopd_tree()))
    override = mutate_text(random, random.choice(samples.OVERRIDES), samples.OVERRIDES)
    return partial(load, RunConfig, file, [override])


TARGETS: dict[str, Callable[[Random, Path], Trial]] = {
    target.__name__: target
    for target in (text_file, workbook, columnar_file, row, tool_calls, thought, overrides)
}


def _read_file(file: Path, content: bytes) -> None:
    file.write_bytes(content)
    list(read_split(str(file), "train"))
    count_rows(file)


def _parse_calls(text: str, tool: dict[str, object]) -> None:
    for call_format in (tool_parsers.QWEN3, tool_parsers.GRANITE, *tool_parsers.FORMATS):
        call_format.parse(text, [tool])
    tool_parsers.before_calls(text)


@cache
def _workbook_parts() -> dict[str, str]:
    book = openpyxl.Workbook()
    sheet = book.active
    for cells in (["Quiz"], ["question", "answer", "n"], ["Why?", 0.25, "=1+1"], ["How?", 4, True]):
        sheet.append(cells)
    sheet["B3"].number_format = "0%"
    sheet["B4"].number_format = "yyyy-mm-dd"
    sheet.merge_cells("A4:A5")
    sheet.row_dimensions[4].hidden = True
    sheet.column_dimensions["C"].hidden = True
    stream = io.BytesIO()
    book.save(stream)
    with zipfile.ZipFile(stream) as archive:
        parts = {name: archive.read(name).decode() for name in archive.namelist()}
    del parts["docProps/core.xml"]  # Its timestamps would make a seed's input vary.
    return parts


@cache
def _columnar_files() -> dict[str, bytes]:
    table = pa.Table.from_pylist([{"id": n, "messages": [samples.USER]} for n in range(3)])
    parquet = io.BytesIO()
    pq.write_table(table, parquet)
    arrow = io.BytesIO()
    with pa.ipc.new_stream(arrow, table.schema) as writer:
        writer.write(table)
    return {"rows.parquet": parquet.getvalue(), "rows.arrow": arrow.getvalue()}
