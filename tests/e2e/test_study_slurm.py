"""A study on a real Slurm, cancelled in the middle of a run: the same table as one that was left alone."""

import json
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from megadistill.commands.verify.small_run import WORDS, make_model, save_model
from megadistill.launch.rundir import RunDir
from megadistill.launch.workflow.records import read_plan
from megadistill.launch.workflow.submit import cancel
from tests.e2e.local_slurm import Cluster, shared_cluster, used_here, wait_until
from tests.helpers.tiny import sft_tree

pytestmark = [pytest.mark.slurm, pytest.mark.megatron]

STEPS = 12


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with shared_cluster(OMP_NUM_THREADS="1") as started, used_here(started):
        yield started


def write_study(folder: Path) -> Path:
    """Two learning rates of an SFT with nothing but a trainer, measured on held-out answers."""
    save_model(make_model(num_layers=1), folder / "model")
    pools = {}
    for pool, first in (("general", 0), ("medical", 50)):
        texts = [
            " ".join(WORDS[(first + 7 * n + 3 * k) % 200] for k in range(6)) for n in range(40)
        ]
        rows = [
            {"id": f"{pool}{n}", "prompt": text, "answer": text} for n, text in enumerate(texts)
        ]
        (folder / f"{pool}.jsonl").write_text("\n".join(map(json.dumps, rows)))
        source = {"kind": "file", "path": str(folder / f"{pool}.jsonl"), "answer": "answer"}
        pools[pool] = {"sources": [source]}
    run = sft_tree(
        steps=STEPS,
        precision="fp32",
        student={"path": str(folder / "model")},
        data={"max_prompt_tokens": 64, "heldout_fraction": 0.3, "pools": pools},
        evaluate={"every": 6, "answers": {pool: {"pool": pool, "prompts": 4} for pool in pools}},
        checkpoint={"every": 1, "export": False},
        cluster={"exclusive": False, "cpus_per_node": 1, "gpus_per_node": 0},
    )
    (folder / "run.yaml").write_text(yaml.safe_dump(run))
    study = {
        "name": "small",
        "runs_dir": str(folder / "runs"),
        "methods": {
            "slow": [str(folder / "run.yaml"), "optimizer.lr=1e-3"],
            "quick": [str(folder / "run.yaml"), "optimizer.lr=1e-2"],
        },
        "seeds": [3],
        "trade": ["general/nll", "medical/nll"],
        "concurrency": 1,
        "cluster": {"nodes": 1, "partition": "main", "time_minutes": 20, "exclusive": False},
    }
    (folder / "study.yaml").write_text(yaml.safe_dump(study, sort_keys=False))
    return folder / "study.yaml"


def megadistill(cluster: Cluster, *words: str) -> str:
    return cluster.call(sys.executable, "-m", "megadistill", *words)


def test_a_canceled_study_resumes_and_produces_the_same_table(
    cluster: Cluster, tmp_path: Path
) -> None:
    file = write_study(tmp_path)
    root = tmp_path / "runs" / "small"
    second = RunDir(root / "runs" / "quick-s3")
    megadistill(cluster, "study", str(file))
    wait_until(lambda: bool(second.whole_checkpoints()))
    cancel([stage.root for stage in read_plan(root).stages])  # a command would start too slowly
    assert 0 < second.read_progress().step < STEPS
    first_done = RunDir(root / "runs" / "slow-s3").progress_file.stat().st_mtime
    megadistill(cluster, "study", str(file))
    wait_until(lambda: (root / "report" / "table.md").exists() and "0 of 1" not in table(root))
    assert second.num_attempts == 2
    assert RunDir(root / "runs" / "slow-s3").progress_file.stat().st_mtime == first_done
    assert {stage.name for stage in read_plan(root).stages} == {"slow-s3", "quick-s3", "page"}

    megadistill(cluster, "study", str(file), "name=alone", "--local")
    assert table(tmp_path / "runs" / "alone") == table(root)


def table(root: Path) -> str:
    return (root / "report" / "table.md").read_text()
