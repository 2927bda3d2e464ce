"""A Parquet file with a damaged footer gives an error that names it."""

import io
import subprocess
import sys
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from megadistill.data.readers.files import read_rows

ROOT = Path(__file__).parents[2]
ROWS = [{"question": "Why?", "turns": [{"role": "user"}]}, {"question": None, "turns": []}]


def parquet_bytes(rows):
    stream = io.BytesIO()
    pq.write_table(pa.Table.from_pylist(rows), stream, store_schema=False, row_group_size=1)
    return stream.getvalue()


def read_every_damaged_copy(file):
    """Flip bits in each byte of a footer. The file must keep all of its rows, or be refused."""
    data = parquet_bytes(ROWS)
    footer_bytes = int.from_bytes(data[-8:-4], "little")
    for index in range(len(data) - 8 - footer_bytes, len(data)):
        for mask in (0x02, 0x8E if index % 2 else 0x0E):
            file.write_bytes(data[:index] + bytes([data[index] ^ mask]) + data[index + 1 :])
            try:
                result = len(list(read_rows(file)))
            except ValueError as error:
                result = str(error).partition(":")[0]
            assert result in (len(ROWS), str(file)), (index, mask, result)


@pytest.mark.integration
def test_no_damaged_byte_of_a_footer_aborts_the_process_or_loses_a_row(tmp_path):
    program = (
        f"import pathlib, sys, {__name__} as module;"
        "module.read_every_damaged_copy(pathlib.Path(sys.argv[1]))"
    )
    command = [sys.executable, "-c", program, str(tmp_path / "rows.parquet")]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr


def test_empty_row_groups_are_no_damage(tmp_path):
    table = pa.Table.from_pylist(ROWS)
    with pq.ParquetWriter(tmp_path / "rows.parquet", table.schema) as writer:
        for part in (table.slice(0, 0), table, table.slice(0, 0)):
            writer.write_table(part)
    assert len(list(read_rows(tmp_path / "rows.parquet"))) == len(ROWS)
