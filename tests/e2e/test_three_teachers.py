"""Three branches with three teachers, one of another size, on Slurm. `--all` adds a kill."""

import sys
from collections import Counter
from functools import partial
from pathlib import Path

import pyarrow.parquet as pq
import pytest
import torch
from transformers import AutoModelForCausalLM

from megadistill.commands.verify.small_run import (
    kill_when,
    losses,
    make_model,
    make_models,
    save_model,
    start,
    train_command,
    write_prompts,
    write_run,
)
from megadistill.common.metrics import read_metrics
from megadistill.evaluate.report.page import write_page
from megadistill.launch.rundir import RunDir, is_whole
from tests.e2e.local_slurm import shared_cluster
from tests.helpers.shared_jobs import needed_jobs
from tests.helpers.tiny import Tree

pytestmark = [pytest.mark.vllm, pytest.mark.megatron, pytest.mark.multi, pytest.mark.slow]

BRANCHES = ("general", "medical", "law")
NUM_STEPS = 10
SAVED_STEP = 5
REPEATED_STEPS = (6, 7)  # The remaining steps leave time for the kill.


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("three")
    # The students have more ids than words, the third teacher has none of these.
    make_models(directory, partial(make_model, vocab_size=256))
    torch.manual_seed(1)
    save_model(make_model(hidden_size=96, num_hidden_layers=2), directory / "law")
    write_prompts(directory / "law.jsonl", 100)
    return directory


def write_family(folder: Path, name: str) -> Path:
    """JSD over every id, shares that are found anew at every step, two responses a prompt."""
    teachers = {"general": "general", "medical": "domain", "law": "law"}
    branches: Tree = {
        name: {"pool": name, "teacher": teacher, "role": "preserve", "mass": 0.9}
        for name, teacher in teachers.items()
    }
    branches["general"] |= {"role": "recover", "scale": 2.0}
    return write_run(
        folder,
        name,
        steps=NUM_STEPS,
        teachers={name: {"path": str(folder / name)} for name in teachers.values()},
        algorithm={
            "kind": "mopd",
            "branches": branches,
            "schedule": {
                "kind": "velocity",
                "every": 1,
                "first": 1,
                "temperature": 0.1,
                "floor": 0.2,
            },
            "loss": {"kind": "jsd", "beta": 0.5},
        },
        data={
            "max_prompt_tokens": 64,
            "heldout_fraction": 0.2,
            "pools": {
                pool: {"sources": [{"kind": "file", "path": str(folder / f"{pool}.jsonl")}]}
                for pool in BRANCHES
            },
        },
        batch={"size": 6, "responses": 2, "micro_batch_tokens": 64},
        parallel={"dp": 2},
        evaluate={"every": 0},
        checkpoint={"every": SAVED_STEP},
    )


@pytest.fixture(scope="module")
def before_kill(folder: Path) -> Tree:
    """The steps that a local run had taken beyond its checkpoint when it was killed."""
    run = RunDir(folder / "runs" / "three")
    files = [run.rollout_file(step) for step in REPEATED_STEPS]

    def has_logged() -> bool:
        is_written = is_whole(run.checkpoint(SAVED_STEP)) and all(map(Path.exists, files))
        return is_written and len(losses(run)) >= REPEATED_STEPS[-1]

    kill_when(start(train_command(write_family(folder, "three"))), has_logged)
    steps = repeated_steps(run)
    for file in files:
        file.unlink()  # The resumed run must write its own.
    return steps


@pytest.fixture(scope="module")
def on_slurm(folder: Path, request) -> RunDir:
    if "kill" in needed_jobs(request):
        request.getfixturevalue("before_kill")
    config = write_family(folder, "three")
    with shared_cluster(MEGADISTILL_PYTHON=sys.executable) as cluster:
        job = cluster.call(
            *("sbatch", "--parsable", f"--output={folder}/job.log"),
            *("slurm/camopd_medical.sh", str(config)),
        )
        cluster.wait_for_state(job, "COMPLETED", "FAILED", patience_s=800)
        assert cluster.state(job) == "COMPLETED", (folder / "job.log").read_text()[-4000:]
    return RunDir(folder / "runs" / "three")


@pytest.mark.slurm
@pytest.mark.timeout(1800)
def test_three_teachers_train_and_export_on_slurm(on_slurm: RunDir) -> None:
    rows = read_metrics(on_slurm.metrics_file)[1:]
    assert len(rows) == NUM_STEPS
    for row in rows:
        assert sorted(row["branch"].split("+")) == sorted(BRANCHES)
        shares = [row[f"{name}/token_share"] for name in BRANCHES]
        assert sum(shares) == pytest.approx(1)
        assert row["divergence"] > 0
        assert sum(row[f"{name}/schedule_share"] for name in BRANCHES) == pytest.approx(1)
    prompts: set[tuple[int, ...]] = set()
    for step in range(1, NUM_STEPS + 1):
        found = pq.read_table(on_slurm.rollout_file(step)).to_pylist()
        assert len(found) == 12
        ids = [row["prompt_id"] for row in found]
        assert ids[::2] == ids[1::2]
        counts = Counter(row["branch"] for row in found)
        prompts.add(tuple(counts[name] for name in BRANCHES))
    assert len(prompts) > 1  # the shares have moved
    student = AutoModelForCausalLM.from_pretrained(on_slurm.export)
    assert student.config.hidden_size == 64


@pytest.mark.slurm
@pytest.mark.timeout(1800)
def test_the_report_page_shows_all_three_branches(on_slurm: RunDir, tmp_path: Path) -> None:
    write_page(on_slurm, tmp_path / "page.html")
    text = (tmp_path / "page.html").read_text()
    assert all(name in text for name in BRANCHES)


@pytest.mark.slurm
@pytest.mark.timeout(1800)
@pytest.mark.extended
@pytest.mark.needs("kill")
def test_a_kill_changes_neither_draws_nor_losses(
    folder: Path, before_kill: Tree, on_slurm: RunDir
) -> None:
    assert f"resuming after step {SAVED_STEP}" in (folder / "job.log").read_text()
    assert repeated_steps(on_slurm) == before_kill


def repeated_steps(run: RunDir) -> Tree:
    """Read the losses of `REPEATED_STEPS`, and the branch, prompt and score of their rollouts."""
    columns = ["branch", "prompt_id", "score"]
    tables = [pq.read_table(run.rollout_file(step), columns=columns) for step in REPEATED_STEPS]
    return {
        "losses": [losses(run)[step - 1] for step in REPEATED_STEPS],
        "draws": [table.to_pylist() for table in tables],
    }
