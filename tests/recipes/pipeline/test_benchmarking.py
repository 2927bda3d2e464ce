"""The evaluation that a pipeline plans for its final test."""

import datetime
import json
from collections import Counter
from dataclasses import replace

import numpy as np
import pytest

from megadistill.config import EvaluateConfig, load
from megadistill.config.cluster import ClusterConfig
from megadistill.config.core_yaml import read_yaml, write_yaml
from megadistill.config.inference import ServedConfig
from megadistill.evaluate.benchmarks import read_items
from megadistill.launch.workflow.local import run_stages
from megadistill.recipes.pipeline.report.figures import all_series
from megadistill.recipes.pipeline.stages.benchmarking import ifeval_stages
from tests.helpers.planted import assert_planted, plant
from tests.helpers.tiny import make_tokenizer
from tests.inference.scripted import ScriptedEngine, use_engines
from tests.launch.in_process import shards_in_process
from tests.recipes.pipeline.findings import on_test_rows, recovery, workspace_in

pytest.importorskip("eval_framework")


def plan(folder, models=("base", "average"), limit=20, **changes):
    workspace = workspace_in(folder, **changes)
    systems = {key: ServedConfig(path=on_test_rows(folder, key).path) for key in models}
    stages, _ = ifeval_stages(workspace, systems, limit=limit, max_tokens=64, concurrency=2)
    return stages, load(EvaluateConfig, workspace.root / "configs" / "benchmarks.yaml")


def test_the_evaluation_follows_the_pipelines_settings(tmp_path):
    cluster = ClusterConfig(gpus_per_node=4, partition="gpu")
    date = datetime.date(2026, 1, 2)
    stages, config = plan(tmp_path, cluster=cluster, slurm=True, date=date, enable_thinking=False)
    assert (config.cluster, config.device, config.date) == (cluster, "cuda", date)
    assert config.systems["base"].thinking is False
    assert config.root == tmp_path / "out" / "runs" / "benchmarks"
    generate, score = stages
    assert score.needs == [generate.name]
    assert [shard.gpus for shard in generate.shards] == [1, 1]
    assert not generate.is_done
    _, config = plan(tmp_path, cluster=cluster)
    assert config.cluster is None
    assert config.systems["base"].thinking is None


def test_edits_survive_changes_of_the_limit_and_the_systems(tmp_path):
    plan(tmp_path)
    file = tmp_path / "out" / "configs" / "benchmarks.yaml"
    text = file.read_text().replace("max_tokens: 64", "max_tokens: 99  # Mine.")
    file.write_text(text.replace("    limit: 20\n", "") + "seed: 5\n")
    stages, _ = plan(tmp_path)
    assert stages[0].shards[0].arguments.limit is None
    stages, config = plan(tmp_path, models=("base", "recovered"), limit=30)
    assert list(config.systems) == ["base", "recovered"]
    arguments = stages[0].shards[0].arguments
    assert (arguments.limit, arguments.sampling.max_tokens, arguments.seed) == (30, 99, 5)
    assert "# Mine." in file.read_text()


def test_a_benchmark_that_the_user_adds_reaches_the_report(tmp_path, monkeypatch):
    findings = recovery(tmp_path)
    tokenizer = make_tokenizer(["Final answer: A"])
    tokenizer.save_pretrained(findings.tested["base"].path)
    engine = ScriptedEngine(tokenizer, lambda prompt: "Final answer: A")
    use_engines(monkeypatch, lambda settings: engine)
    questions = tmp_path / "questions.jsonl"
    row = {"question": "Which?", "options": {"A": "yes", "B": "no", "C": "both", "D": "none"}}
    questions.write_text("".join(json.dumps(row | {"answer_idx": one}) + "\n" for one in "ABCD"))
    plan(tmp_path, models=["base"])
    workspace = workspace_in(tmp_path)
    file = workspace.root / "configs" / "benchmarks.yaml"
    tree = read_yaml(file.read_text()) | {"benchmarks": {"medqa": {"path": str(questions)}}}
    file.write_text(write_yaml(tree))
    plant(workspace.runs / "benchmarks/results/average", "notes.txt")  # Now outdated.
    systems = {"base": ServedConfig(path=findings.tested["base"].path)}
    stages, finish = ifeval_stages(workspace, systems, limit=20, max_tokens=64, concurrency=2)
    with shards_in_process([]):
        assert run_stages(stages)
    metric = all_series(replace(findings, benchmarks=finish()))["medqa"].metric
    assert {key: (one.value, one.count) for key, one in metric.figures.items()} == {
        "base": (0.25, 4)
    }
    assert_planted(workspace.runs / "benchmarks/earlier-results/average-1", "notes.txt")


def test_the_first_prompts_of_ifeval_are_as_representative_as_a_random_sample():
    counts = [Counter(item.reference["instructions"]) for item in read_items("ifeval", "packaged")]
    types = sorted(set().union(*counts))
    matrix = np.array([[count[name] for name in types] for count in counts])
    random = np.random.default_rng(0)

    def distance(rows):
        return abs(rows.sum(0) / rows.sum() - matrix.sum(0) / matrix.sum()).sum()

    for limit in (32, 64, 100, 200):
        samples = [random.choice(matrix, limit, replace=False) for _ in range(100)]
        assert distance(matrix[:limit]) < np.quantile([*map(distance, samples)], 0.9)


@pytest.mark.parametrize(("thinking_max_tokens", "has_score"), [(None, False), (64, True)])
def test_truncated_thoughts_cost_a_score_but_not_the_pipelines_result(
    tmp_path, monkeypatch, caplog, thinking_max_tokens, has_score
):
    findings = recovery(tmp_path)
    text = f"<think> {20 * 'hmm '}</think> yes"
    tokenizer = make_tokenizer([text])
    tokenizer.save_pretrained(findings.tested["base"].path)
    engine = ScriptedEngine(tokenizer, lambda prompt: text)
    use_engines(monkeypatch, lambda settings: engine)
    stages, finish = ifeval_stages(
        workspace_in(tmp_path),
        {"base": ServedConfig(path=findings.tested["base"].path)},
        limit=4,
        max_tokens=8,
        concurrency=1,
        thinking_max_tokens=thinking_max_tokens,
    )
    with shards_in_process([]):
        assert run_stages(stages)
    metric = all_series(replace(findings, benchmarks=finish()))["ifeval"].metric
    assert (metric.figures["base"].value is not None) == has_score
    assert ("base has no score" in caplog.text) != has_score
