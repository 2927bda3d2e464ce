"""Sorts every test into one of four groups, and selects the groups of a tier."""

import os
import re
import subprocess
import sys
import threading
import zlib
from itertools import cycle, islice, product
from pathlib import Path

import pytest

TESTS = Path(__file__).parent
FULL_MARKERS = ("integration", "multi", "slow", "slurm", "vllm", "megatron", "emulated", "gpu")
"""A test with any of these markers is not a unit test."""
FULL_FOLDERS = ("e2e", "gpu", "models/megatron")
"""Folders that the fast tier does not even collect, because their imports are slow."""

TIERS = {
    "fast": ("unit",),
    "default": ("unit", "core"),
    "rest": ("other",),
    "full": ("unit", "core", "other"),
    "all": ("unit", "core", "other", "extended"),
}
_FLAGS = {
    "fast": "run only the unit tests",
    "rest": "run what --full adds to the default tier",
    "full": "run the tests of CI",
    "all": "also run further faults, families and other variations",
}

_ALL_VARIABLE = "_MEGADISTILL_ALL_TESTS"
"""Passes `--all` on to the ranks that a test starts."""
_SPAWN_EVENTS = {"subprocess.Popen", "os.fork", "os.posix_spawn", "os.system"}
_running_unit_test = False


def is_unit_test(item):
    in_full_folder = any(item.path.is_relative_to(TESTS / name) for name in FULL_FOLDERS)
    return not in_full_folder and not any(map(item.get_closest_marker, FULL_MARKERS))


def group_of(item):
    if item.get_closest_marker("extended"):
        return "extended"
    if is_unit_test(item):
        return "unit"
    return "core" if item.get_closest_marker("core") else "other"


def tier_of(config):
    """Return the tier to run. Tests that the command names are not limited to the default one."""
    flags = [flag for flag in _FLAGS if config.getoption(flag)]
    if len(flags) > 1:
        raise pytest.UsageError(f"Choose either --{flags[0]} or --{flags[1]}.")
    if flags:
        return flags[0]
    has_paths = config.args_source is pytest.Config.ArgsSource.ARGS
    return "full" if has_paths or config.option.keyword or config.option.markexpr else "default"


def is_in_part(file, part):
    """Assign a file to one of the parts of `--part I/N`, whatever other files there are."""
    match = re.fullmatch(r"(\d+)/(\d+)", part)
    if not (match and 1 <= int(match[1]) <= int(match[2])):
        raise pytest.UsageError(f"--part: found {part!r}, expected I/N with I from 1 to N.")
    return zlib.crc32(file.encode()) % int(match[2]) == int(match[1]) - 1


def in_tiers(cases, *, extended):
    """Leave some of a test's parameters to `--all`."""
    marks = dict.fromkeys(extended, pytest.mark.extended)
    assert marks.keys() <= set(cases), marks.keys() - set(cases)
    return [
        pytest.param(*(case if isinstance(case, tuple) else [case]), marks=marks.get(case, ()))
        for case in cases
    ]


def covering_pairs(first, second):
    """Pair all values of two parameters. CI runs just enough of the pairs to use every value."""
    pairs = list(product(first, second))
    in_ci = islice(zip(cycle(first), cycle(second)), max(len(first), len(second)))
    return in_tiers(pairs, extended=set(pairs) - set(in_ci))


def runs_all():
    """Return whether `--all` was given. A conftest.py is imported too early to ask."""
    return bool(os.environ.get(_ALL_VARIABLE))


def pytest_addoption(parser):
    for flag, text in _FLAGS.items():
        parser.addoption(f"--{flag}", action="store_true", help=text)
    parser.addoption("--part", default="1/1", metavar="I/N", help="run one of N sets of the files")


def pytest_configure(config):
    os.environ[_ALL_VARIABLE] = "1" if tier_of(config) == "all" else ""
    is_in_part("", config.option.part)  # Reject a wrong value before any worker starts.
    sys.addaudithook(_reject_processes)


def pytest_ignore_collect(collection_path, config):
    if config.getoption("fast") and collection_path in [TESTS / name for name in FULL_FOLDERS]:
        return True
    return None


def pytest_collection_modifyitems(config, items):
    groups = TIERS[tier_of(config)]

    def is_selected(item):
        file = item.nodeid.partition("::")[0]
        return group_of(item) in groups and is_in_part(file, config.option.part)

    config.hook.pytest_deselected(items=[item for item in items if not is_selected(item)])
    items[:] = filter(is_selected, items)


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
