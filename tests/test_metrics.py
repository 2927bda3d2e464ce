"""The metric file: every line whole, resumed runs without doubles, and Weights & Biases beside it."""

import json
import math
import os
import subprocess
import sys
from pathlib import Path

import pytest

from megadistill.config.schema import LogConfig
from megadistill.metrics import MetricFollower, MetricWriter, read_metrics, recent_metrics, wandb_id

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


@pytest.mark.integration
def test_a_run_continues_when_wandb_login_fails(file: Path) -> None:
    code = (
        "import sys, pathlib, logging\n"
        "logging.basicConfig(format='%(message)s')\n"
        "from megadistill.config.schema import LogConfig\n"
        "from megadistill.metrics import MetricWriter\n"
        "file = pathlib.Path(sys.argv[1])\n"
        "writer = MetricWriter(file, LogConfig(wandb='online', project='p'), 'tiny', 0)\n"
        "writer.write(1, {'branch': 'general', 'loss': 0.25})\n"
        "writer.close()\n"
    )
    environment = {k: v for k, v in os.environ.items() if not k.startswith("WANDB_")}
    environment |= {"HOME": str(file.parent), "WANDB_BASE_URL": "http://127.0.0.1:9"}
    done = subprocess.run(
        [sys.executable, "-c", code, str(file)], capture_output=True, text=True, env=environment
    )
    assert done.returncode == 0, done.stderr
    assert "Weights & Biases failed" in done.stderr
    assert steps_in(file) == [1]


@pytest.mark.integration
def test_offline_runs_are_recorded_for_a_later_upload(file: Path) -> None:
    """In a process of its own: wandb starts a service and hooks into the interpreter's exit."""
    code = (
        "import sys, pathlib\n"
        "from megadistill.config.schema import LogConfig\n"
        "from megadistill.metrics import MetricWriter\n"
        "file = pathlib.Path(sys.argv[1])\n"
        "writer = MetricWriter(file, LogConfig(wandb='offline', project='p'), 'tiny', 0)\n"
        "writer.write(0, {'branch': 'start', 'loss': 0.5})\n"
        "writer.write(1, {'branch': 'general', 'loss': 0.25})\n"
        "for text in ('flat at step 20', 'flat at step 40'):\n"
        "    writer.show_warnings({'Not closing': text})\n"
        "writer.close()\n"
    )
    environment = {key: value for key, value in os.environ.items() if key != "WANDB_MODE"}
    done = subprocess.run(
        [sys.executable, "-c", code, str(file)], capture_output=True, text=True, env=environment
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
