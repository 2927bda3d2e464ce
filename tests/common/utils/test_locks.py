"""The one lock implementation, against the plain `flock` calls that release 0.2 makes.

An `flock` belongs to an open file description, so a second `open` in this process competes for it
exactly as another process would.
"""

import errno
import fcntl
import os
import threading

import pytest

from megadistill.common.utils.atomic import atomic_directory, remove_incomplete
from megadistill.common.utils.locks import held_lock, is_locked


def fail_flock(monkeypatch, code):
    def flock(handle, operation):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(fcntl, "flock", flock)


def test_a_held_lock_excludes_a_plain_flock_until_the_block_ends(tmp_path):
    file = tmp_path / "lock"
    with file.open("w") as other:
        with held_lock(file), pytest.raises(BlockingIOError):
            fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
        fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
        assert is_locked(file)
    assert not is_locked(file)


@pytest.mark.parametrize("best_effort", [False, True])
def test_a_plain_flock_is_waited_for(tmp_path, best_effort):
    file = tmp_path / "model.lock"
    with file.open("w") as other:
        fcntl.flock(other, fcntl.LOCK_EX)
        with pytest.raises(ValueError, match=r"model\.lock"):
            held_lock(file, 0.0, best_effort=best_effort).__enter__()
        with pytest.raises(ValueError, match="job 7"):
            held_lock(file, 0.0, lambda: "job 7", best_effort=best_effort).__enter__()
        threading.Timer(0.05, other.close).start()
        with held_lock(file, best_effort=best_effort):
            assert other.closed


def test_a_temporary_directory_under_a_plain_flock_is_not_removed(tmp_path):
    temporary = tmp_path / ".model.0123abcd.tmp"
    temporary.mkdir()
    handle = os.open(temporary, os.O_RDONLY)
    fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    remove_incomplete(tmp_path)
    assert temporary.exists()
    os.close(handle)
    remove_incomplete(tmp_path)
    assert not temporary.exists()


@pytest.mark.parametrize("code", [errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP, 524])
def test_a_file_system_without_locks_never_blocks(tmp_path, monkeypatch, code):
    fail_flock(monkeypatch, code)
    with held_lock(tmp_path / "lock", 0.0):
        assert not is_locked(tmp_path / "lock")


def test_another_error_is_raised_unless_the_lock_is_best_effort(tmp_path, monkeypatch):
    fail_flock(monkeypatch, errno.EIO)
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        held_lock(tmp_path / "lock").__enter__()
    with held_lock(tmp_path / "lock", best_effort=True):
        assert (tmp_path / "lock").exists()


@pytest.mark.parametrize("code", [errno.EBADF, errno.ENOLCK])
def test_directories_are_written_and_cleaned_up_without_locks(tmp_path, monkeypatch, code):
    fail_flock(monkeypatch, code)
    (tmp_path / ".model.0123abcd.tmp").mkdir()
    remove_incomplete(tmp_path)
    with atomic_directory(tmp_path / "model") as temporary:
        (temporary / "weights").touch()
    assert [path.name for path in tmp_path.iterdir()] == ["model"]
