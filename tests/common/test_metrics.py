"""The metric file: every line whole, resumed runs without doubles, and Weights & Biases beside it."""

import json
import math
import os
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from megadistill.common.metrics import (
    MetricFollower,
    MetricWriter,
    read_metrics,
    recent_metrics,
    wandb_id,
)
from megadistill.common.utils.background import BackgroundCalls
from megadistill.config.schema import LogConfig
from tests.tiers import in_tiers

OFF = LogConfig(wandb="off")


def write_steps(file: Path, steps: range, steps_taken: int = 0) -> None:
    writer = MetricWriter(file, OFF, "tiny", steps_taken)
    for step in steps:
        writer.write(step, {"loss": step / 4})
    writer.close()


def steps_in(file: Path) -> list[int]:
    return [row["step"] for row in read_metrics(file)]


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """Where a run's metrics go."""
    return tmp_path / "metrics.jsonl"


def test_metrics_are_one_json_line_per_step(file: Path) -> None:
    write_steps(file, range(3))
    lines = file.read_text().splitlines()
    assert [json.loads(line) for line in lines] == [
        {"step": 0, "loss": 0.0},
        {"step": 1, "loss": 0.25},
        {"step": 2, "loss": 0.5},
    ]


def test_a_line_is_on_disk_when_write_returns(file: Path) -> None:
    writer = MetricWriter(file, OFF, "tiny", 0)
    writer.write(0, {"loss": 1.0, "branch": "start"})
    assert read_metrics(file) == [{"step": 0, "loss": 1.0, "branch": "start"}]


def test_a_missing_metrics_file_reads_as_empty(file: Path) -> None:
    assert read_metrics(file) == []


def test_a_run_that_ends_before_it_has_measured_anything_leaves_no_file(file: Path) -> None:
    """By it others know whether settings may still change, and whether there is anything to report."""
    write_steps(file, range(0))
    assert not file.exists()


@pytest.mark.parametrize("torn", ['{"step": 3, "lo', '{"step": 3', "{", '"step"', "\0\0\0"])
def test_an_incomplete_last_line_is_ignored(file: Path, torn: str) -> None:
    write_steps(file, range(3))
    with file.open("a") as stream:
        stream.write(torn)
    assert steps_in(file) == [0, 1, 2]


def test_a_byte_order_mark_is_ignored(file: Path) -> None:
    write_steps(file, range(3))
    file.write_text(file.read_text(), encoding="utf-8-sig")
    assert steps_in(file) == [0, 1, 2]


@pytest.mark.parametrize("step", ["1.5", "NaN", "null"])
def test_an_invalid_step_is_reported_with_its_file(file: Path, step: str) -> None:
    file.write_text(f'{{"step": {step}}}\n')
    with pytest.raises(ValueError, match=r"metrics\.jsonl: .*damaged.*step is "):
        read_metrics(file)


def test_a_resumed_run_drops_the_lines_it_will_repeat(file: Path) -> None:
    write_steps(file, range(6))
    with file.open("a") as stream:
        stream.write('{"step": 6, "lo')
    write_steps(file, range(4, 5), steps_taken=3)
    assert steps_in(file) == [0, 1, 2, 3, 4]


def test_a_fresh_start_discards_old_metrics(file: Path) -> None:
    write_steps(file, range(2))
    write_steps(file, range(1), steps_taken=0)
    assert steps_in(file) == [0]


def test_floats_round_trip_exactly(file: Path) -> None:
    writer = MetricWriter(file, OFF, "tiny", 0)
    values = {"a": 0.1 + 0.2, "b": 1e-308, "c": math.inf, "d": -0.0}
    writer.write(0, values)
    assert read_metrics(file) == [{"step": 0, **values}]


def test_nan_round_trips(file: Path) -> None:
    MetricWriter(file, OFF, "tiny", 0).write(0, {"loss": math.nan})
    assert math.isnan(read_metrics(file)[0]["loss"])


def test_a_resumed_run_keeps_its_id_and_a_new_one_of_the_same_name_gets_another(
    tmp_path: Path,
) -> None:
    first = wandb_id(tmp_path / "one" / "wandb-id", anew=True)
    assert wandb_id(tmp_path / "one" / "wandb-id", anew=False) == first
    assert wandb_id(tmp_path / "two" / "wandb-id", anew=False) != first
    assert wandb_id(tmp_path / "one" / "wandb-id", anew=True) != first


