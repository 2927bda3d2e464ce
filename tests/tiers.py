"""The test tiers: `--fast` selects the unit tests, and `--all` adds the extended ones."""

import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest

TESTS = Path(__file__).parent
FULL_MARKERS = ("integration", "multi", "slow", "slurm", "vllm", "megatron", "emulated", "gpu")
"""A test with any of these markers runs only in the full suite."""
FULL_FOLDERS = ("e2e", "gpu", "megatron")
"""Folders that the fast tier does not even collect, because their imports are slow."""

_ALL_VARIABLE = "_MEGADISTILL_ALL_TESTS"
"""Passes `--all` on to the ranks that a test starts."""
_SPAWN_EVENTS = {"subprocess.Popen", "os.fork", "os.posix_spawn", "os.system"}
_running_unit_test = False


def is_unit_test(item):
    in_full_folder = any(item.path.is_relative_to(TESTS / name) for name in FULL_FOLDERS)
    return not in_full_folder and not any(map(item.get_closest_marker, FULL_MARKERS))


def runs_all():
    """Return whether `--all` was given. A conftest.py is imported too early to ask."""
    return bool(os.environ.get(_ALL_VARIABLE))


def pytest_addoption(parser):
    parser.addoption("--fast", action="store_true", help="run only the unit tests")
    parser.addoption("--all", action="store_true", help="add every fault, family and layout")


def pytest_configure(config):
    os.environ[_ALL_VARIABLE] = "1" if config.getoption("all") else ""
    sys.addaudithook(_reject_processes)


def pytest_ignore_collect(collection_path, config):
    if config.getoption("fast") and collection_path in [TESTS / name for name in FULL_FOLDERS]:
        return True
    return None


def pytest_collection_modifyitems(config, items):
    if config.getoption("fast"):
        config.hook.pytest_deselected(items=[item for item in items if not is_unit_test(item)])
        items[:] = filter(is_unit_test, items)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item):
    global _running_unit_test
    _running_unit_test = is_unit_test(item)
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown():
    # Teardown also ends the shared fixtures of other tests, such as a Slurm cluster.
    global _running_unit_test
    _running_unit_test = False
    return (yield)


def _reject_processes(event, arguments):
    """Fail a unit test that starts a process. This also runs in the full suite, so CI enforces it."""
    if not _running_unit_test or event not in _SPAWN_EVENTS:
        return
    if threading.current_thread() is not threading.main_thread():
        return
    frame = sys._getframe(1)
    while frame.f_code.co_filename == subprocess.__file__:
        frame = frame.f_back
    # Libraries run small probes on first use, such as matplotlib's `fc-list`.
    if frame.f_globals.get("__name__", "").startswith(
        ("megadistill", "tests", "test_", "submitit")
    ):
        pytest.fail(f"This test starts a process, so mark it `integration`: {arguments[:2]}")
