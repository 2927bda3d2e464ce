"""Stages on this machine: real processes of the command line that a Slurm array runs too."""

import json
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from megadistill.config.work import LimitsConfig
from megadistill.launch import node_checks, slurm
from megadistill.launch.node_checks import count_gpus
from megadistill.launch.workflow import stages
from megadistill.launch.workflow.commands import command_shard
from megadistill.launch.workflow.shards import Shard, ShardFolder, Try, lock_shard, run_shard
from megadistill.launch.workflow.stages import ShardedStage, read_jobs
from tests.launch.fake_shard import (
    GpusArguments,
    ItemsArguments,
    LedgerArguments,
    add_items,
    always_fails,
    show_gpus,
    talks_when_asked,
)

ROOT = Path(__file__).parents[2]


def items_shard(directory: Path, part: int, **arguments: Any) -> Shard[ItemsArguments]:
    values = ItemsArguments(ledger=directory / "ledger", part=part, **arguments)
    return Shard(function=add_items, arguments=values, label=f"part {part}")


def stage(directory: Path, shards: list[Shard[Any]], **limits: int) -> ShardedStage:
    root = directory / "stage"
    return ShardedStage(name="items", root=root, shards=shards, limits=LimitsConfig(**limits))


def ledger(directory: Path) -> Counter[str]:
    file = directory / "ledger"
    return Counter(file.read_text().splitlines() if file.exists() else [])


def run(directory: Path, shards: list[Shard[Any]], **limits: int) -> ShardedStage:
    found = stage(directory, shards, **limits)
    found.run_here()
    return found


@pytest.mark.integration
def test_failed_shards_are_retried_without_repeating_work(tmp_path: Path) -> None:
    shards: list[Shard[Any]] = [items_shard(tmp_path, part) for part in range(2)]
    shards.append(items_shard(tmp_path, 2, fail_once_after=2))
    shards.append(items_shard(tmp_path, 3, fail_once_after=1, how="kill"))
    result = run(tmp_path, shards, concurrency=2)
    result.check()
    assert [directory.parents[1].name for directory in result.outputs] == ["shards"] * 4
    assert [shard.failures for shard in result.states()] == [0, 0, 1, 1]
    every = {f"{part} {item}": 1 for part in range(4) for item in range(3)}
    assert ledger(tmp_path) == every
    run(tmp_path, shards).check()  # finished ones are skipped
    assert ledger(tmp_path) == every


@pytest.mark.integration
def test_a_shard_that_always_fails_is_reported_without_affecting_others(tmp_path: Path) -> None:
    arguments = LedgerArguments(ledger=tmp_path / "bad")
    bad = Shard(function=always_fails, arguments=arguments, label="bad")
    result = run(tmp_path, [bad, items_shard(tmp_path, 0)], tries=2, concurrency=1)
    assert (tmp_path / "bad").read_text() == "tried\n" * 2
    assert [shard.status for shard in result.states()] == ["failed", "done"]
    with pytest.raises(ValueError, match="bad luck, always") as raised:
        result.check()
    assert "exit code 1 " in str(raised.value)
    assert "try-1.log" in str(raised.value)
    assert "1 of 2 shards are done" in str(raised.value)
    run(tmp_path, [bad], tries=1)  # called again, it has its tries again
    assert (tmp_path / "bad").read_text() == "tried\n" * 3