def test_a_failed_resume_leaves_the_metrics_intact(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_steps(file, range(6))

    def fail(*_: object) -> None:
        raise OSError("no space left")

    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(OSError, match="no space left"):
        MetricWriter(file, OFF, "tiny", 3)
    assert steps_in(file) == [0, 1, 2, 3, 4, 5]


PROJECT = {"id": "p", "name": "megadistill", "entity": {"id": "e", "name": "team"}}
GRAPHQL = {
    "viewer": {"id": "u", "entity": "team", "username": "u", "flags": "{}", "teams": {"edges": []}},
    "serverInfo": {"features": []},
    "model": None,
    "upsertBucket": {"bucket": {"id": "b", "name": "run", "project": PROJECT}, "inserted": True},
    "createRunFiles": {"runID": "b", "uploadHeaders": [], "files": []},
}
"""One answer that has the fields of every query with which wandb starts and ends a run."""


class WandbHandler(BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = json.dumps({"data": GRAPHQL}).encode()
        self.send_response(503 if self.server.outage.exists() else 200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@pytest.fixture
def wandb_environment(tmp_path):
    """Point wandb at a local server, which is down while the file `outage` exists."""
    with ThreadingHTTPServer(("127.0.0.1", 0), WandbHandler) as server:
        server.outage = tmp_path / "outage"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield {key: value for key, value in os.environ.items() if not key.startswith("WANDB_")} | {
            "HOME": str(tmp_path),
            "NO_PROXY": "127.0.0.1",
            "WANDB_BASE_URL": f"http://127.0.0.1:{server.server_port}",
            "WANDB_API_KEY": "0" * 40,
            "WANDB_ERROR_REPORTING": "false",
            "WANDB_X_DISABLE_META": "true",
        }
        server.shutdown()


ONLINE_RUN = """
import logging, os, pathlib, signal, sys
from megadistill.common import metrics
from megadistill.config.schema import LogConfig

logging.basicConfig(format="%(message)s")
file, fault = pathlib.Path(sys.argv[1]), sys.argv[2]
metrics.START_WAIT_S = 0.1 if fault == "down at the start" else 600
metrics.FINISH_WAIT_S = 0.5
metrics.FINISH_MARGIN_S = 600 if fault == "down later" else 0.5
if fault == "down at the start":
    file.with_name("outage").touch()
if fault == "no login":
    del os.environ["WANDB_API_KEY"]
writer = metrics.MetricWriter(file, LogConfig(wandb="online"), "tiny", 0)
file.with_name("outage").touch()
services = []
if fault == "frozen service":
    import psutil
    services = psutil.Process().children()
    assert services
for service in services:
    service.send_signal(signal.SIGSTOP)
for step in range(3):
    writer.write(step, {"branch": "x" * 500_000 + f"end {step}"})  # A socket buffers less.
    if fault != "down later":
        writer.show_warnings({f"Warning {step}": "text"})
writer.close()
for service in services:
    service.kill()
os._exit(0)  # As a trainer does.
"""
FAULTS = {
    "down later": "wandb sync",
    "down during an alert": "wandb sync",
    "down at the start": "has not answered",
    "frozen service": "wandb sync",
    "no login": "wandb sync",
}


@pytest.mark.integration
@pytest.mark.parametrize("fault", in_tiers(FAULTS, extended=["down later", "frozen service"]))
def test_a_wandb_fault_neither_stalls_nor_stops_a_run(fault, file, wandb_environment):
    done = subprocess.run(
        [sys.executable, "-c", ONLINE_RUN, str(file), fault],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        env=wandb_environment,
        timeout=80,  # Its output ends only when wandb's service process has exited too.
    )
    assert done.returncode == 0, done.stderr
    assert FAULTS[fault] in done.stderr
    assert steps_in(file) == [0, 1, 2]


@pytest.mark.integration
@pytest.mark.parametrize("variables", [{}, {"WANDB_MODE": "online"}], ids=["config", "variable"])
def test_without_a_login_a_run_and_its_settings_are_recorded_offline(
    variables, file, wandb_environment
):
    code = (
        "import sys, pathlib\n"
        "from megadistill.common import metrics\n"
        "from megadistill.config import RunConfig, load\n"
        "metrics.START_WAIT_S = metrics.FINISH_WAIT_S = 600\n"
        "config = load(RunConfig, sys.argv[2], sys.argv[3:])\n"
        "writer = metrics.MetricWriter(pathlib.Path(sys.argv[1]), config.log, 'tiny', 0, config)\n"
        "writer.write(1, {'my_metric': 0.5})\n"
        "writer.close()\n"
    )
    arguments = [
        str(file),
        str(Path(__file__).parents[2] / "configs/camopd/medical.yaml"),
        "log.wandb=online",
    ]
    private = file.with_name("private.yaml")  # wandb records the command line.
    private.write_text("cluster: {environment: {SITE: hush-hush}}")
    del wandb_environment["WANDB_API_KEY"]
    done = subprocess.run(
        [sys.executable, "-c", code, *arguments, str(private)],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        env=wandb_environment | variables,
    )
    assert done.returncode == 0, done.stderr
    (record,) = file.parent.glob("wandb/offline-run-*/run-*.wandb")
    assert f"wandb sync {record.parent}" in done.stderr
    content = record.read_bytes()
    assert b"my_metric" in content
    assert b"II-Medical-8B" in content
    assert b"hush-hush" not in content


def test_background_calls_stop_at_the_first_failure():
    events = []
    calls = BackgroundCalls("test", on_error=events.append)
    for call in (lambda: events.append(1), lambda: 1 / 0, lambda: events.append(2)):
        calls.submit(call)
    assert calls.wait(60)
    calls.close()
    assert [type(event) for event in events] == [int, ZeroDivisionError]


@pytest.mark.integration
def test_offline_runs_are_recorded_for_a_later_upload(file: Path, wandb_environment) -> None:
    """In a process of its own: wandb starts a service and hooks into the interpreter's exit."""
    code = (
        "import sys, pathlib\n"
        "from megadistill.config.schema import LogConfig\n"
        "from megadistill.common import metrics\n"
        "metrics.START_WAIT_S = metrics.FINISH_WAIT_S = 600\n"
        "file = pathlib.Path(sys.argv[1])\n"
        "writer = metrics.MetricWriter(file, LogConfig(wandb='offline', project='p'), 'tiny', 0)\n"
        "writer.write(0, {'branch': 'start', 'loss': 0.5})\n"
        "writer.write(1, {'branch': 'general', 'loss': 0.25})\n"
        "for text in ('flat at step 20', 'flat at step 40'):\n"
        "    writer.show_warnings({'Not closing': text})\n"
        "writer.close()\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", code, str(file)],
        capture_output=True,
        text=True,
        env=wandb_environment,
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")
    (directory,) = (file.parent / "wandb").glob("offline-run-*")
    (record,) = directory.glob("run-*.wandb")
    run_id = (file.parent / "state" / "wandb-id").read_text()
    assert record.name == f"run-{run_id}.wandb"
    content = record.read_bytes()
    assert b"loss" in content
    assert b"general" in content
    assert content.count(b"Not closing") == content.count(b"WARN") == 1  # The alert is sent once.
    assert b"flat at step 40" in content  # The summary has the latest text.
    assert steps_in(file) == [0, 1]


@pytest.mark.parametrize("width", [1, 2000])
def test_recent_metrics_are_the_last_complete_rows(tmp_path: Path, width: int) -> None:
    file = tmp_path / "metrics.jsonl"
    assert recent_metrics(file, 3) == []
    rows = [{"step": step} | dict.fromkeys(map(str, range(width)), 0.5) for step in range(9)]
    file.write_text("".join(json.dumps(row) + "\n" for row in rows) + '{"step": 9')
    for count in (1, 3, 20):
        assert recent_metrics(file, count) == rows[-count:]


def test_a_follower_returns_each_row_once_and_starts_over_after_a_resume(tmp_path: Path) -> None:
    file = tmp_path / "metrics.jsonl"
    follower = MetricFollower(file)
    assert follower.read() == ([], True)
    file.write_text('{"step": 1}\n{"step": 2, "lo')
    assert follower.read() == ([{"step": 1}], True)
    file.write_text('{"step": 1}\n{"step": 2, "loss": 5}\n')
    assert follower.read() == ([{"step": 2, "loss": 5}], False)
    assert follower.read() == ([], False)
    MetricWriter(file, OFF, "tiny", 1).write(2, {"loss": 6})
    assert follower.read() == ([{"step": 1}, {"step": 2, "loss": 6}], True)
