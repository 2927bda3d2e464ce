"""Campaigns on this machine, of verbs that need no model."""

import os
import re
import shutil
import signal
import sys
import threading
import time
from itertools import combinations
from pathlib import Path
from typing import Any

import pytest
import yaml

from megadistill.commands.cli import main
from megadistill.common.utils import hashing
from megadistill.config import read_tree
from megadistill.config.cluster import ClusterConfig
from megadistill.config.work import WorkConfig
from megadistill.launch import slurm
from megadistill.launch.workflow.campaign import Campaign, inherit
from megadistill.launch.workflow.commands import with_resources
from megadistill.launch.workflow.local import run_stages
from megadistill.launch.workflow.run_stage import Gang, computed
from megadistill.launch.workflow.stages import add_job
from megadistill.launch.workflow.status import read_states
from megadistill.migrations.directories.upgrade import open_campaign
from tests.launch.configs import make_config, settings
from tests.launch.test_submit import REFUSED, make_command
from tests.tiers import TESTS

CRASHES = """
import json, os, sys
from pathlib import Path
import tests.site.sitecustomize
words = sys.orig_argv
if words[-2:-1] == ["shard"]:
    here = Path(words[-1])
    command = json.loads((here / "shard.json").read_text())["arguments"]["words"]
    part, marker = Path(command[-1]).stem, here / "crashed"
    if part in ("part-2", "part-5") and not marker.exists():
        marker.touch()
        os._exit(3)
    if command[:2] == ["config", "check"]:
        with open(os.environ["MEGADISTILL_TEST_LEDGER"], "a") as ledger:
            ledger.write(part + "\\n")
"""


def make_crashing_site(directory: Path) -> dict[str, str]:
    """Variables under which `config check part-2.yaml` and part 5 crash once; the others count."""
    (directory / "site").mkdir()
    (directory / "site" / "sitecustomize.py").write_text(CRASHES)
    ledger = directory / "ledger"
    ledger.touch()
    path = f"{directory}/site:{TESTS.parent}"
    return {"PYTHONPATH": path, "MEGADISTILL_TEST_LEDGER": str(ledger)}


def write_campaign(directory: Path, **changed: Any) -> Path:
    """prepare -> eight parts, of which two crash once -> last."""
    for part in range(8):
        (directory / f"part-{part}.yaml").write_text(yaml.safe_dump(settings()))
    (directory / "run.yaml").write_text(yaml.safe_dump(settings()))
    stages = {
        "prepare": {"command": "config", "args": ["schema"]},
        "parts": {
            "command": "config",
            "args": ["check", f"{directory}/part-{{shard}}.yaml"],
            "array": 8,
            "concurrency": 2,
            "needs": ["prepare"],
        },
        "last": {
            "command": "config",
            "args": ["check", str(directory / "run.yaml")],
            "inputs": [str(directory / "run.yaml")],
            "needs": ["parts"],
        },
    }
    tree = {
        "name": "small",
        "runs_dir": str(directory / "runs"),
        "cluster": {"exclusive": False, "cpus_per_node": 1, "time_minutes": 30},
        "stages": stages,
    }
    file = directory / "campaign.yaml"
    file.write_text(yaml.safe_dump(tree | changed))
    return file


def counts(directory: Path) -> dict[str, int]:
    lines = (directory / "ledger").read_text().split()
    return {line: lines.count(line) for line in lines}


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name, value in make_crashing_site(tmp_path).items():
        monkeypatch.setenv(name, value)
    return tmp_path


def run_cli(*words: str) -> int:
    with pytest.raises(SystemExit) as ended:
        main(words)
    assert isinstance(ended.value.code, int)
    return ended.value.code


