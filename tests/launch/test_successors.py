"""Jobs that continue through successors, with stand-ins for Slurm's commands."""

import subprocess

import pytest

from megadistill.config.cluster import ClusterConfig
from megadistill.launch import slurm
from megadistill.launch.sbatch_options import setup_lines
from megadistill.launch.workflow.stages import StageRecord, add_job
from megadistill.launch.workflow.submit import queued_jobs
from tests.launch.test_submit import make_command


@pytest.mark.integration
@pytest.mark.parametrize("is_array", [False, True])
def test_successors_count_their_restarts_without_inheriting_variables(tmp_path, is_array):
    lines = setup_lines(ClusterConfig(requeue=False), tmp_path)
    task = 'echo "$SLURM_RESTART_COUNT"; touch "$MEGADISTILL_REQUEUE"; exit 75'
    make_command(tmp_path, "job", "\n".join([*lines, task]))
    make_command(tmp_path, "squeue", ":")
    (tmp_path / f"{'7_3' if is_array else '7'}_submitted.pkl").touch()
    counts = []
    for job in (7, 8, 9):
        make_command(tmp_path, "sbatch", f"echo {job + 1}")
        variables = {
            "PATH": f"{tmp_path}:/usr/bin:/bin",
            "SLURM_SUBMIT_DIR": tmp_path,
            "SLURM_JOB_ID": str(job),
        }
        if is_array:
            variables |= {"SLURM_ARRAY_JOB_ID": str(job), "SLURM_ARRAY_TASK_ID": "3"}
        output = subprocess.check_output([tmp_path / "job"], env=variables, text=True)
        counts.append(output.splitlines()[0])
    assert counts == ["0", "1", "2"]


def end_job_7(folder, sbatch, **variables):
    """Run a job that asks for a successor, while job 9 needs it. Return its exit code."""
    lines = setup_lines(ClusterConfig(requeue=False), folder)
    make_command(folder, "job", "\n".join([*lines, 'touch "$MEGADISTILL_REQUEUE"; exit 75']))
    make_command(folder, "sbatch", sbatch)
    make_command(folder, "squeue", "echo '9 afterok:70(unfulfilled),afterok:7(unfulfilled)'")
    make_command(folder, "scontrol", 'echo "$@" >updates')
    make_command(folder, "sleep", ":")
    for job in ("7", "7_3"):
        (folder / f"{job}_submitted.pkl").touch()
    variables |= {
        "PATH": f"{folder}:/usr/bin:/bin",
        "SLURM_SUBMIT_DIR": folder,
        "SLURM_JOB_ID": "7",
    }
    return subprocess.call([folder / "job"], env=variables, cwd=folder)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("error", "retries"),
    [
        ("Unable to contact slurm controller (connect failure)", True),
        ("Socket timed out on send/recv operation", False),
    ],
)
def test_a_submission_is_repeated_only_if_it_never_reached_slurm(tmp_path, capfd, error, retries):
    code = end_job_7(
        tmp_path, f"[[ -e tried ]] && exec echo 8; touch tried; echo '{error}' >&2; exit 1"
    )
    assert (code == 0) == (tmp_path / "7_successor_8").exists() == retries
    assert error in capfd.readouterr().err


@pytest.mark.integration
@pytest.mark.parametrize(
    ("variables", "condition"), [({}, "afterany"), ({"SLURM_ARRAY_TASK_ID": "3"}, "afterok")]
)
def test_only_an_array_must_still_succeed_once_it_has_a_successor(tmp_path, variables, condition):
    assert end_job_7(tmp_path, "echo 8", **variables) == 0
    expected = f"update JobId=9 Dependency=afterok:70,{condition}:7,afterok:8\n"
    assert (tmp_path / "updates").read_text() == expected


def test_a_successor_submitted_during_the_query_counts_as_queued(tmp_path, monkeypatch):
    def hand_over(*_):
        add_job(tmp_path, "8")
        return {"8": "PENDING"}

    add_job(tmp_path, "7")
    monkeypatch.setattr(slurm, "settled_jobs", hand_over)
    assert queued_jobs([StageRecord(name="stage", root=tmp_path)]) == ["8"]
