"""The same for what is no job: models that are made, figures that are kept, other programs' files."""

import json
import os
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import torch

from megadistill.common.utils.model_files import ADAPTER_CONFIG
from megadistill.evaluate import external
from megadistill.evaluate.study import figures
from megadistill.inference.blocks import KEY, Blocks
from megadistill.launch.rundir import RunDir
from megadistill.launch.workflow.commands import command_shard
from megadistill.launch.workflow.shards import run_shard
from megadistill.launch.workflow.stages import BEGUN, ShardedStage, StageRecord
from megadistill.models.convert.hf_files import writing_model
from megadistill.models.resolve import resolve_model
from tests.launch.configs import make_config
from tests.models.convert.test_merging import make_tensors, write


def test_concurrent_nodes_merge_an_adapter_only_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MEGADISTILL_CACHE", str(tmp_path / "cache"))
    base, adapter = write(tmp_path / "base", make_tensors(0)), tmp_path / "adapter"
    adapter.mkdir()
    settings = {"base_model_name_or_path": str(base)}
    (adapter / ADAPTER_CONFIG).write_text(json.dumps(settings))
    merged: list[int] = []

    def merge(command: list[Any], **_: Any) -> subprocess.CompletedProcess[str]:
        merged.append(1)
        try:
            with writing_model(command[-1]) as writer:
                writer.write("a", torch.zeros(3))
                time.sleep(0.4)
        except (OSError, ValueError) as error:
            return subprocess.CompletedProcess(command, 2, stderr=str(error))
        return subprocess.CompletedProcess(command, 0, stderr="")

    monkeypatch.setattr(subprocess, "run", merge)

    def node(number: int) -> Path:
        time.sleep(0.2 * number)
        return resolve_model(str(adapter))

    with ThreadPoolExecutor(2) as nodes:
        found = list(nodes.map(node, range(2)))
    assert found[0] == found[1]
    assert (found[0] / "model.safetensors").exists()
    assert merged == [1]


def convert(*words: str | Path, stage: Path, depends: str = "") -> Path:
    """The stage of a campaign that is this conversion, run in this process; its shard."""
    shard = command_shard(["convert", *map(str, words)], depends=depends)
    made = ShardedStage(name="merged", root=stage, shards=[shard])
    made.prepare(afresh=True)
    (folder,) = made.folders.values()
    environment = {"MEGADISTILL_SHARD_OUTPUT": str(folder.output)}
    with pytest.MonkeyPatch.context() as patch:
        for name, value in environment.items():
            patch.setenv(name, value)
        run_shard(folder.path)
    return folder.path


def test_a_convert_stage_resumes_after_a_kill_and_reruns_when_its_inputs_change(
    tmp_path: Path,
) -> None:
    models = [write(tmp_path / name, make_tensors(n)) for n, name in enumerate("ab")]
    words: list[str | Path] = ["merge", *models, tmp_path / "merged"]
    stage = tmp_path / "stage"
    done = convert(*words, stage=stage) / "done.json"
    done.unlink()  # killed when the model was there and this was not
    convert(*words, stage=stage)
    assert done.exists()
    shutil.rmtree(models[1])
    write(models[1], make_tensors(7))  # trained anew
    before = (tmp_path / "merged/model.safetensors").read_bytes()
    convert(*words, stage=stage, depends="another")
    assert (tmp_path / "merged/model.safetensors").read_bytes() != before
    with pytest.raises(SystemExit):  # what others have made stays
        convert("merge", *models, models[0], stage=tmp_path / "other")
    assert (models[0] / "model.safetensors").exists()


def test_livebench_resumes_after_a_truncated_line(tmp_path: Path) -> None:
    """It reads its own files line by line when it resumes, and ends at one that is cut."""
    file = tmp_path / "livebench/data/live_bench/math/a/model_answer/sys.jsonl"
    file.parent.mkdir(parents=True)
    file.write_text('{"question_id": "1", "turns": ["a\\u2028b"]}\n{"question_id": "2", "tur')
    external.drop_cut_lines(tmp_path)
    assert [json.loads(line)["question_id"] for line in file.open()] == ["1"]


def test_an_interrupted_restore_of_results_is_completed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = make_config(runs_dir=str(tmp_path / "there"))
    run, kept = RunDir.of(config), tmp_path / "figures" / "one"
    run.create(config)
    kept.mkdir(parents=True)
    shutil.copyfile(run.config_file, kept / "config.yaml")
    shutil.copyfile(run.path / "FORMAT", kept / "FORMAT")
    (kept / "metrics.jsonl").write_text('{"step": 0}\n')
    (kept / "progress.json").write_text('{"step": 3, "done": true}')
    (kept / BEGUN).write_text('{"digest": "x"}')
    here = RunDir(tmp_path / "here")
    stage = StageRecord(name="one", root=tmp_path / "stage", run=here.path, digest="x")
    stage.root.mkdir()
    # Killed when the file was made and not yet filled.
    copy = shutil.copyfile

    def killed(source: Path, target: Path) -> None:
        if source.name == "config.yaml":
            Path(target).touch()
            raise KeyboardInterrupt
        copy(source, target)

    with monkeypatch.context() as patch, suppress(KeyboardInterrupt):
        patch.setattr(shutil, "copyfile", killed)
        figures.restore(stage, tmp_path / "figures")
    figures.restore(stage, tmp_path / "figures")
    assert here.load_config() == run.load_config()


def test_moving_an_export_across_file_systems_is_atomic(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A run that gets more steps keeps its last student as that of a step, here by copying it."""
    own = {"runs_dir": str(tmp_path / "runs"), "checkpoint": {"export_dir": str(tmp_path / "out")}}
    config = make_config(steps=3, **own)
    run = RunDir.of(config)
    run.create(config)
    run.write_progress({"step": 3, "steps": 3, "done": True})
    (tmp_path / "out").mkdir()
    for name in ("a", "b"):
        (tmp_path / "out" / name).write_text(name)
    rename, copy = os.rename, shutil.copyfile

    def to_another_disk(source: Any, target: Any) -> None:
        if Path(source).parent == tmp_path:
            raise OSError(18, "Invalid cross-device link")
        rename(source, target)

    def killed(source: Any, target: Any, **options: Any) -> Any:
        if Path(source).name == "b":
            raise KeyboardInterrupt
        return copy(source, target, **options)

    monkeypatch.setattr(os, "rename", to_another_disk)
    more = make_config(steps=6, **own)
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "copyfile", killed)
        with pytest.raises(KeyboardInterrupt):
            run.create(more)
    run.create(more)
    assert sorted(path.name for path in run.step_export(3).iterdir()) == ["a", "b"]
    assert not (tmp_path / "out").exists()


def test_an_interrupted_shard_does_not_request_answers_twice(tmp_path: Path) -> None:
    directory = tmp_path / "stage/shards/one/output"
    directory.mkdir(parents=True)
    labels = [{KEY: str(n)} for n in range(5)]
    with suppress(KeyboardInterrupt), Blocks(directory, {"n": "int64"}, labels, size=4) as some:
        for position in (0, 2, 3):  # the slow one keeps the block from being written
            some.add(position, {"n": position})
        raise KeyboardInterrupt
    again = Blocks(directory, {"n": "int64"}, labels, size=4)
    assert again.missing() == [1, 4]