@pytest.mark.integration
@pytest.mark.timeout(120)
def test_a_running_shard_reports_progress(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    asked, said = tmp_path / "asked", []

    def hear(line: str) -> None:
        said.append(line)
        if line.endswith("try-0.log"):
            asked.touch()
        elif line.endswith("3 of 7 rows"):
            asked.unlink(missing_ok=True)

    monkeypatch.setattr("megadistill.launch.workflow.shards.REPORT_S", 0.01)
    shard = Shard(function=talks_when_asked, arguments=LedgerArguments(ledger=asked), label="slow")
    slow = ShardedStage(name="slow", root=tmp_path / "slow", shards=[shard])
    slow.run_here(say=hear)
    slow.check()
    assert said[1].startswith(f"{shard.name}, after 0:00:0")
    assert any(line.endswith(": 3 of 7 rows") for line in said)
    assert said[-1] == f"{shard.name}: done"


def test_a_shard_reports_each_line_once_and_no_warning_of_a_library(tmp_path: Path) -> None:
    log = tmp_path / "try-0.log"
    running = Try(folder=ShardFolder(tmp_path), slot=0, log=log)
    warning = "[W1231 14:29:45.150850904 utils.cpp:68] Warning: NUMA binding: Using MEMBIND\n"
    said = []
    for text in (warning, "", "3 of 7 rows\n", warning, 30 * warning, "5 of 7 rows\n"):
        with log.open("a") as stream:
            stream.write(text)
        running.begun -= 60
        running.report("slow", said.append)
    assert said == [
        f"slow, after 0:01:00: its log is {log}",
        "slow, after 0:03:00: 3 of 7 rows",
        "slow, after 0:06:00: 5 of 7 rows",
    ]


def test_a_shard_key_ignores_execution_settings(tmp_path: Path) -> None:
    one = items_shard(tmp_path, 3)
    assert one.name == f"part 3 [{one.key}]"
    assert one.key == items_shard(tmp_path, 3, pause_s=9.0).key
    assert one.key == replace(one, label="", gpus=2, environment={"A": "b"}).key
    assert one.key != items_shard(tmp_path, 4).key
    assert one.key != replace(one, version=2).key
    ledger = LedgerArguments(ledger=tmp_path / "ledger")
    assert Shard(function=always_fails, arguments=ledger).key != one.key
    assert command_shard(["x"]).key != command_shard(["x"], depends="input").key


@pytest.mark.integration
def test_shard_arguments_are_stored_and_validated_on_load(tmp_path: Path) -> None:
    found = run(tmp_path, [items_shard(tmp_path, 0, pause_s=0.25)])
    (folder,) = found.folders.values()
    values = folder.read()
    assert values["arguments"]["pause_s"] == 0.25
    assert values["entry"] == "tests.launch.fake_shard:add_items"
    folder.done_file.unlink()
    values["arguments"] |= {"items": "many", "more": 1}
    (folder.path / "shard.json").write_text(json.dumps(values))
    with pytest.raises(ValueError, match=r"(?s)items.*valid integer.*more.*not permitted"):
        run_shard(folder.path)


@pytest.mark.integration
def test_directories_have_owner_only_permissions(tmp_path: Path) -> None:
    result = run(tmp_path, [items_shard(tmp_path, 0)])
    output = result.outputs[0]
    for directory in (output, output.parent, output.parents[1], output.parents[2]):
        assert directory.stat().st_mode & 0o777 == 0o700, directory


@pytest.mark.integration
def test_shards_share_the_visible_gpus(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,5,6,7")
    shards: list[Shard[Any]] = [
        Shard(
            function=show_gpus,
            arguments=GpusArguments(pause_s=1.0, part=part),
            gpus=2 if part < 2 else 1,
            environment={"OWN": str(part)},
        )
        for part in range(3)
    ]
    result = run(tmp_path, shards, concurrency=2)
    result.check()
    seen = [(directory / "gpus").read_text() for directory in result.outputs]
    assert sorted(seen[:2]) == ["4,5", "6,7"]
    assert seen[2] == "4"
    assert [(directory / "own").read_text() for directory in result.outputs] == ["0", "1", "2"]


@pytest.mark.integration
def test_no_more_shards_run_at_once_than_there_are_gpus(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "5")
    shards: list[Shard[Any]] = [
        Shard(function=show_gpus, arguments=GpusArguments(pause_s=0, part=part), gpus=1)
        for part in range(2)
    ]
    result = run(tmp_path, shards, concurrency=4)
    assert [(directory / "gpus").read_text() for directory in result.outputs] == ["5", "5"]


@pytest.mark.parametrize(("cores", "concurrency", "slots"), [(2, 4, 2), (8, 4, 4), (2, 1, 1)])
def test_no_more_cpu_shards_run_at_once_than_there_are_cores(
    tmp_path, monkeypatch, cores, concurrency, slots
):
    used = []
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(cores)))
    monkeypatch.setattr(stages.Worker, "work", lambda worker, _: used.append(worker.slots))
    shards = [replace(items_shard(tmp_path, part), gpus=0) for part in range(5)]
    run(tmp_path, shards, concurrency=concurrency)
    assert used == [slots]


def test_the_gpu_count_is_zero_when_nvidia_smi_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    def hang(command: list[str], **_: Any) -> None:
        raise subprocess.TimeoutExpired(command, 60)

    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr(subprocess, "run", hang)
    assert count_gpus() == 0


