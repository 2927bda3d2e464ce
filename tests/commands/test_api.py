"""The Python API, and `megadistill cancel`, which builds on it."""

import json
import math
import re
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
import yaml
from huggingface_hub.errors import LocalEntryNotFoundError

import megadistill
from megadistill import ConfigError, Run, RunConfig, run_here, submit
from megadistill.commands.api import launching
from megadistill.config import EvaluateConfig, parse
from megadistill.launch.layout import layout
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.heartbeats import AttemptFailure, Heartbeats, attempt_directory
from megadistill.launch.runtime.node import begin_launch, run_node
from megadistill.launch.runtime.node_context import NodeContext
from megadistill.launch.workflow.campaign import Campaign
from megadistill.launch.workflow.stages import add_job
from tests.commands.test_cli import run_cli
from tests.helpers.tiny import camopd_tree, write_model
from tests.launch.fake_node import QUICK, fake_command
from tests.launch.test_submit import make_command


@pytest.fixture
def config(tmp_path):
    """A config that passes the preflight checks."""
    model = {"path": str(write_model(tmp_path / "model"))}
    teachers = {"general": model, "domain": model}
    tree = camopd_tree(student=model, teachers=teachers, runs_dir=str(tmp_path / "runs"), steps=3)
    return parse(RunConfig, tree)


@pytest.fixture
def run_dir(config):
    run = RunDir.of(config)
    run.create(config)
    return run


@pytest.fixture
def queue(tmp_path, monkeypatch):
    """Fake Slurm commands. Returns the file that lists the queue as `ID ARRAY_ID STATE` lines."""
    commands = tmp_path / "bin"
    commands.mkdir()
    file = tmp_path / "queue"
    file.touch()
    make_command(commands, "sbatch", f'echo "41 41 PENDING" >>{file}; echo Submitted batch job 41')
    make_command(commands, "scancel", f'echo "$@" >>{tmp_path}/cancelled; : >{file}')
    make_command(
        commands,
        "squeue",
        f"""case "$*" in
        *"%A %F %T"*) cat {file} ;;
        *"%A %i"*) cat {tmp_path}/tasks ;;
        *"%T (%r)"*) awk '{{print $3, "(Priority)"}}' {file} ;;
        esac""",
    )
    for name in ("srun", "sacct", "scontrol", "sacctmgr", "sinfo"):
        make_command(commands, name, "exit 0")
    monkeypatch.setenv("PATH", f"{commands}:/usr/bin:/bin")
    monkeypatch.setattr("megadistill.launch.runtime.attempts.QUEUE_EVERY_S", 1e-9)
    return file


@pytest.fixture
def fake_roles(monkeypatch):
    monkeypatch.setattr(
        launching, "run_node", partial(run_node, command=fake_command, timeouts=QUICK)
    )


def begin_attempt(run, launch_id):
    context = NodeContext(node=0, num_nodes=1, hosts=("127.0.0.1",), launch_id=launch_id)
    launch = begin_launch(run, context, layout(run.load_config(), 1, 0))
    return Heartbeats(directory=attempt_directory(run, launch.attempt), node=0)


def test_every_public_name_resolves_and_is_documented():
    page = (Path(__file__).parents[2] / "docs" / "python.md").read_text()
    for name in megadistill.__all__:
        assert getattr(megadistill, name).__name__ == name
        assert name in dir(megadistill)
        assert re.search(rf"\b{name}\b", page)
    assert megadistill.launch.submit is submit
    assert megadistill.launch.run_here is run_here
    assert not hasattr(megadistill, "sumbit")


