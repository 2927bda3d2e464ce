"""Evaluations of a scripted endpoint, and a diagnosis of tiny models, under a real Slurm."""

import json
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from megadistill.commands.cli import main
from megadistill.config import EvaluateConfig, dump, parse
from megadistill.evaluate.abilities import ABILITIES
from megadistill.launch.workflow.stages import read_jobs
from megadistill.launch.workflow.status import read_states
from tests.e2e.local_slurm import Cluster, shared_cluster, used_here, wait_until
from tests.evaluate.test_evaluation import medqa_row
from tests.inference.scripted import Endpoint, endpoint_tree
from tests.recipes.diagnose.models import write_letter_model, write_negating_adapter

pytestmark = pytest.mark.slurm
STAGES = ("generate", "score", "result")
SHARED = {"exclusive": False, "cpus_per_node": 1, "time_minutes": 30, "signal_seconds": 60}


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with shared_cluster() as started, used_here(started):
        yield started


@pytest.fixture
def endpoint() -> Iterator[Endpoint]:
    server = Endpoint(answer)
    yield server
    server.stop()


@pytest.fixture
def config(tmp_path: Path, endpoint: Endpoint) -> Path:
    """An evaluation of eight questions in two shards."""
    file = tmp_path / "medqa.jsonl"
    file.write_text("".join(json.dumps(medqa_row(number)) + "\n" for number in range(8)))
    tree = {
        "name": "tiny",
        "runs_dir": str(tmp_path / "runs"),
        "systems": {"sys": endpoint_tree(endpoint.url)},
        "benchmarks": {"medqa": {"path": str(file)}},
        "shards": {"count": 2, "block": 2},
        "cluster": {"partition": "main", **SHARED},
    }
    config = tmp_path / "eval.yaml"
    config.write_text(dump(parse(EvaluateConfig, tree)))
    return config


def answer(number: int, body: dict[str, Any]) -> str:
    """Right about the first half of the questions."""
    found = int(re.findall(r"question (\d+) \?", body["messages"][-1]["content"])[-1])
    return f"Final answer: {'ABCD'[(found + (found >= 4)) % 4]}"


def megadistill(cluster: Cluster, *words: str) -> str:
    return cluster.call(sys.executable, "-m", "megadistill", *words)


def jobs_of(root: Path) -> dict[str, list[str]]:
    return {stage: list(read_jobs(root / "stages" / stage)) for stage in STAGES}


def wait_for_states(root: Path, *states: str) -> None:
    """Until the stages are in these states."""

    def found() -> list[str]:
        return [state.status for state in read_states(root)]

    wait_until(
        lambda: found()[: len(states)] == list(states), lambda: str(read_states(root)), every_s=1
    )


def test_the_job_script_submits_every_stage_and_is_idempotent(
    cluster: Cluster, tmp_path: Path, config: Path, endpoint: Endpoint
) -> None:
    root = tmp_path / "runs" / "tiny"
    table = root / "report" / "table.md"
    for _ in range(2):
        job = cluster.call(
            "sbatch",
            "--parsable",
            "--cpus-per-task=1",
            f"--output={tmp_path}/job.log",
            "slurm/eval.sh",
            str(config),
        )
        cluster.wait_for_state(job, "COMPLETED", "FAILED")
        assert cluster.state(job) == "COMPLETED", (tmp_path / "job.log").read_text()
        # A second call finds all done, and makes the result itself.
        result = [] if table.exists() else ["done"]
        wait_for_states(root, "done", "done", *result)
    assert "| sys | 50.0 [" in table.read_text()
    assert "| sys | 50.0 [" in (tmp_path / "job.log").read_text()  # of the second: all was done
    assert len(endpoint.bodies) == 8
    assert {stage: len(jobs) for stage, jobs in jobs_of(root).items()} == dict.fromkeys(STAGES, 1)
    counts = {stage: len(list((root / "stages" / stage / "shards").iterdir())) for stage in STAGES}
    assert counts == {"generate": 2, "score": 1, "result": 1}


def test_lost_shards_are_resubmitted_by_the_result_job(
    cluster: Cluster, tmp_path: Path, config: Path, endpoint: Endpoint
) -> None:
    root = tmp_path / "runs" / "tiny"
    endpoint.script = lambda number, body: 600.0  # it hangs
    printed = megadistill(cluster, "eval", "run", str(config))
    jobs = jobs_of(root)
    for stage, (job,) in jobs.items():
        assert f"{stage}: job {job}" in printed
    assert megadistill(cluster, "eval", "run", str(config)).count("job") == printed.count("job")
    assert jobs_of(root) == jobs  # they are under way: nothing is added
    wait_until(lambda: len(endpoint.bodies) >= 2)
    endpoint.script = answer
    cluster.call("scancel", *jobs["generate"])
    wait_for_states(root, "done", "done", "done")
    assert "| sys | 50.0 [" in (root / "report" / "table.md").read_text()
    again = jobs_of(root)
    assert {stage: len(some) for stage, some in again.items()} == {
        "generate": 2,
        "score": 2,
        "result": 1,
    }
    cluster.wait_for_state(*again["result"], "COMPLETED", "FAILED")
    assert cluster.state(*again["result"]) == "COMPLETED"


