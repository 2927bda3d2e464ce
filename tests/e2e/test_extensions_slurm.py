"""The workers of real Slurm jobs find the user's modules, which megadistill has never seen."""

import csv
import os
from pathlib import Path

import pytest
import yaml

import megadistill
from megadistill.commands.verify.small_run import WORDS, make_models, write_run
from megadistill.common.metrics import read_metrics
from tests.e2e.local_slurm import shared_cluster, used_here
from tests.extensions.conftest import project  # noqa: F401 - a fixture
from tests.extensions.helpers import command, custom, remove_module, write_examples, write_module
from tests.inference.scripted import Endpoint, endpoint_tree

pytestmark = [pytest.mark.slurm, pytest.mark.integration]

SITE = {"partition": "main", "exclusive": False, "time_minutes": 30, "signal_seconds": 60}


@pytest.fixture(scope="module")
def cluster():
    with shared_cluster() as started, used_here(started):
        yield started


@pytest.mark.megatron
@pytest.mark.vllm
def test_a_run_trains_with_modules_in_the_submission_directory(cluster, project):  # noqa: F811
    write_examples(project)
    write_module("my_words", "def prompts(words):\n    return [{'prompt': w} for w in words]")
    make_models(project)
    algorithm = custom("my_algorithms:GroupBaseline", strength=0.5) | {
        "branches": {"general": {"pool": "words", "teacher": "general"}},
        "loss": custom("my_losses:clipped_k3", clip=0.05),
    }
    config = write_run(
        project,
        "custom",
        steps=2,
        algorithm=algorithm,
        data={
            "max_prompt_tokens": 64,
            "pools": {"words": {"sources": [custom("my_words:prompts", words=list(WORDS[:20]))]}},
        },
        evaluate={"every": 0},
        cluster=SITE | {"gpus_per_node": 0, "cpus_per_node": 1},
    )
    run_dir = megadistill.submit(config, wait=True).run_dir

    steps = read_metrics(run_dir / "metrics.jsonl")[1:]
    # With the default `clip`, no token would be clipped.
    assert [0 < row["general/custom/clipped"] < 1 for row in steps] == [True, True]
    assert all(row["grad_norm"] > 0 for row in steps)
    assert "my_algorithms:GroupBaseline" in (run_dir / "export" / "README.md").read_text()

    for name in ("my_words", "my_algorithms", "my_losses"):
        remove_module(name)
    for arguments in (["status"], ["config", "check"], ["plan", "--hardware=cpu"]):
        code, output = command(*arguments, run_dir)
        assert code == 0, output


def test_an_evaluation_scores_with_a_module_on_the_python_path(cluster, project, monkeypatch):  # noqa: F811
    library = project / "library"
    library.mkdir()
    write_examples(library)
    monkeypatch.setenv("PYTHONPATH", str(library), prepend=os.pathsep)
    monkeypatch.syspath_prepend(library)
    endpoint = Endpoint(lambda number, body: "42")
    benchmark = custom("my_benchmarks:arithmetic") | {"path": str(library / "arithmetic.jsonl")}
    tree = {
        "name": "custom",
        "systems": {"sys": endpoint_tree(endpoint.url)},
        "benchmarks": {"sums": benchmark},
        "cluster": SITE | {"cpus_per_node": 1},
    }
    Path("eval.yaml").write_text(yaml.safe_dump(tree))
    try:
        code, output = command("eval", "run", "eval.yaml", "--wait")
    finally:
        endpoint.stop()
    assert code == 0, output
    assert list(Path("runs/custom/stages/score").rglob("*.out"))  # It ran as a Slurm job.
    (row,) = csv.DictReader(Path("runs/custom/report/table.csv").read_text().splitlines())
    assert float(row["score"]) == 50.0