@pytest.mark.integration
def test_the_api_is_imported_lazily_and_without_torch():
    code = (
        "import sys, megadistill\n"
        "assert 'pydantic' not in sys.modules\n"
        "from megadistill import *\n"
        "assert not {'torch', 'transformers', 'pandas'} & set(sys.modules)\n"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.parametrize("start", [submit, run_here])
@pytest.mark.parametrize("as_file", [False, True])
@pytest.mark.integration
def test_preflight_reports_what_the_cli_does_before_anything_is_written(
    start, as_file, config, tmp_path, capsys
):
    file = tmp_path / "run.yaml"
    file.write_text(yaml.safe_dump(config.model_dump(mode="json")))
    overrides = ["teachers.general.path=./gone", "checkpoint.on_export={command: evaluate}"]
    with pytest.raises(ConfigError) as raised:
        start(file if as_file else config, overrides)
    keys = [problem.partition(":")[0] for problem in raised.value.problems]
    assert keys == ["checkpoint.on_export", "teachers.general.path"]
    assert not (tmp_path / "runs").exists()
    assert run_cli("train", str(file), *overrides) == 2
    assert capsys.readouterr().err.splitlines()[1:] == str(raised.value).splitlines()[1:]


@pytest.mark.parametrize("start", [submit, run_here])
def test_a_hub_model_is_downloaded_by_python_but_not_by_the_commands(
    start, config, monkeypatch, tmp_path
):
    downloaded = []

    def snapshot_download(repository, *, local_files_only, **_):
        downloaded[:] = downloaded if local_files_only else [repository]
        if repository not in downloaded:
            raise LocalEntryNotFoundError(repository)
        return config.student.path

    monkeypatch.setattr("huggingface_hub.snapshot_download", snapshot_download)
    for name in ("queue_state", "run_node"):  # Their first steps after the checks.
        monkeypatch.setattr(launching, name, mock.Mock(side_effect=InterruptedError))
    file = tmp_path / "run.yaml"
    file.write_text(yaml.safe_dump(config.model_dump(mode="json")))
    command = "submit" if start is submit else "train"
    assert (run_cli(command, str(file), "student.path=org/model"), downloaded) == (2, [])
    with pytest.raises(InterruptedError):
        start(file, ["student.path=org/model"])
    assert downloaded == ["org/model"]


def test_a_dry_run_needs_no_models_and_creates_no_run(config):
    planned = submit(config, {"student.path": "./gone"}, dry_run=True)
    assert planned.job_id is None
    with pytest.raises(ValueError, match=r"no config\.yaml"):
        planned.run  # noqa: B018


def test_a_finished_run_needs_no_models(config, run_dir):
    run_dir.write_progress({"step": 3, "steps": 3, "done": True})
    Path(config.student.path).rename(run_dir.path / "moved")
    assert [run_here(source) for source in (config, run_dir.path, Run(run_dir.path))] == [0, 0, 0]
    with pytest.raises(ConfigError, match=r"student\.path"):
        run_here(config, {"steps": 5})


@pytest.mark.parametrize("overrides", [{"name": "007"}, ["name='007'"], "name='007'"])
def test_overrides_apply_to_a_config_object(config, overrides):
    assert submit(config, overrides, dry_run=True).run_dir.name == "007"
    assert config.name != "007"


def test_an_invalid_copy_of_a_config_is_rejected(config):
    with pytest.raises(ConfigError, match="steps: found -1"):
        submit(config.model_copy(update={"steps": -1}), dry_run=True)
    misspelled = config.batch.model_copy(update={"sise": 4})
    with pytest.raises(ConfigError, match=r"batch\.sise: "):
        submit(config.model_copy(update={"batch": misspelled}), dry_run=True)


def test_another_kind_of_config_is_a_type_error():
    with pytest.raises(TypeError, match="found EvaluateConfig"):
        run_here(EvaluateConfig.model_construct())


def test_metrics_have_a_row_per_step_and_skip_an_incomplete_line(run_dir):
    run = Run(run_dir.path)
    assert list(run.metrics()["step"]) == []
    rows = [{"step": 0, "branch": "start"}, {"step": 1, "branch": "general", "loss": 0.5}]
    run_dir.metrics_file.write_text("".join(json.dumps(row) + "\n" for row in rows) + '{"step": 2')
    metrics = run.metrics()
    assert list(metrics["step"]) == [0, 1]
    assert list(metrics["branch"]) == ["start", "general"]
    assert math.isnan(metrics["loss"][0])
    assert metrics["loss"][1] == 0.5


@pytest.mark.parametrize(
    ("export_dir", "expected"), [(None, "work/runs/tiny/export"), ("models/mine", "models/mine")]
)
def test_the_export_is_found_from_any_working_directory(
    export_dir, expected, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    tree = camopd_tree(runs_dir="work/runs", checkpoint={"export_dir": export_dir})
    config = parse(RunConfig, tree)
    RunDir.of(config).create(config)
    run = Run.of(config)
    monkeypatch.chdir(run.path)
    assert run.export_dir == tmp_path / expected


def test_a_directory_of_other_work_is_not_a_run(run_dir, tmp_path, capsys):
    (run_dir.path / "stages.json").touch()
    with pytest.raises(ValueError, match="evaluation"):
        Run(run_dir.path)
    assert run_cli("cancel", str(tmp_path / "typo")) == 2
    assert "typo: " in capsys.readouterr().err


def test_waiting_for_a_failed_run_raises_its_error(run_dir):
    failure = AttemptFailure(node=0, what="trainer-0 ran out of memory")
    begin_attempt(run_dir, "local-1").declare_outcome(failure.outcome())
    run = Run(run_dir.path)
    assert run.status().state == "failed"
    with pytest.raises(RuntimeError, match="trainer-0 ran out of memory"):
        run.wait()


@pytest.mark.integration
def test_a_submitted_config_object_is_saved_followed_and_cancelled(config, queue, tmp_path, capsys):
    submitted = submit(config, {"optimizer.lr": 1e-5, "cluster.setup": ["echo é"]})
    run = submitted.run
    assert submitted.job_id == "41"
    assert (run.config.optimizer.lr, run.config.cluster.setup) == (1e-5, ["echo é"])
    status = run.status()
    assert (status.state, status.step, status.steps, status.done) == ("queued", 0, 3, False)
    with pytest.raises(ValueError, match="job 41 is PENDING"):
        submit(run)
    with pytest.raises(TimeoutError):
        run.wait(0.05, poll_s=0.01)
    queue.write_text("40 40 RUNNING\n41 41 PENDING\n")
    assert run_cli("cancel", str(run.path)) == 0
    assert capsys.readouterr().out.endswith(" 41\n")
    assert (tmp_path / "cancelled").read_text() == "41\n"
    with pytest.raises(RuntimeError, match="step 0 of 3"):
        run.wait()
    assert run_cli("cancel", str(run.path)) == 0
    assert "nothing to cancel" in capsys.readouterr().out


@pytest.mark.integration
@pytest.mark.parametrize(
    ("tasks", "expected"), [("41 41\n", "41"), ("42 41_0\n41 41_1\n", "41_1"), ("41 41+0\n", "41")]
)
def test_a_job_from_the_users_own_script_is_cancelled_without_the_rest_of_its_array(
    tasks, expected, run_dir, queue, tmp_path
):
    begin_attempt(run_dir, "41-0-0")
    queue.write_text("41 41 RUNNING\n")
    (tmp_path / "tasks").write_text(tasks)
    assert Run(run_dir.path).cancel() == megadistill.Cancelled(jobs=(expected,))
    assert (tmp_path / "cancelled").read_text() == f"{expected}\n"
    assert not run_dir.stop_file.exists()  # which would make the job requeue itself


@pytest.mark.integration
def test_a_failed_run_that_is_submitted_again_is_queued(run_dir, queue):
    begin_attempt(run_dir, "7-0-0").declare_outcome(AttemptFailure(node=0, what="crash").outcome())
    status = submit(run_dir.path).run.status()
    assert status.state == "queued"
    assert "crash" in status.error


@pytest.mark.integration
def test_a_job_that_has_moved_on_to_other_work_is_not_cancelled(run_dir, queue):
    begin_attempt(run_dir, "41-0-0").declare_outcome(AttemptFailure(node=0, what="crash").outcome())
    queue.write_text("41 41 RUNNING\n")
    assert Run(run_dir.path).cancel() == megadistill.Cancelled()


@pytest.mark.integration
def test_cancel_does_not_claim_success_if_slurm_fails(run_dir, queue, tmp_path, capsys):
    begin_attempt(run_dir, "41-0-0")
    queue.write_text("41 41 RUNNING\n")
    make_command(tmp_path / "bin", "scancel", "echo Access denied >&2; exit 1")
    assert run_cli("cancel", str(run_dir.path)) == 2
    assert "Access denied" in capsys.readouterr().err


@pytest.mark.integration
def test_cancel_ends_the_jobs_of_a_campaign(queue, tmp_path, capsys):
    stage = {"command": "config", "args": ["schema"]}
    stages = {"first": stage, "second": stage | {"needs": ["first"]}}
    file = tmp_path / "small.yaml"
    file.write_text(yaml.safe_dump({"name": "small", "runs_dir": str(tmp_path), "stages": stages}))
    campaign = Campaign.load(file)
    campaign.begin()
    add_job(campaign.root / "stages" / "first", "7")
    add_job(campaign.root / "stages" / "second", "8")
    queue.write_text("7 7 RUNNING\n8 8 PENDING\n9 9 RUNNING\n")
    assert run_cli("cancel", str(campaign.root)) == 0
    assert capsys.readouterr().out.endswith(" 8, 7\n")
    assert (tmp_path / "cancelled").read_text() == "8 7\n"
    assert run_cli("cancel", str(campaign.root)) == 0
    assert "nothing to cancel" in capsys.readouterr().out


@pytest.mark.integration
def test_a_local_run_is_cancelled_resumed_and_waited_for(config, fake_roles):
    path = RunDir.of(config).path
    (path / "parts").mkdir(parents=True)
    (path / "parts" / "trainer-0").write_text("work 600")

    def once_attempt_trains(attempt, action):
        log = path / "logs" / f"trainer-0.{attempt}.log"
        deadline = time.monotonic() + 60
        while not (log.exists() and "plays" in log.read_text()):
            assert time.monotonic() < deadline
            time.sleep(0.02)
        return action(Run(path))

    with ThreadPoolExecutor() as threads:
        cancelled = threads.submit(once_attempt_trains, 0, Run.cancel)
        assert run_here(config, {"seed": 7}) == 75
        assert cancelled.result() == megadistill.Cancelled(stop_requested=True)
        run = Run.of(config)
        assert (run.status().state, run.config.seed) == ("stopped", 7)

        (path / "parts" / "trainer-0").write_text(f"work {run.status().step + 3}")
        finished = threads.submit(once_attempt_trains, 1, partial(Run.wait, poll_s=0.02))
        assert run_here(run) == 0
        assert finished.result().done