@pytest.mark.extended
def test_a_failure_cancels_dependent_stages_and_appears_in_the_status(
    cluster: Cluster, tmp_path: Path, config: Path, endpoint: Endpoint
) -> None:
    root = tmp_path / "runs" / "tiny"
    endpoint.script = lambda number, body: (401, "{}")
    megadistill(cluster, "eval", "run", str(config), "shards.tries=1")
    wait_for_states(root, "failed", "stopped", "failed")
    shown = megadistill(cluster, "status", str(root))
    assert "0 of 2, 2 failed" in shown
    assert "models.sys: the endpoint answered 401" in " ".join(shown.split())
    endpoint.script = answer
    megadistill(cluster, "eval", "run", str(config), "--wait")
    assert "| sys | 50.0 [" in (root / "report" / "table.md").read_text()


def test_cancel_stops_all_stages(
    cluster: Cluster, tmp_path: Path, config: Path, endpoint: Endpoint
) -> None:
    root = tmp_path / "runs" / "tiny"
    endpoint.script = lambda number, body: 600.0
    megadistill(cluster, "eval", "run", str(config))
    jobs = jobs_of(root)
    said = megadistill(cluster, "cancel", str(root))
    cancelled = said.rpartition("cancelled Slurm jobs ")[2].strip().split(", ")
    assert sorted(cancelled) == sorted(job for stage in STAGES for job in jobs[stage])
    wait_for_states(root, "stopped", "stopped", "stopped")


def test_a_campaign_stage_finishes_when_its_evaluation_finishes(
    cluster: Cluster, tmp_path: Path, config: Path
) -> None:
    results = tmp_path / "runs" / "tiny" / "results" / "sys"
    tree = {
        "name": "small",
        "runs_dir": str(tmp_path / "runs"),
        "cluster": {"partition": "main", **SHARED},
        "stages": {
            "evaluate": {"command": "eval", "config": str(config)},
            "compare": {
                "command": "eval",
                "args": ["compare", str(results), f"--output={tmp_path}/compared"],
                "needs": ["evaluate"],
                "tries": 1,
            },
        },
    }
    file = tmp_path / "campaign.yaml"
    file.write_text(yaml.safe_dump(tree))
    megadistill(cluster, "campaign", str(file))
    campaign = tmp_path / "runs" / "small"
    [job] = read_jobs(campaign / "stages" / "evaluate")
    wait_until(lambda: (tmp_path / "runs" / "tiny" / "stages.json").exists())
    wait_until(lambda: "afterany:" in cluster.call("squeue", "--format=%E", f"--jobs={job}"))
    arrays = jobs_of(tmp_path / "runs" / "tiny")
    assert arrays["result"] == []  # the campaign's own job makes it
    wait_until(lambda: (tmp_path / "compared" / "table.md").exists(), every_s=1)
    restarts = cluster.call("scontrol", "show", "job", job)
    assert "Restarts=1" in restarts, restarts
    assert "| sys | " in (tmp_path / "compared" / "table.md").read_text()


@pytest.mark.vllm
def test_a_diagnosis_of_an_adapter_reports_its_loss_without_failing_its_jobs(
    cluster: Cluster, tmp_path: Path
) -> None:
    """The base model only writes "a", and the adapter makes it write another token."""
    adapter = write_negating_adapter(tmp_path / "lora", write_letter_model(tmp_path / "base", "a"))
    site = tmp_path / "site.yaml"
    site.write_text(yaml.safe_dump({"cluster": {"partition": "main", **SHARED}}))
    root = tmp_path / "out"
    words = [f"--output={root}", f"--cluster={site}", "--gpus=0", "--items=6", "context_tokens=256"]
    words += ["--abilities=thinking,long_context", "--probe=tests.recipes.diagnose.letters:LETTERS"]
    assert f"diagnose {root} --wait" in megadistill(cluster, "diagnose", str(adapter), *words)
    (job,) = read_jobs(root / "stages" / "result")
    cluster.wait_for_state(job, "COMPLETED", "FAILED")
    assert cluster.state(job) == "COMPLETED", megadistill(cluster, "status", str(root))
    assert json.loads((root / "results.json").read_text())["lost"] == ["letters"]
    rows = map(json.loads, (root / "answers.jsonl").read_text().splitlines())
    limits = {name: ABILITIES[name].max_tokens for name in ("thinking", "long_context")}
    assert {(row["ability"], row["text"]) for row in rows if row["role"] == "base"} == {
        (name, "a" * limit) for name, limit in (limits | {"letters": 4}).items()
    }
    with pytest.raises(SystemExit, match="1"):
        main(["diagnose", str(root), "--wait"])
    assert len(read_jobs(root / "stages" / "probes")) == 1
