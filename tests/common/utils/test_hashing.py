"""Marks of files: of the content, not of the place or the time."""

import hashlib
import os
import shutil
from pathlib import Path

import pytest

from megadistill.common.utils import hashing
from megadistill.common.utils.hashing import fingerprint
from megadistill.data.readers.paths import COMPRESSED, SUFFIXES


@pytest.mark.parametrize("whole_bytes", [hashing.WHOLE_BYTES, 0], ids=["small", "large"])
def test_a_fingerprint_depends_only_on_content(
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


def test_downloading_a_model_again_keeps_its_fingerprint(tmp_path: Path) -> None:
    (tmp_path / "model.safetensors").write_bytes(b"x")
    before = fingerprint(tmp_path)
    (tmp_path / ".cache/huggingface").mkdir(parents=True)
    (tmp_path / ".cache/huggingface/model.safetensors.metadata").write_text("1765.3")
    assert fingerprint(tmp_path) == before
    (tmp_path / "more").mkdir()
    (tmp_path / "more/file").touch()
    assert fingerprint(tmp_path) != before


@pytest.mark.parametrize("suffix", [*SUFFIXES, *(f".jsonl{one}" for one in COMPRESSED), ".CSV"])
def test_one_changed_byte_of_a_large_data_file_is_noticed(tmp_path, monkeypatch, suffix):
    monkeypatch.setattr(hashing, "WHOLE_BYTES", 0)
    monkeypatch.setattr(hashing, "BLOCK_BYTES", 4)
    data, weights = tmp_path / f"rows{suffix}", tmp_path / "model.safetensors"
    results = []
    for content in (b"A" * 6400, b"A" * 50 + b"B" + b"A" * 6349):  # The B is between two blocks.
        data.write_bytes(content)
        weights.write_bytes(content)
        assert fingerprint(data) == hashlib.sha256(content).hexdigest()[:16]
        with hashing.sampled_fingerprints():
            assert fingerprint(data) == fingerprint(weights)
        results.append((fingerprint(weights), fingerprint(tmp_path)))
    (old_weights, old_directory), (new_weights, new_directory) = results
    assert old_weights == new_weights
    assert old_directory != new_directory


@pytest.mark.parametrize("config", ["config.json", "adapter_config.json"])
def test_a_model_with_a_large_log_keeps_the_hash_that_runs_stored(tmp_path, monkeypatch, config):
    monkeypatch.setattr(hashing, "WHOLE_BYTES", 10)
    (tmp_path / config).write_text("{}")
    (tmp_path / "generated_predictions.jsonl").write_text("{}\n" * 100)
    with hashing.sampled_fingerprints():
        stored = fingerprint(tmp_path)
    assert fingerprint(tmp_path) == stored
