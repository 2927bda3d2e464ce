"""Marks of files: of the content, not of the place or the time."""

import os
import shutil
from pathlib import Path

import pytest

from megadistill.support import hashing
from megadistill.support.hashing import fingerprint


@pytest.mark.parametrize("whole_bytes", [hashing.WHOLE_BYTES, 0], ids=["small", "large"])
def test_a_fingerprint_follows_the_content(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, whole_bytes: int
) -> None:
    monkeypatch.setattr(hashing, "WHOLE_BYTES", whole_bytes)
    here, there = tmp_path / "here", tmp_path / "there"
    here.mkdir()
    (here / "weights").write_bytes(b"a" * 100_000)
    shutil.copytree(here, there)
    os.utime(there / "weights", (0, 0))  # another disk, another day
    assert fingerprint(here) == fingerprint(there)
    assert fingerprint(here / "weights") == fingerprint(there / "weights")
    (there / "weights").write_bytes(b"a" * 99_999 + b"b")
    assert fingerprint(here) != fingerprint(there)
    assert fingerprint(here / "weights") != fingerprint(there / "weights")
    (here / "weights").rename(here / "others")
    assert fingerprint(here) != fingerprint(there)


def test_a_model_that_is_downloaded_again_is_the_same(tmp_path: Path) -> None:
    (tmp_path / "model.safetensors").write_bytes(b"x")
    before = fingerprint(tmp_path)
    (tmp_path / ".cache/huggingface").mkdir(parents=True)
    (tmp_path / ".cache/huggingface/model.safetensors.metadata").write_text("1765.3")
    assert fingerprint(tmp_path) == before
    (tmp_path / "more").mkdir()
    (tmp_path / "more/file").touch()
    assert fingerprint(tmp_path) != before
