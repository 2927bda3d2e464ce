"""Activations that exceed their limit go to a scratch file."""

import os
import shutil
import tempfile
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
import torch

from megadistill.models.architectures.families import read_spec
from megadistill.recipes.fit import embeddings, estimate, experts, scratch, store
from megadistill.recipes.fit.chunks import make_chunks
from megadistill.recipes.fit.scratch import LIMIT_VARIABLE
from megadistill.recipes.fit.store import Store, load
from megadistill.trainer.planning.estimate import GIB
from tests.models.convert.conftest import assert_same, read_all
from tests.recipes.fit.models import fine_tuned, fit, small_model, two_teachers

CPU = torch.device("cpu")


def mount(monkeypatch, *mounts):
    partitions = [SimpleNamespace(mountpoint=str(path), fstype=kind) for path, kind in mounts]
    monkeypatch.setattr(psutil, "disk_partitions", lambda all: partitions)


@pytest.fixture
def directory(tmp_path, monkeypatch):
    """Make a temporary directory that counts as a disk, wherever the tests run."""
    (tmp_path / "scratch").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "scratch"))
    monkeypatch.setattr(store, "PAGE_BYTES", 1000)
    mount(monkeypatch, ("/", "ext4"))
    return tmp_path / "scratch"


def open_files(directory):
    """Return the status of the files in `directory` that this process has open."""
    links = [link for link in Path("/proc/self/fd").iterdir() if link.exists()]
    return [link.stat() for link in links if link.readlink().is_relative_to(directory)]


def teachers_of(name, directory):
    base = small_model(name, directory)
    return two_teachers(fine_tuned(base, directory / "specialist"), base, count=10)


def test_tensors_come_back_unchanged_from_reused_pages_of_a_file_without_a_name(directory):
    values = {
        "views": (torch.randn(30, 70).bfloat16().T, torch.arange(9).expand(40, 9), None),
        "others": (torch.rand(999) > 0.5, torch.tensor(1.5), torch.empty(0, 3)),
    }
    kept = Store(0, directory)
    first = kept.keep(values)
    sizes = set()
    for _ in range(3):
        torch.testing.assert_close(load(kept.keep(values), CPU), values, rtol=0, atol=0)
        (status,) = open_files(directory)
        sizes.add(-(-status.st_size // store.PAGE_BYTES))
    assert sizes == {2 * (5 + 3 + 1 + 1)}
    assert status.st_nlink == 0  # Not even SIGKILL can leave it behind.
    del first
    assert open_files(directory) == list(directory.iterdir()) == []


@pytest.mark.parametrize("name", ["qwen3_untied", "qwen2_moe", "gemma4_shared"])
def test_a_fit_that_spills_has_the_same_bits_and_the_modeled_size(
    name, tmp_path, directory, monkeypatch
):
    monkeypatch.setitem(estimate.CHUNK_TOKENS, "cpu", 100)
    monkeypatch.setattr(experts, "EXPERT_TOKENS", 50)
    monkeypatch.setattr(estimate, "ARGUMENT_BYTES", 256)  # The rows are short and the heads small.
    teachers = teachers_of(name, tmp_path)
    fit(teachers, tmp_path / "memory/fit")
    spec = read_spec(teachers[0].path)
    chunks = [chunk for one in teachers for chunk in make_chunks(one.rows, spec, 100)]
    tokens = sum(chunk.token_ids_BT.numel() for chunk in chunks)
    limit = estimate.activation_bytes(spec, tokens, gpu=False) / 4
    monkeypatch.setenv(LIMIT_VARIABLE, str(limit / GIB))
    monkeypatch.setattr(embeddings, "SOLVED_TOKENS", 5)
    sizes = []
    keep = Store.keep

    def measured(self, value):
        kept = keep(self, value)
        sizes.append((self._memory_bytes, self._num_pages * store.PAGE_BYTES))
        return kept

    monkeypatch.setattr(Store, "keep", measured)
    fit(teachers, tmp_path / "disk/fit")
    assert_same(read_all(tmp_path / "disk/fit"), read_all(tmp_path / "memory/fit"))
    in_memory, on_disk = map(max, zip(*sizes, strict=True))
    assert 0.9 * limit < in_memory <= limit
    assert 0.7 < on_disk / estimate.scratch_bytes(spec, tokens, 0, limit) < 1.1
    assert open_files(directory) == []


def test_a_scratch_disk_that_is_too_small_or_fills_up_gets_a_message(
    tmp_path, directory, monkeypatch
):
    teachers = teachers_of("qwen2_tied", tmp_path)
    monkeypatch.setenv(LIMIT_VARIABLE, "0")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=1000))
        with pytest.raises(ValueError, match=f"{directory}: has 0.0 GiB free.*TMPDIR"):
            fit(teachers, tmp_path / "fit")
    with Path("/dev/full").open("wb", buffering=0) as full:
        write = os.pwrite
        monkeypatch.setattr(os, "pwrite", lambda _, *rest: write(full.fileno(), *rest))
        with pytest.raises(ValueError, match=f"{directory}: .*No space left.*{LIMIT_VARIABLE}"):
            fit(teachers, tmp_path / "fit")
    assert open_files(directory) == []


def test_a_tmpfs_is_not_used_as_scratch_space(tmp_path, directory, monkeypatch, caplog):
    monkeypatch.setattr(scratch, "FALLBACK", tmp_path)
    mount(monkeypatch, ("/", "ext4"), (directory, "xfs"), (directory, "tmpfs"))
    assert scratch.scratch_directory() == tmp_path
    mount(monkeypatch, ("/", "tmpfs"), (directory, "xfs"))
    assert scratch.scratch_directory() == directory
    mount(monkeypatch, ("/", "tmpfs"))
    monkeypatch.setenv(LIMIT_VARIABLE, "0")
    scratch.check_scratch(2 * GIB)
    assert f"{directory} is in memory" in caplog.text
    kept = Store.of_rank().keep(torch.ones(3))
    assert kept.read().sum() == 3
    assert open_files(directory) == []


def test_the_limit_is_half_of_what_the_job_may_use_unless_it_is_set(tmp_path, monkeypatch):
    (tmp_path / "job/step").mkdir(parents=True)
    (tmp_path / "job/memory.max").write_text(f"{8 << 20}\n")
    (tmp_path / "job/step/memory.max").write_text("max\n")
    (tmp_path / "own").write_text("0::/job/step\n")
    monkeypatch.setattr(scratch, "CGROUPS", tmp_path)
    monkeypatch.setattr(scratch, "OWN_GROUPS", tmp_path / "own")
    for granted, expected in (("0", 4 << 20), ("6", 3 << 20)):
        monkeypatch.setenv("SLURM_MEM_PER_NODE", granted)
        assert scratch.activation_limit(scratch.usable_memory(), {}) == expected
    assert scratch.activation_limit(0, {LIMIT_VARIABLE: "1.5"}) == 1.5 * GIB
    for text in ("16G", "-1", "nan"):
        with pytest.raises(ValueError, match=f"{LIMIT_VARIABLE}: found '{text}'"):
            scratch.activation_limit(0, {LIMIT_VARIABLE: text})
