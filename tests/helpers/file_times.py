"""Records the time of each test, and lists the files in the summary, the most expensive first."""

import csv
import os
import threading
import time
import uuid
from collections import Counter, defaultdict
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from tests.forking.proxy import WORKER

MIN_SECONDS = 10
"""Faster files are listed only with `--verbose`."""
SAMPLE_SECONDS = 1.0
_PREFIX = "tests-"


class ProcessSampler(threading.Thread):
    """Adds up the CPU time of each worker's processes. It misses the last moments of each one."""

    def __init__(self):
        super().__init__(daemon=True)
        self._known = {}
        self._lock = threading.Lock()
        self._unreported_s = Counter()

    def run(self):
        while True:
            time.sleep(SAMPLE_SECONDS)
            self.sample()

    def sample(self):
        pids = psutil.pids()
        self._known = {pid: self._known[pid] for pid in pids if pid in self._known}
        for pid in pids:
            with suppress(psutil.Error, OSError):
                process, owner, before_s = self._known.get(pid) or self._identify(pid)
                used_s = sum(process.cpu_times()[:2]) if owner else 0.0
                self._known[pid] = process, owner, used_s
                if used_s > before_s:
                    with self._lock:
                        self._unreported_s[owner] += used_s - before_s

    def _identify(self, pid):
        process = psutil.Process(pid)
        _, inherited, _ = self._known.get(process.ppid(), (None, None, None))
        if process.name().startswith(_PREFIX):  # The parent of a fork.
            inherited = process.name()
        with suppress(psutil.Error):  # The kernel's threads have no environment.
            inherited = inherited or process.environ().get(WORKER)
        return process, inherited, 0.0

    def take(self, owner):
        """Return the CPU seconds of a worker's processes since the last call."""
        with self._lock:
            return self._unreported_s.pop(owner, 0.0)


_sampler = ProcessSampler()
_tests = defaultdict(Counter)
_worker = _PREFIX + uuid.uuid4().hex[:8]
_counted_s = 0.0


def _own_cpu_s():
    """Return the CPU time of this process since the last call."""
    global _counted_s
    before_s, _counted_s = _counted_s, time.process_time()
    return _counted_s - before_s


def pytest_addoption(parser):
    parser.addoption("--times", type=Path, metavar="CSV", help="write the time of every test")


def pytest_sessionstart(session):
    # Only xdist's controller samples, because tests must not share a process with the thread.
    if session.config.pluginmanager.has_plugin("dsession"):
        _sampler.start()


def pytest_collection_finish():
    os.environ[WORKER] = _worker
    _own_cpu_s()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    report = yield
    report.usage = [_worker, _own_cpu_s()]  # xdist sends a report's attributes to the controller.
    return report


def pytest_runtest_logreport(report):
    worker, own_s = getattr(report, "usage", ("", 0.0))  # A crashed worker reports none.
    _tests[report.nodeid].update(wall=report.duration, cpu=own_s + _sampler.take(worker))


def pytest_terminal_summary(terminalreporter, config):
    if not _sampler.is_alive():
        return
    if path := config.getoption("times"):
        with path.open("w", newline="") as stream:
            rows = [(test, f"{s['wall']:.2f}", f"{s['cpu']:.2f}") for test, s in _tests.items()]
            csv.writer(stream).writerows([("test", "wall_s", "cpu_s"), *sorted(rows)])
    files = defaultdict(Counter)
    for test, seconds in _tests.items():
        files[test.partition("::")[0]].update(seconds)
        files["all files"].update(seconds)
    least_s = 0 if config.get_verbosity() > 0 else MIN_SECONDS
    terminalreporter.section("seconds per file: wall, and CPU with all processes")
    for file, seconds in sorted(files.items(), key=lambda entry: -entry[1]["cpu"]):
        if max(seconds.values()) >= least_s:
            terminalreporter.write_line(f"{seconds['wall']:6.0f} {seconds['cpu']:6.0f}  {file}")
