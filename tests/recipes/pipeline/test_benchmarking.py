"""The benchmarks of a recipe's report: their settings, the user's edits, and their failure."""

import datetime
from collections import Counter

import numpy as np
import pytest

from megadistill import Outcome
from megadistill.config import EvaluateConfig, load, parse, read_tree
from megadistill.config.core_yaml import write_yaml
from megadistill.evaluate.benchmarks import read_items
from tests.helpers.chat_templates import chat_tokenizer
from tests.recipes.pipeline.simulation import PROSE, WEIGHTS, Simulation, label
from tests.recipes.pipeline.test_domain import write

pytest.importorskip("eval_framework")


def test_the_benchmarks_follow_the_recipes_settings(large, dry_run):
    words = ("--method=fit", "steps=null", "--nodes=1", "--gpus=4", "cluster.gpu_type=h100")
    configs, _ = dry_run(large.recover, *words, "ifeval=null", "enable_thinking=false")
    config = parse(EvaluateConfig, configs["benchmarks"])
    assert (config.cluster, config.device, config.date) == (None, "cuda", datetime.date(2026, 1, 1))
    assert list(config.systems) == ["base", "specialist", "recovered"]
    assert {one.thinking for one in config.systems.values()} == {False}
    assert config.root == large.output / "runs" / "benchmarks"
    assert (config.benchmarks["ifeval"].limit, config.shards.concurrency) == (None, 4)


def test_the_general_kl_is_left_out_if_two_models_do_not_fit_on_a_gpu(large, dry_run):
    words = ("--method=fit", "steps=null", "--nodes=1", "--gpus=1", "cluster.gpu_memory_gb=24")
    configs, _ = dry_run(large.recover, *words)
    assert "benchmarks" not in configs
    assert "general KL was not measured" in configs["evaluate"]["caveats"][-1]


@pytest.mark.integration
def test_a_failed_benchmark_withholds_nothing_and_an_added_one_reaches_the_report(
    simulated, tmp_path
):
    simulated.replies["base"] = lambda prompt: "Final answer: A" if "Which?" in prompt else PROSE
    simulated.specialize_until("evaluate", "--method=sft")
    file = simulated.output / "configs" / "benchmarks.yaml"
    questions = tmp_path / "questions.jsonl"
    added = {"benchmarks": {"medqa": {"path": str(questions)}}}
    file.write_text(write_yaml(read_tree(file) | added) + "# Mine.\n")
    assert simulated.specialize("--method=sft") == 0
    outcome = Outcome.read(simulated.output)
    assert not outcome.is_complete
    assert "questions.jsonl" in outcome.failures[0]
    assert outcome.metrics["domain"].figures["sft"].value == 1
    assert (outcome.model_dir / WEIGHTS).exists()

    row = {"question": "Which?", "options": {"A": "yes", "B": "no", "C": "both", "D": "none"}}
    write(questions, [row | {"answer_idx": one} for one in "ABCD"])
    assert simulated.specialize("--method=sft") == 0
    outcome = Outcome.read(simulated.output)
    assert (simulated.started, outcome.is_complete) == (["evaluate"], True)
    figure = outcome.metrics["medqa"].figures["base"]
    assert (figure.value, figure.count) == (0.25, 4)

    assert simulated.specialize("--method=sft", "ifeval=3") == 0
    assert simulated.started == ["evaluate"]
    assert load(EvaluateConfig, file).benchmarks.keys() == {"medqa", "ifeval"}
    assert "# Mine." in file.read_text()
    assert Outcome.read(simulated.output).metrics["ifeval"].figures["sft"].count == 3


@pytest.mark.integration
def test_truncated_thoughts_cost_a_score_but_not_the_recipes_result(tmp_path):
    replies = {
        "base": lambda _: f"<think>{60 * 'hmm '}</think>{PROSE}",
        "trained": lambda prompt: label(prompt) or f"<think>{200 * 'hmm '}</think>{PROSE}",
    }
    simulation = Simulation.of(tmp_path, tokenizer=chat_tokenizer("qwen3"), replies=replies)
    assert simulation.specialize("--method=sft", "ifeval=4", "thought_tokens=300") == 0
    outcome = Outcome.read(simulation.output)
    scores = outcome.metrics["ifeval"].figures
    assert (outcome.is_complete, "general_kl" in outcome.metrics) == (True, True)
    assert "thought" in scores["sft"].note
    assert {key: one.value is not None for key, one in scores.items()} == {
        "base": True,
        "sft": False,
    }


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
