"""Version 0.1's `launch.fanout`, on top of today's stages."""

import json

import pytest

from megadistill.launch.fanout import Limits, Shard, run_fanout, submit_fanout
from megadistill.launch.workflow.shards import ShardFolder, run_shard
from tests.launch.test_staged_work import CLUSTER, FakeSlurm


def write_square(directory, arguments):
    with (directory / "square").open("a") as stream:
        stream.write(str(arguments["number"] ** 2))


def square(number):
    return Shard(entry=f"{__name__}:write_square", arguments={"number": number}, label="square")


def store_as_0_1(root, shard):
    folder = root / "shards" / shard.key
    (folder / "output").mkdir(parents=True)
    call = {"entry": shard.entry, "arguments": shard.arguments, "label": shard.label}
    (folder / "shard.json").write_text(json.dumps(call))
    return folder


def test_a_fan_out_runs_only_what_0_1_has_not_finished(tmp_path, started):
    (store_as_0_1(tmp_path, square(2)) / "done.json").write_text("{}")
    result = run_fanout(tmp_path, [square(2), square(3), square(3)], cluster=None)
    result.check()
    assert result.directories == [tmp_path / "shards" / square(n).key / "output" for n in (2, 3, 3)]
    assert [file.read_text() for file in tmp_path.rglob("square")] == ["9"]
    assert result.describe() == "3 of 3 shards are done"


def test_a_fan_out_is_submitted_once_and_after_its_dependencies(tmp_path, monkeypatch):
    slurm = FakeSlurm(monkeypatch)
    monkeypatch.setattr("megadistill.launch.slurm.live_jobs", lambda: slurm.live)
    assert submit_fanout(tmp_path, [square(2)], cluster=CLUSTER, name="n", after=["7"]) == "1"
    assert slurm.dependencies() == [("n", "afterok:7")]
    with pytest.raises(ValueError, match=f"{tmp_path}: job 1"):
        submit_fanout(tmp_path, [square(2)], cluster=CLUSTER)
    slurm.live.clear()
    run_shard(tmp_path / "shards" / square(2).key)
    assert submit_fanout(tmp_path, [square(2)], cluster=CLUSTER) is None


def test_a_fan_out_whose_jobs_vanish_is_submitted_once_per_try(tmp_path, monkeypatch):
    slurm = FakeSlurm(monkeypatch)
    monkeypatch.setattr("megadistill.launch.slurm.live_jobs", dict)
    result = run_fanout(tmp_path, [square(2)], Limits(tries=2), cluster=CLUSTER)
    assert len(slurm.arrays) == 2
    assert [shard.status for shard in result.failed] == ["unfinished"]


@pytest.mark.integration
def test_a_failed_shard_is_reported_with_its_error(tmp_path):
    broken = Shard(entry="json:no_such_function", label="broken")
    result = run_fanout(tmp_path, [broken], Limits(tries=1), cluster=None)
    assert [(shard.status, shard.failures) for shard in result.failed] == [("failed", 1)]
    with pytest.raises(ValueError, match=rf"(?s)broken \[{broken.key}\].*no_such_function"):
        result.check()


def test_a_shard_that_0_1_queued_runs(tmp_path):
    folder = store_as_0_1(tmp_path, square(4))
    run_shard(folder)
    assert (folder / "output" / "square").read_text() == "16"
    assert ShardFolder(folder).state(tries=1).status == "done"


def test_a_queued_shard_of_a_0_1_refinement_says_how_to_resume(tmp_path):
    folder = store_as_0_1(tmp_path, Shard(entry="megadistill.refine.entries:rewrite"))
    with pytest.raises(ValueError, match=rf"{folder}: .*0\.1.*megadistill refine"):
        run_shard(folder)
