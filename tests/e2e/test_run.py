"""The whole run, as a user starts it: resumed after kills, and in other layouts."""

import gzip
import math
import sys
from pathlib import Path

import pyarrow.parquet as pq
import pytest
import torch
from transformers import AutoModelForCausalLM

from megadistill import megatron_to_hf
from megadistill.commands.verify.small_run import (
    finish,
    kill_when,
    losses,
    make_models,
    start,
    train_command,
    write_run,
)
from megadistill.common.metrics import read_metrics
from megadistill.launch.rundir import RunDir, is_whole
from tests.e2e.local_slurm import shared_cluster
from tests.forking.proxy import COLD
from tests.models.convert.conftest import assert_same, read_all

EXAMPLE = Path(__file__).parents[2] / "docs" / "examples" / "own_run.py"

pytestmark = [pytest.mark.vllm, pytest.mark.megatron, pytest.mark.multi, pytest.mark.slow]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("e2e")
    make_models(directory)
    return directory


@pytest.fixture(scope="module")
def said(folder: Path) -> str:
    """What the Python example of the documentation says of the run `undisturbed`, of one trainer process."""
    kept = {"every": 1, "keep": 2, "export_every": 2}
    config = write_run(folder, "undisturbed", steps=5, checkpoint=kept)
    # This run starts cold, so the comparisons with it also show that forking changes no number.
    # Neither do the variables that other trainers' images and launchers leave behind.
    variables = [f"{COLD}=megadistill", "NVTE_FLASH_ATTN=0", "TORCHELASTIC_USE_AGENT_STORE=True"]
    return finish(start(["env", *variables, sys.executable, str(EXAMPLE), str(config)]))


@pytest.fixture(scope="module")
def undisturbed(folder: Path, said: str) -> RunDir:
    """A run that nothing disturbed."""
    return RunDir(folder / "runs" / "undisturbed")


@pytest.mark.timeout(1200)
def test_the_python_example_trains_and_reads_its_metrics(said: str) -> None:
    assert "1 trainer rank(s), 1 engine(s), 1 node(s)" in said  # planned, before it ran
    assert "step 1: general, loss " in said
    assert "NVTE_FLASH_ATTN=0" in said


@pytest.mark.timeout(1200)
def test_a_run_writes_metrics_rollouts_and_a_loadable_student(undisturbed: RunDir) -> None:
    rows = read_metrics(undisturbed.metrics_file)
    assert [row["step"] for row in rows] == [0, 1, 2, 3, 4, 5]
    branches = ["general", "domain", "general", "domain", "general"]
    assert [row["branch"] for row in rows[1:]] == branches
    assert all(math.isfinite(row["loss"]) for row in rows[1:])
    assert all(0 < row["train/mfu"] < 1 for row in rows[1:])
    assert [step for step, _ in undisturbed.whole_checkpoints()] == [4, 5]
    rollouts = pq.read_table(undisturbed.rollout_file(3)).to_pylist()
    assert len(rollouts) == 4
    assert {row["policy_version"] for row in rollouts} == {2}
    assert any(row["selected"] for row in rollouts)
    student = AutoModelForCausalLM.from_pretrained(undisturbed.export)
    before = AutoModelForCausalLM.from_pretrained(undisturbed.step_export(2))
    assert student.num_parameters() == before.num_parameters() > 0
    assert not torch.equal(student.lm_head.weight, before.lm_head.weight)
    assert undisturbed.read_progress().done


