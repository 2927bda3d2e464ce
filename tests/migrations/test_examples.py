"""The Python examples that 0.7 and 0.8 documented run unchanged.

`test_directories.py` runs those that read a rollout log, on a log that today's trainer writes.
"""

import re
import shutil
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import submitit

import megadistill
from megadistill.algorithms import make_algorithm
from megadistill.commands.api import launching
from megadistill.common.utils.extensions import extension_problems
from megadistill.config import EvaluateConfig, parse
from megadistill.config.matching import CustomMetric
from megadistill.data.sources import read_pool
from megadistill.evaluate.custom_metric import custom_score
from megadistill.launch.rundir import RunDir
from tests.extensions.conftest import project  # noqa: F401
from tests.extensions.helpers import custom, write_module
from tests.helpers.tiny import camopd_tree, make_config, make_scored
from tests.migrations import examples, scripted_commands
from tests.migrations.simulated_pipelines import INPUTS
from tests.migrations.support import unpack
from tests.recipes.pipeline.simulation import QUICK, Simulation, write_inputs

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("project")]


def name_inputs(specialist):
    """Give the inputs the names that they have in the examples."""
    names = {"my/specialist": specialist, "org/instruct": "base", "my.jsonl": "domain.jsonl"}
    for name, target in names.items():
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).symlink_to(INPUTS / target)


def test_the_examples_of_recover_and_specialize_run(monkeypatch, capsys):
    outcomes = {}

    def simulate(function, model, **options):
        """Run each distinct call once, and without IF-Eval, which would be downloaded."""
        key = (function.__name__, *map(str, options.items()))
        if key not in outcomes:
            settings = [*QUICK, *["probes=0"] * (function.__name__ == "recover")]
            with Simulation(INPUTS, None).active():
                outcomes[key] = function(model, gpus=0, **options | {"overrides": settings})
        return outcomes[key]

    write_inputs(INPUTS)
    name_inputs("specialist")
    for name in ("recover", "specialize"):
        monkeypatch.setattr(megadistill, name, partial(simulate, getattr(megadistill, name)))

    for code in examples.of_kind("pipeline", ["0.7"]):
        outcome = examples.run(code)["outcome"]
        assert outcome.returned == "fit"
        assert outcome.metrics["domain"].figures.keys() == outcome.models.keys()
    for code in examples.of_kind("outcome"):
        assert examples.run(code, {"megadistill": megadistill})["score"].value == 1
    assert len(outcomes) == 2
    assert "'recovered': " in capsys.readouterr().out


def test_the_example_of_fit_runs(monkeypatch):
    unpack("0.6-commands", INPUTS, "inputs/")
    name_inputs("tuned")
    monkeypatch.setattr(
        megadistill, "fit", partial(megadistill.fit, gpus=0, tokens=100, answer_tokens=6)
    )
    (code,) = examples.of_kind("fit")
    with scripted_commands.scripted():
        assert (examples.run(code)["summary"].model / "model.safetensors").exists()


@pytest.fixture
def stored_run():
    """A finished run, with its config `camopd.yaml` and its models in the working directory."""
    unpack("0.6-directories", Path.cwd())
    return RunDir(Path("runs/camopd"))


def test_the_examples_that_submit_a_run_work(stored_run, monkeypatch):
    submitted = []

    def finish_at_once(config, run):
        submitted.append(config)
        run.create(config)
        shutil.copy(stored_run.metrics_file, run.metrics_file)
        run.write_progress({"step": config.steps, "steps": config.steps, "done": True})
        log = SimpleNamespace(paths=SimpleNamespace(stdout="log"))
        return SimpleNamespace(job_id="1", task=lambda _: log)

    monkeypatch.setattr(launching, "submit_gang", finish_at_once)
    monkeypatch.setattr(submitit, "AutoExecutor", partial(submitit.AutoExecutor, cluster="debug"))
    run_task = mock.create_autospec(megadistill.run_task)
    run_task.side_effect = lambda *arguments: megadistill.submit(*arguments).run
    monkeypatch.setattr(megadistill, "run_task", run_task)
    for name in ("configs/camopd/medical.yaml", "my_run.yaml"):
        Path(name).write_text(f"include: {Path('camopd.yaml').absolute()}\nname: new\n")
    variables = {}  # An example may continue the one before it.
    for code in examples.of_kind("submission"):
        shutil.rmtree("runs/new", ignore_errors=True)
        examples.run(code, variables)
    assert {config.optimizer.lr for config in submitted} == {0.01, 1e-6, 4e-6}


def test_the_complete_scripts_run(stored_run, monkeypatch, capsys):
    monkeypatch.setattr("sys.argv", ["own_run.py", "camopd.yaml"])
    codes = examples.of_kind("script")
    for code in codes:
        examples.run(code)
    output = capsys.readouterr().out
    assert output.count("step 4: general, loss ") == output.count("#!/bin/bash") == len(codes) > 0


def run_with(**sections):
    """Return a run's config, after the checks that call its extensions have passed."""
    config = make_config(camopd_tree(**sections))
    megadistill.check_run(config, models=False)
    return config


def mopd(**branch):
    """Return the section of an algorithm with one branch."""
    branches = {"general": {"pool": "general", "teacher": "general", **branch}}
    return {"algorithm": {"kind": "mopd", "branches": branches}}


def select(algorithm, gaps):
    return algorithm.select([make_scored([-9.0], [-9.0 + gap], prompt_id="a") for gap in gaps])


def use_algorithm():
    config = run_with(algorithm=mopd()["algorithm"] | custom("mine:GroupBaseline"))
    samples = select(make_algorithm(config, None, {}), (1.0, 3.0)).samples
    assert [sample.weights_R.item() for sample in samples] == pytest.approx([-0.5, 0.5])


def use_loss():
    run_with(algorithm=mopd()["algorithm"] | {"loss": custom("mine:clipped_k3")})


def use_source():
    pool = {"sources": [custom("mine:sums", count=3) | {"answer": "total"}]}
    config = run_with(data={"pools": {"general": pool, "medical": pool}})
    assert len(list(read_pool(config.data.pools["general"], "general"))) == 3


def use_reward():
    run_with(**mopd(rewards={"box": custom("mine:has_box")}), batch={"size": 4, "responses": 2})


def use_environment():
    run_with(**mopd(environment={"import_path": "mine:Guess"}))


def use_benchmark(name):
    systems = {"model": {"kind": "endpoint", "base_url": "http://127.0.0.1:1/v1", "model": "none"}}
    tree = {"name": "e", "systems": systems, "benchmarks": {"own": custom(f"mine:{name}")}}
    assert extension_problems(parse(EvaluateConfig, tree)) == []


def use_metric():
    metric = CustomMetric(import_path="mine:same_chapter")
    assert custom_score(metric, "J45.0", "J45.9", "") == 1


USES = {
    "GroupBaseline": use_algorithm,
    "clipped_k3": use_loss,
    "sums": use_source,
    "has_box": use_reward,
    "Guess": use_environment,
    "to_item": partial(use_benchmark, "arithmetic"),
    "generate": partial(use_benchmark, "BINARY"),
    "same_chapter": use_metric,
}
"""The first name that an example defines -> a function that uses it as a config would."""


def first_name(code):
    return re.search(r"^(?:def|class) (\w+)", code, re.MULTILINE)[1]


@pytest.mark.parametrize("code", examples.of_kind("extension"), ids=first_name)
def test_a_documented_extension_works(code):
    write_module("mine", code)
    USES[first_name(code)]()
