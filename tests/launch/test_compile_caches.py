"""The default directories of compiled kernels."""

import os
import socket
import stat
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest

from megadistill.launch.runtime.compile_caches import NODE_CACHES, compile_caches
from megadistill.launch.runtime.processes import Processes


@pytest.fixture(autouse=True)
def temporary_directory(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))


def root_of(variables):
    (root,) = {Path(variables[name]).parent for name in NODE_CACHES}
    return root


@pytest.mark.integration
def test_a_child_process_compiles_in_a_private_directory_unless_the_user_has_chosen(tmp_path):
    processes = Processes()
    code = "import os; print(os.environ['TRITON_CACHE_DIR'], os.environ['VLLM_CACHE_ROOT'])"
    log = tmp_path / "log"
    processes.start("role", [sys.executable, "-c", code], {"VLLM_CACHE_ROOT": "/mine"}, log)
    assert processes.next_exit(60).code == 0
    processes.close()
    triton, vllm = map(Path, log.read_text().split())
    assert (triton.parents[1], vllm) == (tmp_path, Path("/mine"))
    assert stat.S_IMODE(triton.parent.stat().st_mode) == 0o700


def test_nodes_share_no_cache_even_if_a_job_inherits_the_defaults(monkeypatch):
    first = compile_caches({})
    assert compile_caches({}) == first
    monkeypatch.setattr(socket, "gethostname", lambda: "another-node")
    assert root_of(compile_caches(first)) != root_of(first)


def test_kernels_avoid_a_temporary_directory_that_is_mounted_noexec(tmp_path, monkeypatch):
    monkeypatch.setenv("MEGADISTILL_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_flag=os.ST_NOEXEC))
    assert root_of(compile_caches({})).parent == tmp_path / "cache"


@pytest.mark.parametrize("fault", ["writable", "link", "owner"])
def test_a_directory_that_someone_else_could_have_filled_is_not_used(fault, tmp_path, monkeypatch):
    if fault == "owner":
        monkeypatch.setattr(os, "getuid", lambda: 54321)  # What we create is then not ours.
        usual = tmp_path / f"megadistill-kernels-54321-{socket.gethostname()}"
        usual.mkdir(mode=0o700)
    else:
        usual = root_of(compile_caches({}))
    if fault == "writable":
        usual.chmod(0o777)
    if fault == "link":
        usual.symlink_to(usual.rename(tmp_path / "elsewhere"))
    root = root_of(compile_caches({}))
    assert root != usual
    assert stat.S_IMODE(root.lstat().st_mode) == 0o700