@pytest.mark.parametrize(
    ("line", "file"),
    [
        ("0::/slurmstepd.scope/job_41/step_0/user/task_0", "memory.events"),
        ("0::/system.slice/slurmstepd.scope/sEKNKTV3WPV500/step_0/user/task_0", "memory.events"),
        ("4:memory:/slurm/uid_0/job_41/step_0/task_0", "memory.oom_control"),
    ],
)
def test_oom_kills_are_detected_from_the_slurm_cgroup(
    line: str, file: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, kind, group = line.split(":")
    events = tmp_path / kind / group[1:] / file
    events.parent.mkdir(parents=True)
    (tmp_path / "cgroup").write_text(f"9:pids:/\n{line}\n")
    monkeypatch.setattr(node_checks, "CGROUPS", tmp_path)
    monkeypatch.setattr(node_checks, "OWN_GROUPS", tmp_path / "cgroup")
    monkeypatch.setenv("SLURM_JOB_ID", "41")
    monkeypatch.setenv("SLURM_JOB_SLUID", "sEKNKTV3WPV500")
    events.write_text("oom 0\noom_kill 0\n")
    assert not node_checks.ran_out_of_memory()
    events.write_text("oom 1\noom_kill 1\n")
    assert node_checks.ran_out_of_memory()
    monkeypatch.setenv("SLURM_JOB_ID", "4")
    monkeypatch.delenv("SLURM_JOB_SLUID")
    assert not node_checks.ran_out_of_memory()


@pytest.mark.integration
def test_a_command_shard_is_a_megadistill_command_line(tmp_path: Path) -> None:
    words = (["config", "schema"], ["status", "nowhere $(id)"])
    result = run(tmp_path, [command_shard(some) for some in words], tries=1)
    assert [shard.status for shard in result.states()] == ["done", "failed"]
    printed = (result.outputs[0].parent / "try-0.log").read_text()
    assert "steps" in json.loads(printed)["properties"]
    assert "nowhere $(id): found no config.yaml" in result.states()[1].detail


@pytest.mark.integration
def test_running_a_finished_shard_manually_does_nothing(tmp_path: Path) -> None:
    result = run(tmp_path, [items_shard(tmp_path, 0)])
    run_shard(result.outputs[0].parent)
    assert ledger(tmp_path) == {f"0 {item}": 1 for item in range(3)}


@pytest.mark.integration
def test_two_processes_do_not_work_on_one_shard(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from contextlib import ExitStack

    from megadistill.launch.workflow import shards

    monkeypatch.setattr(shards, "LOCK_WAIT_S", 0.1)
    shard = items_shard(tmp_path, 0)
    (folder,) = stage(tmp_path, [shard]).folders.values()
    folder.create(shard)
    with ExitStack() as stack:
        lock_shard(stack, folder)
        with pytest.raises(ValueError, match=r"shards/\w+: another process"):
            run(tmp_path, [shard])
    run(tmp_path, [shard]).check()


@pytest.mark.integration
def test_a_killed_stage_leaves_no_processes_and_can_resume(tmp_path: Path) -> None:
    shards: list[Shard[Any]] = [
        items_shard(tmp_path, part, items=4, pause_s=0.5) for part in range(2)
    ]
    found = stage(tmp_path, shards)
    found.prepare(afresh=True)
    folders = [str(folder.path) for folder in found.folders.values()]
    code = (
        "import sys; from pathlib import Path\n"
        "from megadistill.launch.workflow.shards import ShardFolder, Worker\n"
        "Worker(slots=2, tries=1).work([ShardFolder(Path(p)) for p in sys.argv[1:]])\n"
    )
    process = subprocess.Popen([sys.executable, "-c", code, *folders], cwd=ROOT)
    deadline = time.monotonic() + 60
    while sum(ledger(tmp_path).values()) < 2:
        assert time.monotonic() < deadline
        time.sleep(0.05)
    assert found.record.state({}).status == "running"
    assert found.record.state({}).progress == "0 of 2, 2 running"
    os.kill(process.pid, signal.SIGKILL)
    process.wait()
    time.sleep(1)
    before = ledger(tmp_path)
    assert (
        found.record.state({}).status == "not submitted"
    )  # by Slurm's jobs, of which there was none
    time.sleep(1)
    assert ledger(tmp_path) == before  # its children are gone
    run(tmp_path, shards).check()
    assert ledger(tmp_path).keys() == {f"{part} {item}" for part in range(2) for item in range(4)}


class FakeArray:
    """An executor that keeps what it is to do."""

    def __init__(self) -> None:
        self.shares: list[list[str]] = []
        self.parameters: dict[str, Any] = {}

    def update_parameters(self, **_: int) -> None: ...

    def map_array(
        self, _: Any, shares: list[list[str]], tries: list[int], graces: list[float]
    ) -> list[Any]:
        assert tries == [3] * len(shares)
        assert graces == [720] * len(shares)  # to save, of the 900 s between warning and end
        self.shares = shares
        return [SimpleNamespace(job_id="7_0")]


@pytest.mark.parametrize(("room", "sizes"), [(4, [3, 3, 2, 2]), (1, [10]), (1000, [1] * 10)])
def test_shards_beyond_the_array_size_limit_share_tasks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, room: int, sizes: list[int]
) -> None:
    monkeypatch.setattr(stages, "array_room", lambda _: room)
    monkeypatch.setattr(slurm, "make_sacct_usable", lambda: None)
    some = stage(tmp_path, [items_shard(tmp_path, part) for part in range(10)])
    folders = list(some.folders.values())
    some.root.mkdir()
    array = FakeArray()
    assert stages.submit_array(array, some, folders) == "7"  # type: ignore[arg-type]
    assert [len(share) for share in array.shares] == sizes
    assert {ShardFolder(Path(path)) for share in array.shares for path in share} == set(folders)
    assert read_jobs(some.root) == {"7": list(some.folders)}