@pytest.fixture(scope="module")
def killed(folder: Path) -> RunDir:
    """A run that was killed three times, and has ended after four steps."""
    config = write_run(folder, "killed")
    run = RunDir(folder / "runs" / "killed")

    def logged() -> int:
        return len(read_metrics(run.metrics_file))

    # While it samples for step 2: the checkpoint before is whole, no weights have come of it.
    kill_when(start(train_command(config)), lambda: is_whole(run.checkpoint(1)))
    assert not (run.weights / "version-000002").exists()
    # While it publishes what step 2 made, as files: they are there, the step is not logged yet.
    by_files = [*train_command(config), "rollout.weight_sync=files"]
    kill_when(start(by_files), (run.weights / "version-000002").exists)
    assert logged() == 2
    # While it writes the checkpoint of step 3, after weights that the engine read in the trainer's memory.
    by_memory = [*train_command(config), "rollout.weight_sync=ipc"]
    kill_when(start(by_memory), run.checkpoint(3).exists)
    assert logged() == 4
    assert not is_whole(run.checkpoint(3))
    finish(start(train_command(config)))
    return run


@pytest.mark.timeout(1800)
def test_a_run_killed_three_times_matches_an_uninterrupted_run(
    killed: RunDir, undisturbed: RunDir
) -> None:
    assert losses(killed)[:4] == losses(undisturbed)[:4]
    measured = [
        read_metrics(run.metrics_file)[4]["heldout/general/reverse_kl"]
        for run in (killed, undisturbed)
    ]
    assert measured[0] == measured[1]


@pytest.mark.timeout(1800)
def test_a_finished_run_can_be_extended_with_a_different_parallel_layout(
    killed: RunDir, undisturbed: RunDir
) -> None:
    output = finish(start([*train_command(killed.path), "steps=5", "parallel.tp=2"]))
    assert "HTTP Request" not in output  # the log is for people
    found, expected = losses(killed), losses(undisturbed)
    assert found[:4] == expected[:4]
    assert found[4] == pytest.approx(expected[4], rel=1e-3, abs=1e-6)
    assert killed.step_export(4).is_dir()
    converted = megatron_to_hf(killed.checkpoint(5), killed.path.with_name("converted"))
    assert_same(read_all(converted), read_all(killed.export))
    assert len(list((killed.path / "logs").glob("trainer-1.*"))) == 1


@pytest.mark.timeout(1200)
def test_a_profiling_run_leaves_only_the_profile(folder: Path) -> None:
    config = write_run(folder, "tried")
    output = finish(
        start([sys.executable, "-m", "megadistill", "profile", str(config), "--steps=1"])
    )
    assert (
        "aten::" in output
    )  # which are the slowest of so small a model is up to the machine's load
    assert {"rollout", "score", "train", "publish"} <= set(output.split())
    left = folder / "runs" / "tried.profile"
    assert sorted(file.name for file in left.iterdir()) == ["summary.txt", "trace.json.gz"]
    assert b'"aten::mm"' in gzip.decompress((left / "trace.json.gz").read_bytes())
    assert not [path for path in left.parent.iterdir() if "tried" in path.name and path != left]


@pytest.mark.slurm
@pytest.mark.timeout(1800)
@pytest.mark.core
def test_a_slurm_job_on_four_nodes_gives_the_losses_of_one_process(
    folder: Path, undisturbed: RunDir
) -> None:
    config = write_run(folder, "parallel", parallel={"pp": 2, "dp": 2})
    run = RunDir(folder / "runs" / "parallel")
    with shared_cluster(MEGADISTILL_PYTHON=sys.executable) as cluster:
        job = cluster.call(
            *("sbatch", "--parsable", f"--output={folder}/job.log"),
            *("slurm/camopd_medical.sh", str(config)),
        )
        cluster.wait_for_state(job, "COMPLETED", "FAILED", patience_s=800)
        assert cluster.state(job) == "COMPLETED", (folder / "job.log").read_text()[-4000:]
    assert len(list((run.path / "logs").glob("trainer-*"))) == 4
    found, expected = losses(run), losses(undisturbed)[:4]
    assert len(found) == len(expected) == 4
    for (step, loss, norm), (_, expected_loss, expected_norm) in zip(found, expected, strict=True):
        assert loss == pytest.approx(expected_loss, rel=1e-4, abs=1e-6), step
        assert norm == pytest.approx(expected_norm, rel=1e-3), step
