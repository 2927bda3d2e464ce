"""`python -m tools.accept` with jobs that need no GPU. `gpu/test_accept.py` runs the real ones."""

import json
import os
import signal
from dataclasses import replace
from pkgutil import resolve_name

import pytest

from megadistill.commands.verify.stages import read_findings
from tools.accept import __main__ as accept
from tools.accept.jobs import FEATURES, JOBS
from tools.accept.logs import crashes
from tools.accept.report import Report

SCRIPTED_JOBS = """
import subprocess, sys, time
from megadistill.commands.verify.findings import figure

def passes(context):
    print("all is well")
    yield figure("answer", 42)

def crashes(context):
    with (context.folder / "trainer-0.0.log").open("w") as log:
        subprocess.run([sys.executable, "-S", "-c", "{}['weight']"], stderr=log, check=True)
    yield

def hangs(context):
    yield figure("started", 1)
    time.sleep(600)
"""
ENGINE_LOG = """\
INFO loading
ERROR 10:00 [core.py:9] Traceback (most recent call last):
ERROR 10:00 [core.py:9]   File "kernel.py", line 1, in launch
ERROR 10:00 [core.py:9] ImportError: libcuda.so
ERROR 10:00 [core.py:9]
ERROR 10:00 [core.py:9] The above exception was the direct cause of the following exception:
ERROR 10:00 [core.py:9]
ERROR 10:00 [core.py:9] Traceback (most recent call last):
ERROR 10:00 [core.py:9]   File "core.py", line 2, in start
ERROR 10:00 [core.py:9] RuntimeError: The engine did not start.
"""


def names(*arguments):
    return [job.name for job in accept.chosen_jobs(accept.make_parser().parse_args(arguments))]


def test_the_options_select_jobs():
    assert names()[:3] == ["quickstart", "loop", "engines"]
    assert set(names("--features")) - set(names()) == FEATURES.keys()
    assert names("--only", "raft,head,moe", "--skip", "head") == ["raft", "moe"]
    with pytest.raises(ValueError, match="--skip: found 'rafd'"):
        names("--skip", "rafd")


@pytest.mark.megatron
def test_every_job_names_a_function():
    assert all(callable(resolve_name(job.function)) for job in JOBS.values())


def test_a_chained_exception_is_shown_with_its_cause_and_without_the_prefix_of_its_lines():
    (crash,) = crashes({"job/logs/engine-0.0.log": ENGINE_LOG})
    assert (crash.log, crash.error) == (
        "logs/engine-0.0.log",
        "RuntimeError: The engine did not start.",
    )
    assert "ImportError: libcuda.so" in crash.traceback
    assert "core.py:9" not in crash.traceback


@pytest.mark.integration
def test_a_crash_and_a_hang_stop_no_other_job_and_show_where_they_happened(tmp_path, monkeypatch):
    (tmp_path / "scripted_jobs.py").write_text(SCRIPTED_JOBS)
    monkeypatch.setattr(os, "environ", dict(os.environ))
    os.environ["PYTHONPATH"] = os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")])
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr("megadistill.commands.verify.scheduling.REPORT_S", 0.1)
    handlers = {}
    monkeypatch.setattr(signal, "signal", handlers.__setitem__)
    monkeypatch.setattr(signal, "setitimer", lambda *_: None)
    jobs = [
        replace(JOBS["raft"], name=name, function=f"scripted_jobs:{name}")
        for name in ("crashes", "passes", "hangs")
    ]
    update = Report.update

    def interrupt_the_hang(report, progress):
        update(report, progress)
        if any(map(read_findings, tmp_path.glob("accept-*/hangs.*"))):
            handlers[signal.SIGTERM]()

    monkeypatch.setattr(Report, "update", interrupt_the_hang)
    options = accept.make_parser().parse_args(["--cores", "1", "--out", str(tmp_path / "out")])
    assert not accept.accept([*jobs, replace(jobs[1], name="late")], options)
    summary = json.loads((tmp_path / "out/summary.json").read_text())["jobs"]
    assert [job["status"] for job in summary.values()] == [
        "failed",
        "passed",
        "failed",
        "not started",
    ]
    assert summary["crashes"]["crashes"][0]["error"] == "KeyError: 'weight'"
    assert "in hangs" in (tmp_path / "out/summary.txt").read_text()
    assert "all is well" in (tmp_path / "out/passes.log").read_text()
