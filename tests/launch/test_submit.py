import os
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from megadistill.config import RunConfig, load
from megadistill.launch import gang, slurm, submit
from megadistill.launch.rundir import RunDir
from megadistill.launch.sbatch_options import sbatch_parameters
from tests.launch.configs import make_config, write_config
from tests.launch.test_stages import items_shard, stage

ROOT = Path(__file__).parents[2]


def test_a_dry_run_shows_script_and_layout_without_slurm(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    cluster = {
        "nodes": 4,
        "gpus_per_node": 8,
        "rollout_nodes": 2,
        "partition": "hopper",
        "account": "an account",
        "cpus_per_node": 96,
        "time_minutes": 90,
        "signal_seconds": 120,
        "setup": ["module load cuda"],
    }
    config = write_config(tmp_path, rollout={"engines": 16}, cluster=cluster)
    submitted = submit(config, ["parallel.tp=4"], dry_run=True)
    assert submitted.job_id is None
    assert submitted.log is None
    assert submitted.run_dir == tmp_path / "runs" / "launch"
    assert not submitted.run_dir.exists()
    lines = submitted.script.splitlines()
    for line in (
        "#SBATCH --job-name=launch",
        "#SBATCH --nodes=4",
        "#SBATCH --ntasks-per-node=1",
        "#SBATCH --gpus-per-node=8",
        "#SBATCH --cpus-per-task=96",
        "#SBATCH --partition=hopper",
        "#SBATCH --account='an account'",
        "#SBATCH --exclusive",
        "#SBATCH --mem=0",
        "#SBATCH --requeue",
        "#SBATCH --signal=USR1@120",
        "#SBATCH --open-mode=append",
        "#SBATCH --time=90",
        "module load cuda",
        "export SUBMITIT_PREEMPT_SIGNAL=USR1",
        "export SLURM_OOM_KILL_STEP=0",
    ):
        assert line in lines
    assert not any("qos" in line or "wckey" in line for line in lines)
    assert "--kill-on-bad-exit=0" in next(line for line in lines if line.startswith("srun"))
    assert "16 trainer rank(s), 16 engine(s), 4 node(s)" in submitted.layout
    printed = capsys.readouterr().out
    assert submitted.script in printed
    assert submitted.layout in printed


def test_a_cpu_run_asks_for_no_gpu_and_may_share_its_node(tmp_path: Path) -> None:
    cluster = make_config(cluster={"exclusive": False}).cluster
    parameters = sbatch_parameters("run", cluster, tmp_path)
    executor = slurm.GangExecutor(tmp_path)
    executor.update_parameters(**parameters)
    script = executor.script()
    assert not any(word in script for word in ("gpus", "exclusive", "--mem"))
    cluster = cluster.model_copy(update={"memory_gib": 48})
    assert sbatch_parameters("run", cluster, tmp_path)["mem"] == "48G"


def test_invalid_submission_settings_are_rejected_with_their_key(tmp_path: Path) -> None:
    config = write_config(tmp_path)
    with pytest.raises(ValueError, match=r"cluster\.qos: found 'a.nb', expected one line"):
        submit(config, ['cluster.qos="a\\nb"'], dry_run=True)
    with pytest.raises(ValueError, match=r"cluster\.rollout_nodes: \D*2"):
        submit(config, ["cluster.nodes=2", "cluster.rollout_nodes=2"], dry_run=True)


@pytest.mark.integration
def test_launch_imports_without_torch() -> None:
    code = "import sys, megadistill.launch; sys.exit('torch' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True, cwd=ROOT)


def test_exit_codes_map_to_submitit_results(monkeypatch: pytest.MonkeyPatch) -> None:
    def leave(code: int) -> None:
        raise SystemExit(code)

    monkeypatch.setattr(os, "_exit", leave)
    assert gang.leave_unless_done(0) == 0
    with pytest.raises(RuntimeError, match="exit code 1"):
        gang.leave_unless_done(1)
    with pytest.raises(SystemExit, match="75"):
        gang.leave_unless_done(75)


def make_command(directory: Path, name: str, body: str) -> None:
    (directory / name).write_text(f"#!/bin/bash\n{body}\n")
    (directory / name).chmod(0o755)


@pytest.mark.integration
def test_user_output_format_variables_do_not_hide_jobs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_command(tmp_path, "squeue", 'env >"$0.env"; echo "41 41 PENDING"')
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    monkeypatch.setenv("SQUEUE_FORMAT", "%i")
    monkeypatch.setenv("SQUEUE_STATES", "RUNNING")
    monkeypatch.setenv("SLURM_CONF", "/etc/slurm.conf")
    assert slurm.live_jobs() == {"41": "PENDING"}
    seen = (tmp_path / "squeue.env").read_text()
    assert "SQUEUE" not in seen
    assert "SLURM_CONF=/etc/slurm.conf" in seen


def test_a_job_does_not_inherit_variables_that_override_its_script(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name in list(os.environ):
        if name.startswith(("SBATCH_", "SLURM_", "SQUEUE_")):
            monkeypatch.delenv(name)
    hostile = {
        "SBATCH_EXPORT": "NONE",
        "SBATCH_TIMELIMIT": "1",
        "SBATCH_ARRAY_INX": "0-3",
        "SBATCH_NO_REQUEUE": "1",
        "SRUN_CPUS_PER_TASK": "9",
        "SQUEUE_FORMAT": "%i",
    }
    chosen = {"SBATCH_ACCOUNT": "me", "SBATCH_PARTITION": "short", "SLURM_CONF": "/slurm.conf"}
    for name, value in {**hostile, **chosen}.items():
        monkeypatch.setenv(name, value)
    with slurm.job_environment():
        left = {k: v for k, v in os.environ.items() if k.startswith(("SBATCH_", "SLURM_", "S"))}
        assert {k: v for k, v in left.items() if k in {**hostile, **chosen}} == chosen
    assert all(os.environ[name] == value for name, value in hostile.items())


@pytest.mark.integration
def test_the_sacct_shim_is_used_only_when_sacct_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = f"{tmp_path}:/usr/bin:/bin"
    monkeypatch.setenv("PATH", path)
    make_command(tmp_path, "sacct", "exit 0")
    slurm.make_sacct_usable()
    assert os.environ["PATH"] == path
    make_command(tmp_path, "sacct", "echo accounting storage is disabled >&2; exit 1")
    make_command(tmp_path, "squeue", "exit 0")
    slurm.make_sacct_usable()
    assert os.environ["PATH"] == f"{slurm.NO_ACCOUNTING}:{path}"
    slurm.make_sacct_usable()
    assert os.environ["PATH"] == f"{slurm.NO_ACCOUNTING}:{path}"


@pytest.mark.integration
def test_the_sacct_shim_prints_the_format_that_submitit_expects(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    states = ["7|RUNNING|node1", "8_0|SIGNALING|n[1-2]", "8_1|REQUEUE_HOLD|", "17|FAILED|n1"]
    make_command(tmp_path, "squeue", f"printf '%s\\n' {' '.join(repr(line) for line in states)}")
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    command = [str(slurm.NO_ACCOUNTING / "sacct"), "-o", "JobID,State,NodeList", "--parsable2"]
    answer = subprocess.run(
        [*command, "-j", "7", "-j", "8"], check=True, capture_output=True, text=True
    )
    assert answer.stdout.splitlines() == [
        "JobID|State|NodeList",
        "7|RUNNING|node1",
        "8_0|RUNNING|n[1-2]",
        "8_1|PENDING|",
    ]
    refused = subprocess.run(command, check=False, capture_output=True, text=True)
    assert refused.returncode == 1
    assert "no accounting" in refused.stderr


def test_a_queued_run_is_submitted_from_its_own_directory(tmp_path: Path) -> None:
    config = make_config(runs_dir=str(tmp_path))
    run = RunDir.of(config)
    run.create(config)
    assert submit(run.path, dry_run=True).run_dir == run.path


@pytest.mark.integration
def test_an_unavailable_squeue_gives_a_single_error_message(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(ValueError, match=r"squeue: .*not found"):
        slurm.live_jobs()
    (tmp_path / "squeue").write_text("#!/bin/sh\necho 'Unable to contact' >&2\nexit 1\n")
    (tmp_path / "squeue").chmod(0o755)
    with pytest.raises(ValueError, match=r"failed for 0 s \(Unable to contact\).*SLURM_CONF"):
        slurm.live_jobs(0.0)


REFUSED = "sbatch: error: invalid partition specified: nowhere"


@pytest.mark.integration
def test_a_slurm_rejection_is_reported_verbatim_and_leaves_no_run(
    refusing: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config = write_config(refusing)
    with pytest.raises(slurm.SubmissionError) as raised:
        submit(config, check=False)
    assert str(raised.value) == REFUSED
    assert capsys.readouterr() == ("", "")
    assert not (refusing / "runs" / "launch").exists()
    begun = RunDir(refusing / "runs" / "launch")
    begun.create(load(RunConfig, config))
    with pytest.raises(ValueError, match="invalid partition"):
        submit(config, check=False)
    assert begun.config_file.exists()  # it was there before


@pytest.mark.integration
def test_without_slurm_a_submission_is_rejected_in_one_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(slurm.SubmissionError, match=r"^sbatch: .*not found"):
        submit(write_config(tmp_path), check=False)
    assert not (tmp_path / "runs" / "launch").exists()


CONFIG = "SLURM_VERSION           = 23.11.4\\nMaxArraySize            = {size}\\n"


@pytest.mark.parametrize(("size", "room"), [(1001, 1000), (5, 4), (0, 1)])
@pytest.mark.integration
def test_the_maximum_array_size_is_queried_from_slurm(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int, room: int
) -> None:
    make_command(tmp_path, "scontrol", f"[[ $2 == config ]] && printf '{CONFIG.format(size=size)}'")
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    assert slurm.array_room(None) == room


@pytest.mark.integration
def test_the_maximum_array_size_falls_back_to_the_slurm_default(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_command(tmp_path, "scontrol", "exit 1")
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    assert slurm.array_room(None) == 1000


@pytest.mark.integration
def test_an_unresponsive_squeue_is_logged_once_and_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    asked = f"echo >>{tmp_path}/asked; (( $(wc -l <{tmp_path}/asked) > 2 )) || exit 1"
    make_command(tmp_path, "squeue", f"{asked}; echo '41 41 PENDING'")
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    monkeypatch.setattr(slurm, "WAIT_POLL_S", 0.01)
    assert slurm.live_jobs() == {"41": "PENDING"}
    (message,) = caplog.messages
    assert re.search("squeue.*600 s", message)


@pytest.mark.integration
def test_no_job_pickles_a_path_because_its_module_depends_on_the_python_version(refusing):
    make_command(refusing / "bin", "sbatch", "echo Submitted batch job 7")
    for name in ("scontrol", "sacctmgr"):
        make_command(refusing / "bin", name, "exit 1")
    submit(write_config(refusing), check=False)
    stage(refusing, [items_shard(refusing, 0)]).submit({})
    pickles = [file.read_bytes() for file in refusing.rglob("*_submitted.pkl")]
    assert [b"pathlib" in pickled for pickled in pickles] == [False] * 2


def test_a_long_wait_queries_the_queue_once_a_minute(monkeypatch):
    pauses = []
    monkeypatch.setattr(slurm, "time", SimpleNamespace(sleep=pauses.append))
    waiting = slurm.QueueWait()
    while sum(pauses) < 3600:
        waiting.pause({})
    assert (pauses[0], pauses[-1]) == (5, 60)
