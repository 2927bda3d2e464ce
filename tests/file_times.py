"""Records the time of each test file, and lists the files in the summary, the slowest first."""

import os
from collections import Counter

import pytest

MIN_SECONDS = 10
"""Faster files are listed only with `--verbose`."""

_wall_s = Counter()
_cpu_s = Counter()
_counted_s = 0.0


def _new_cpu_s():
    """Return the CPU time since the last call, of this process and its finished children."""
    global _counted_s
    before_s = _counted_s
    _counted_s = sum(os.times()[:4])
    return _counted_s - before_s


def pytest_collection_finish():
    _new_cpu_s()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    report = yield
    report.cpu_s = _new_cpu_s()  # xdist sends a report's attributes to the controller.
    return report


def pytest_runtest_logreport(report):
    _wall_s[report.fspath] += report.duration
    _cpu_s[report.fspath] += getattr(report, "cpu_s", 0.0)  # A crashed worker reports none.


def pytest_terminal_summary(terminalreporter, config):
    least_s = 0 if config.get_verbosity() > 0 else MIN_SECONDS
    files = [file for file, seconds in _wall_s.most_common() if seconds >= least_s]
    if len(files) > 1:
        terminalreporter.section("seconds per file: wall, and CPU without forks, daemons and jobs")
        for file in files:
            terminalreporter.write_line(f"{_wall_s[file]:6.0f} {_cpu_s[file]:6.0f}  {file}")
