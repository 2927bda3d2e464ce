import errno
import fcntl
import mmap
import os
import resource
import zlib
from pathlib import Path

import numpy as np
import pytest

from megadistill.models.megatron.checkpoint import direct_file
from megadistill.models.megatron.checkpoint.direct_file import DirectFile

BLOCK = 2 * mmap.PAGESIZE


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(direct_file, "BLOCK_BYTES", BLOCK)


def check_written(file: Path, sizes: list[int]) -> None:
    random, content = np.random.default_rng(0), b""
    with DirectFile(file) as stream:
        for size in sizes:
            content += (part := random.bytes(size))
            assert stream.write(part) == size
            assert stream.tell() == len(content)
    assert int(stream.crc32, 16) == zlib.crc32(content)
    assert file.read_bytes() == content


@pytest.mark.parametrize(
    "sizes", [[], [0, 1], [BLOCK], [BLOCK - 1, 1, 512], [5, 3 * BLOCK, 0, BLOCK + 7]], ids=str
)
def test_file_contents_and_checksum_match_the_written_data(
    tmp_path: Path, sizes: list[int]
) -> None:
    (tmp_path / "file").write_bytes(bytes(9 * BLOCK))
    check_written(tmp_path / "file", sizes)


def test_unsupported_direct_io_falls_back_to_buffered_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))

    monkeypatch.setattr(fcntl, "fcntl", refuse)
    check_written(tmp_path / "file", [2 * BLOCK + 3])


def test_a_disk_that_fills_within_a_block_is_an_error(tmp_path: Path) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (BLOCK + mmap.PAGESIZE, hard))
    try:
        with DirectFile(tmp_path / "file") as stream, pytest.raises(OSError, match="too large"):
            stream.write(bytes(2 * BLOCK))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
