"""Custom benchmarks from the config to the table, with a scripted endpoint as the model."""

import csv
import json
from pathlib import Path

import pytest

from megadistill.config import ConfigError, EvaluateConfig, parse
from megadistill.evaluate.compare import read_columns
from megadistill.evaluate.pipeline import Evaluation
from tests.evaluate.test_evaluation import knowing, medqa_row
from tests.extensions.helpers import command, custom, remove_module, write_examples, write_module
from tests.inference.scripted import Endpoint, endpoint_tree
from tests.launch.in_process import shards_in_process


@pytest.fixture
def endpoint(project):
    """A model that is exactly right about the documented example's first question only."""
    write_examples(project)
    replies = {"What is 17 + 25?": "17 + 25 = 42", "What is 1 divided by 3?": "About 0.3"}
    server = Endpoint(lambda number, body: replies.get(body["messages"][-1]["content"], "No idea"))
    yield server
    server.stop()


def evaluate(endpoint, **benchmarks):
    """Run an evaluation; return the table's rows by benchmark."""
    tree = {"name": "e", "systems": {"sys": endpoint_tree(endpoint.url)}, "benchmarks": benchmarks}
    with shards_in_process([]):
        Evaluation.of(parse(EvaluateConfig, tree), gpu=False).run()
    lines = Path("runs/e/report/table.csv").read_text().splitlines()
    return {row["benchmark"]: row for row in csv.DictReader(lines)}


def arithmetic(**kwargs):
    return custom("my_benchmarks:arithmetic", **kwargs) | {"path": "arithmetic.jsonl"}


def edit_example(old, new):
    source = Path("my_benchmarks.py").read_text()
    assert old in source
    write_module("my_benchmarks", source.replace(old, new))


def test_restating_a_built_in_benchmark_gives_the_same_result(endpoint):
    write_module("mine", "from megadistill.evaluate.benchmarks.medical import MEDQA")
    Path("medqa.jsonl").write_text("".join(json.dumps(medqa_row(n)) + "\n" for n in range(8)))
    endpoint.script = lambda number, body: knowing(3)(body["messages"][-1]["content"])
    file = {"path": "medqa.jsonl"}
    rows = evaluate(endpoint, medqa=file, mine=custom("mine:MEDQA") | file)
    assert float(rows["mine"]["score"]) == 100 * 3 / 8
    assert all(rows["mine"][key] == rows["medqa"][key] for key in ("score", "low", "high"))


def test_results_are_redone_exactly_when_kwargs_or_code_change(endpoint):
    def score(**kwargs):
        return float(evaluate(endpoint, sums=arithmetic(**kwargs))["sums"]["score"])

    assert (score(), len(endpoint.bodies)) == (50.0, 2)
    assert (score(), len(endpoint.bodies)) == (50.0, 2)
    edit_example("numbers[-1]", "numbers[0]")  # A new scorer reuses the answers.
    assert (score(), len(endpoint.bodies)) == (0.0, 2)
    assert (score(tolerance=0.1), len(endpoint.bodies)) == (50.0, 4)
    edit_example("user(question)", "user(question.upper())")  # New prompts need new answers.
    assert (score(tolerance=0.1), len(endpoint.bodies)) == (0.0, 6)


def test_results_can_be_compared_without_the_users_module(endpoint):
    edit_example('"Arithmetic",', '"Arithmetic", block="domain", higher_is_better=False,')
    evaluate(endpoint, sums=arithmetic())
    remove_module("my_benchmarks")
    code, output = command("eval", "compare", "runs/e/results/sys", "--output=compared")
    assert code == 0, output
    assert Path("compared/table.md").read_text() == Path("runs/e/report/table.md").read_text()
    (column,) = read_columns({"sys": [Path("runs/e/results/sys")]})
    assert (column.summary["title"], column.benchmark.block) == ("Arithmetic", "domain")
    assert column.benchmark.higher_is_better is False


@pytest.mark.parametrize(
    ("old", "new", "pattern"),
    [
        ("if not numbers:", "if not numbers[0]:", r"import_path: .*IndexError.*my_benchmarks\.py"),
        ("Score(value=0.0)", "0.0", r"import_path: .* 0\.0, .*Score"),
        ("Score(value=0.0)", "Score(value=100)", r"import_path: .*value=100"),
        ('str(row["row"])', 'row["row"]', r"path: .*row 1: .*Item\(id=1"),
        ('row["question"]', 'row["problem"]', r"path: .*row 1 .*'problem'"),
        ('row["question"]', "row.question", r"path: .*row 1: .*AttributeError.*my_benchmarks\.py"),
    ],
)
def test_a_broken_benchmark_is_reported_before_any_generation(endpoint, old, new, pattern):
    edit_example(old, new)
    with pytest.raises(ConfigError, match=rf"benchmarks\.sums\.{pattern}"):
        evaluate(endpoint, sums=arithmetic())
    assert not endpoint.bodies