@pytest.mark.integration
@pytest.mark.timeout(1800)
def test_a_local_campaign_runs_each_stage_once(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config = write_campaign(folder)
    assert run_cli("config", "check", str(config)) == 0
    assert run_cli("campaign", str(config), "--local") == 0
    once = {f"part-{part}": 1 for part in range(8)} | {"run": 1}
    assert counts(folder) == once
    root = folder / "runs" / "small"
    assert root.stat().st_mode & 0o777 == 0o700
    assert run_cli("campaign", "resume", str(root), "--local") == 0
    assert counts(folder) == once
    capsys.readouterr()
    assert run_cli("status", str(root)) == 0
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[:3] for line in lines[1:]] == [
        ["prepare", "config", "done"],
        ["parts", "config", "done"],
        ["last", "config", "done"],
    ]
    assert "8 of 8" in lines[2]
    (folder / "run.yaml").write_text(yaml.safe_dump(settings(seed=1)))
    assert run_cli("campaign", str(config), "--local") == 0
    assert counts(folder) == once | {"run": 2}  # its input changed; what it needs did not


@pytest.mark.integration
def test_a_failed_stage_blocks_only_its_dependents(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    stages = {
        "bad": {"command": "config", "args": ["check", str(folder / "gone.yaml")], "tries": 1},
        "after": {"command": "config", "args": ["schema"], "needs": ["bad"]},
        "apart": {"command": "config", "args": ["schema"]},
    }
    config = write_campaign(folder, stages=stages)
    assert run_cli("campaign", str(config), "--local") == 1
    printed = capsys.readouterr().out
    assert re.search("after: not run.* bad", printed)
    assert "apart: done" in printed
    assert run_cli("status", str(folder / "runs" / "small")) == 0
    rows = capsys.readouterr().out.splitlines()[1:]
    states = {row.split()[0]: row.split()[2:4] for row in rows if row[0].isalpha()}
    assert states["bad"][0] == "failed"
    assert states["after"] == ["not", "submitted"]
    assert states["apart"][0] == "done"


@pytest.mark.parametrize("verb", ["train", "eval"])
def test_a_stage_may_hold_its_config_instead_of_naming_a_file(folder: Path, verb: str) -> None:
    tree = settings(runs_dir=str(folder / "runs"))
    (folder / "stage.yaml").write_text(yaml.safe_dump(tree))

    def begun(config: object) -> Campaign:
        stages = {"one": {"command": verb, "config": config, "args": ["seed=3"]}}
        campaign = Campaign.load(write_campaign(folder, stages=stages))
        campaign.begin()
        return campaign

    from_file = begun(str(folder / "stage.yaml")).plans["one"]
    inline = Campaign.load(begun(tree).root).plans["one"]
    assert (inline.digest, inline.settings) == (from_file.digest, from_file.settings)
    assert begun(tree | {"steps": 77}).plans["one"].digest != inline.digest


def test_a_problem_in_a_stages_own_config_is_reported_with_its_key(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = write_campaign(folder, stages={"one": {"command": "train", "config": settings()}})
    assert run_cli("config", "check", str(file)) == 0
    for command in (["config", "check"], ["campaign", "submit"]):
        assert run_cli(*command, str(file), "stages.one.config.steps=0") != 0
        printed = "".join(capsys.readouterr())
        assert re.search(r"stages\.one.{1,2}config: .*\s+steps: found 0", printed), printed


def test_requesting_memory_does_not_repeat_a_stage(folder: Path) -> None:
    def digest(**cluster: int) -> str:
        (folder / "eval.yaml").write_text(yaml.safe_dump({"cluster": {"nodes": 1, **cluster}}))
        stages = {"eval": {"command": "eval", "config": str(folder / "eval.yaml")}}
        return Campaign.load(write_campaign(folder, stages=stages)).plans["eval"].digest

    assert digest(memory_per_gpu_gib=64, memory_per_cpu_gib=4) == digest()
    assert digest(gpus_per_node=1) != digest()


def test_a_stage_digest_depends_on_its_command_and_dependencies(folder: Path) -> None:
    def digests(**changed: Any) -> dict[str, str]:
        campaign = Campaign.load(write_campaign(folder, **changed))
        return {name: stage.digest for name, stage in campaign.plans.items()}

    before = digests()
    assert digests(cluster={"partition": "elsewhere"}) == before
    stages = yaml.safe_load((folder / "campaign.yaml").read_text())["stages"]
    stages["parts"] |= {"concurrency": 7, "tries": 1}
    assert digests(stages=stages) == before
    stages["prepare"]["args"] = ["schema", "--help"]
    after = digests(stages=stages)
    assert all(after[name] != before[name] for name in before)


def test_a_train_stage_maps_to_a_run_and_rejects_changed_inputs(folder: Path) -> None:
    (folder / "train.yaml").write_text(
        yaml.safe_dump(settings(runs_dir=str(folder / "runs"), cluster={"nodes": 2}))
    )
    config = write_campaign(
        folder,
        cluster={"partition": "hopper", "nodes": 8, "time_minutes": 77},
        stages={
            "train": {
                "command": "train",
                "config": str(folder / "train.yaml"),
                "args": ["steps=2"],
                "inputs": [str(folder / "run.yaml")],
                "resources": {"time_minutes": 33},
            }
        },
    )
    stage = Campaign.load(config).stages["train"]
    assert isinstance(stage, Gang)
    cluster = stage.config.cluster
    assert (cluster.nodes, cluster.partition, cluster.time_minutes) == (2, "hopper", 33)
    Campaign.load(config).begin()
    stage.begin()
    run = stage.run
    assert run.load_config().steps == 2
    assert not stage.is_done
    run.begin_attempt()
    run.write_progress({"step": 2, "steps": 2, "done": True})
    assert stage.is_done
    (folder / "run.yaml").write_text("changed: true")
    changed = Campaign.load(config).stages["train"]
    assert isinstance(changed, Gang)
    assert not changed.is_done
    with pytest.raises(ValueError, match="other inputs"):
        changed.begin()
    shutil.rmtree(run.path)  # as the message says
    assert not changed.is_done
    changed.begin()
    assert run.config_file.exists()


def train_stage(folder: Path, *args: str, **changed: Any) -> Campaign:
    """A campaign of one run, whose file has these settings."""
    tree = settings(runs_dir=str(folder / "runs"), **changed)
    (folder / "train.yaml").write_text(yaml.safe_dump(tree))
    stage = {"command": "train", "config": str(folder / "train.yaml"), "args": list(args)}
    return Campaign.load(write_campaign(folder, stages={"train": stage}))


def test_a_finished_run_stays_done_when_only_execution_settings_change(folder: Path) -> None:
    campaign = train_stage(folder)
    campaign.begin()
    gang = campaign.stages["train"]
    assert isinstance(gang, Gang)
    gang.begin()
    gang.run.write_progress({"step": 3, "steps": 3, "done": True})
    explicit = {"batch": {"micro_batch_tokens": 512}, "optimizer": {"decay": "constant"}}
    for same in (
        train_stage(folder, "batch.micro_batch_tokens=1024", "parallel.tp=2"),
        train_stage(folder, log={"wandb": "off"}, **explicit),
    ):
        same.begin()
        assert same.stages["train"].is_done


@pytest.mark.integration
def test_a_changed_run_is_rejected_before_writing_files_or_querying_slurm(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its job may be at work for the old settings."""
    monkeypatch.setattr("megadistill.launch.workflow.run_stage.PERSON_PATIENCE_S", 0.0)
    campaign = train_stage(folder)
    campaign.begin()
    gang = campaign.stages["train"]
    assert isinstance(gang, Gang)
    gang.begin()
    add_job(gang.root, "12")
    before = (campaign.root / "campaign.yaml").read_text()
    with pytest.raises(ValueError, match=r"stages\.train: .*other inputs"):
        train_stage(folder, "seed=7").submit()
    assert (campaign.root / "campaign.yaml").read_text() == before


def test_the_run_identity_includes_every_setting_that_affects_results() -> None:
    lora = {"rank": 16, "alpha": 32}
    student = {"path": "student"}
    every: list[dict[str, Any]] = [
        {},
        {"student": student | {"lora": lora}},
        {"algorithm": {"kind": "sft", "pool": "all"}, "teachers": {}, "rollout": None},
        {"data": {"pools": {"all": {"sources": [{"kind": "file", "path": "a"}]}}}},
        {"data": {"pools": {"all": {"sources": [{"kind": "dataset", "path": "a"}]}}}},
    ]
    found = [computed(make_config(**changed)) for changed in every]
    assert all(one != other for one, other in combinations(found, 2))
    adapter = lora | {"weight_sync": "adapter"}
    assert computed(make_config(student=student | {"lora": adapter})) == found[1]


@pytest.mark.integration
def test_a_local_run_is_saved_when_the_campaign_is_interrupted(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    gang = train_stage(folder).stages["train"]
    assert isinstance(gang, Gang)
    gang.root.mkdir(parents=True)
    up, saved = folder / "up", folder / "saved"
    saves = f"trap 'sleep 1; touch {saved}; exit 75' INT; touch {up}; while :; do sleep 0.05; done"
    # The guard, which ends the run if this process is killed, is no module.
    make_command(folder, "python", f'[[ $1 == -m ]] || exec {sys.executable} "$@"\n{saves}')
    monkeypatch.setattr(sys, "executable", str(folder / "python"))

    def interrupt() -> None:
        while not up.exists():
            time.sleep(0.02)
        os.kill(os.getpid(), signal.SIGINT)

    threading.Thread(target=interrupt).start()
    with pytest.raises(KeyboardInterrupt):
        run_stages([gang])
    assert saved.exists()


def test_numeric_looking_strings_stay_strings_in_the_copied_config(
    folder: Path,
) -> None:
    (folder / "eval.yaml").write_text('systems: {"1e-5": {path: "1e-5"}}')
    stage = {"command": "eval", "config": str(folder / "eval.yaml")}
    campaign = Campaign.load(write_campaign(folder, stages={"eval": stage}))
    campaign.begin()
    (copy,) = (campaign.root / "configs").iterdir()
    assert read_tree(copy) == {"systems": {"1e-5": {"path": "1e-5"}}}


def test_evaluation_jobs_inherit_the_cluster_settings_of_the_campaign(folder: Path) -> None:
    (folder / "eval.yaml").write_text("cluster: {gpus_per_node: 1, time_minutes: 60}")
    stage = {"command": "eval", "config": str(folder / "eval.yaml")}
    site = {"partition": "hopper", "modules": ["cuda"], "time_minutes": 30}
    Campaign.load(write_campaign(folder, stages={"eval": stage}, cluster=site)).begin()
    (copy,) = (folder / "runs" / "small" / "configs").iterdir()
    own = {"gpus_per_node": 1, "time_minutes": 60}
    assert read_tree(copy) == {"cluster": {"partition": "hopper", "modules": ["cuda"], **own}}


def test_an_invalid_command_line_is_rejected_before_anything_starts(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    stages = {"odd": {"command": "convert", "args": ["jax", "a", "b"]}}
    assert run_cli("campaign", str(write_campaign(folder, stages=stages)), "--local") == 2
    assert "megadistill: stages.odd: " in (printed := capsys.readouterr().err)
    assert "No such command 'jax'" in printed
    assert not (folder / "runs").exists()
    stages = {"odd": {"command": "config", "args": ["schema"], "inputs": ["nowhere"]}}
    assert run_cli("campaign", str(write_campaign(folder, stages=stages)), "--local") == 2
    assert "stages.odd.inputs: found 'nowhere'" in capsys.readouterr().err


def test_a_stage_merges_site_settings_with_its_own_resources() -> None:
    site = ClusterConfig(partition="a", account="me", nodes=9, modules=["cuda"])
    own = ClusterConfig(nodes=4, gpus_per_node=8)
    merged = inherit(own, site)
    assert (merged.nodes, merged.gpus_per_node, merged.partition) == (4, 8, "a")
    assert merged.modules == ["cuda"]
    work = WorkConfig(command="eval", resources={"nodes": 1, "exclusive": False})  # type: ignore[arg-type]
    assert with_resources(merged, work).nodes == 1
    assert not with_resources(merged, work).exclusive


def test_placeholders_are_substituted_without_shell_expansion(folder: Path) -> None:
    stages = {
        "array": {"command": "eval", "args": ["part={shard}/{shards}", "$(id) {x}"], "array": 2}
    }
    campaign = Campaign.load(write_campaign(folder, stages=stages))
    assert campaign.commands()["array"] == [
        ["eval", "part=0/2", "$(id) {x}"],
        ["eval", "part=1/2", "$(id) {x}"],
    ]
    assert os.environ["MEGADISTILL_TEST_LEDGER"]


def test_a_sweep_is_an_array_of_uniquely_named_runs(folder: Path) -> None:
    stages = {
        "sweep": {
            "command": "train",
            "config": str(folder / "run.yaml"),
            "args": ["name=lr-{shard}", "optimizer.lr={shard}e-6"],
            "array": 3,
        }
    }
    campaign = Campaign.load(write_campaign(folder, stages=stages))
    campaign.begin()
    commands = campaign.commands()["sweep"]
    (copy,) = {Path(words[1]) for words in commands}
    assert yaml.safe_load(copy.read_text())["student"] == settings()["student"]
    assert [words[2:] for words in commands] == [
        [f"name=lr-{shard}", f"optimizer.lr={shard}e-6"] for shard in range(3)
    ]
    assert [state.status for state in read_states(campaign.root)] == ["not submitted"]


@pytest.mark.integration
def test_status_and_resume_work_from_any_directory(
    folder: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (folder / "sets").mkdir()
    (folder / "sets" / "run.yaml").write_text(yaml.safe_dump(settings()))
    stages = {
        "first": {
            "command": "config",
            "args": ["check", "sets/run.yaml"],
            "inputs": ["sets/run.yaml"],
        }
    }
    write_campaign(folder, runs_dir="runs", stages=stages)
    monkeypatch.chdir(folder)
    assert run_cli("campaign", "campaign.yaml", "--local") == 0
    (folder / "elsewhere").mkdir()
    monkeypatch.chdir(folder / "elsewhere")
    capsys.readouterr()
    assert run_cli("status", "../runs/small") == 0
    assert capsys.readouterr().out.splitlines()[1].split() == [
        *("first", "config", "done", "1", "of", "1"),
    ]
    (folder / "sets" / "run.yaml").write_text(yaml.safe_dump(settings(seed=1)))
    assert run_cli("campaign", "resume", "../runs/small", "--local") == 0
    assert "first: done" in capsys.readouterr().out
    assert len(list((folder / "runs/small/stages/first/shards").iterdir())) == 2
    assert list((folder / "elsewhere").iterdir()) == []


@pytest.mark.integration
def test_status_falls_back_to_files_when_slurm_is_unavailable(
    folder: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    Campaign.load(write_campaign(folder)).begin()
    root = folder / "runs" / "small"
    add_job(root / "stages" / "parts", "12")
    make_command(folder, "squeue", "echo 'Unable to contact slurm controller' >&2; exit 1")
    monkeypatch.setenv("PATH", f"{folder}:{os.environ['PATH']}")
    monkeypatch.setattr(slurm, "PERSON_PATIENCE_S", 0.0)
    assert run_cli("status", str(root)) == 0
    rows = capsys.readouterr().out.splitlines()
    assert [row.split()[:4] for row in rows[1:4]] == [
        ["prepare", "config", "not", "submitted"],
        ["parts", "config", "submitted", "12"],
        ["last", "config", "not", "submitted"],
    ]
    assert "queue" in rows[4]
    assert "Unable to contact slurm controller" in rows[4]


@pytest.mark.integration
def test_resuming_without_slurm_reports_the_remaining_work_in_one_line(
    folder: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    campaign = Campaign.load(write_campaign(folder))
    campaign.begin()
    campaign.stages["prepare"].run_here()
    add_job(campaign.root / "stages" / "parts", "12")
    monkeypatch.setattr(slurm, "PERSON_PATIENCE_S", 0.0)
    capsys.readouterr()

    def said(*words: str) -> str:
        assert run_cli(*words, str(campaign.root)) == 2
        (line,) = capsys.readouterr().err.splitlines()
        return line

    left = r"1 of 3 stages.*\(parts, last\).*squeue"
    monkeypatch.setenv("PATH", str(folder))  # another machine, from which no job can be seen
    assert re.match(f"megadistill: {left}: command not found", said("campaign", "resume"))
    make_command(folder, "sbatch", "exit 1")
    make_command(folder, "squeue", "echo 'Unable to contact\nslurm controller' >&2; exit 1")
    monkeypatch.setenv("PATH", f"{folder}:/usr/bin:/bin")
    unable = r".* 0 s \(Unable to contact slurm controller\)"
    assert re.match(f"megadistill: {left}{unable}", said("campaign", "resume"))
    assert re.match(f"megadistill: squeue{unable}", said("cancel"))
    assert campaign.was_submitted


@pytest.mark.integration
def test_a_campaign_rejected_by_slurm_leaves_no_directory(
    refusing: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config = write_campaign(refusing)
    for _ in range(2):
        assert run_cli("campaign", str(config)) == 2
        assert capsys.readouterr().err == f"megadistill: {REFUSED}\n"
        assert not (refusing / "runs" / "small").exists()
        (refusing / "runs").rmdir()
    Campaign.load(config).begin()
    add_job(refusing / "runs" / "small" / "stages" / "prepare", "12")
    assert run_cli("campaign", str(config)) == 2
    assert (refusing / "runs" / "small" / "campaign.yaml").exists()  # a job may work there


@pytest.mark.integration
def test_a_stage_that_submits_jobs_from_a_container_is_reported(
    refusing: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (refusing / "eval.yaml").write_text("cluster: {time_minutes: 60}")
    stages = {
        "table": {"command": "eval", "config": str(refusing / "eval.yaml")},
        "alone": {
            "command": "eval",
            "config": str(refusing / "eval.yaml"),
            "args": ["cluster=null"],
        },
    }
    image = {"container": {"kind": "pyxis", "image": "x.sqsh"}}
    config = write_campaign(refusing, stages=stages, cluster=image)
    assert run_cli("campaign", str(config)) == 2
    assert re.match("table: .*submit.*container", capsys.readouterr().out)


def test_a_directory_without_stages_is_reported(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_cli("status", str(tmp_path)) == 2
    error = capsys.readouterr().err
    assert re.search(rf"{re.escape(str(tmp_path))}: .*config\.yaml", error)


@pytest.mark.parametrize("text", ["{nope", "[]", "{}", '{"stages": 3}'])
def test_a_corrupt_stages_file_gives_a_one_line_error(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], text: str
) -> None:
    (tmp_path / "stages.json").write_text(text)
    for verb in ("status", "cancel"):
        assert run_cli(verb, str(tmp_path)) == 2
        (line,) = capsys.readouterr().err.splitlines()
        assert line.startswith(f"megadistill: {tmp_path}/stages.json: damaged")


def test_a_stage_that_began_with_a_sampled_hash_keeps_it(tmp_path, monkeypatch):
    monkeypatch.setattr(hashing, "WHOLE_BYTES", 0)
    rows = tmp_path / "rows.jsonl"
    rows.write_text("{}")
    stages = {"a": {"command": "config", "args": ["schema"], "inputs": [str(rows)]}}
    config = write_campaign(tmp_path, stages=stages)
    with hashing.sampled_fingerprints():
        old = Campaign.load(config).plans["a"]
        (shard,) = old.shards()
    assert open_campaign(config).plans["a"].digest != old.digest
    (old.root / "stages" / "a" / "shards" / shard.key).mkdir(parents=True)
    assert open_campaign(config).plans["a"].digest == old.digest
    open_campaign(config).begin()
    assert Campaign.load(config).plans["a"].digest == old.digest


def test_a_hash_does_not_depend_on_which_stage_is_hashed_first(tmp_path, monkeypatch):
    monkeypatch.setattr(hashing, "WHOLE_BYTES", 0)
    rows = tmp_path / "rows.jsonl"
    rows.write_text("{}")
    stage = {"command": "config", "args": ["schema"]}
    stages = {"a": stage | {"inputs": [str(rows)]}, "b": stage | {"needs": ["a"]}}
    config = write_campaign(tmp_path, stages=stages)

    def digests(order):
        plans = Campaign.load(config).plans
        return {name: plans[name].digest for name in order}

    assert digests("ba") == digests("ab")
