"""A mistake in a `kind: custom` section is reported with its key before anything starts."""

import sys
from pathlib import Path

import pytest
import yaml

import megadistill
from megadistill.common.utils.extensions import extension_problems
from megadistill.config import ConfigError, EvaluateConfig, RunConfig, dump, load, parse
from tests.extensions.helpers import command, custom, write_module
from tests.helpers.tiny import camopd_tree, make_config, sft_tree

pytestmark = pytest.mark.usefixtures("project")

MODULE = """
    from dataclasses import dataclass

    from megadistill.algorithms import Mopd
    from megadistill.evaluate.protocol import Benchmark

    NUMBER = 3
    EMPTY = Benchmark(title="Empty")

    @dataclass(kw_only=True)
    class Needy(Mopd):
        size: int

    class Undecorated(Mopd):
        size: int = 1

    def loss(inputs, clip=1.0):
        return -clip * inputs.student_logprobs

    def reduced(inputs):
        return inputs.student_logprobs.mean()

    def centered(inputs):
        return (inputs.advantages - inputs.advantages.mean()) * inputs.student_logprobs

    def constant(inputs):
        return inputs.advantages

    def scalar_metric(inputs):
        return inputs.student_logprobs, {"mean": 1.0}

    def crashes(inputs):
        return inputs.trainer_logprobs

    def rows(count):
        yield {"prompt": "Hello"}

    def nothing():
        return None
"""
BRANCHES = {"branches": {"general": {"pool": "general", "teacher": "general"}}}
SYSTEMS = {"model": {"kind": "serve", "path": "cache:model"}}


def tree_with(key, section):
    """Return the kind and the tree of a config that has `section` at `key`."""
    if key == "benchmarks.mine":
        return EvaluateConfig, {"name": "e", "systems": SYSTEMS, "benchmarks": {"mine": section}}
    tree = camopd_tree()
    if key == "algorithm":
        tree["algorithm"] = section | BRANCHES
    elif key == "algorithm.loss":
        tree["algorithm"]["loss"] = section
    else:
        tree["data"]["pools"]["general"]["sources"].append(section)
    return RunConfig, tree


def problem(key, section):
    (line,) = extension_problems(parse(*tree_with(key, section)))
    return line


SOURCE = "data.pools.general.sources[1]"
KEYS = ("algorithm", "algorithm.loss", SOURCE, "benchmarks.mine")


@pytest.mark.parametrize("key", KEYS)
@pytest.mark.parametrize(
    ("import_path", "values"),
    [
        ("absent.module:name", ["'absent'", "PYTHONPATH"]),
        ("mine.absent:name", ["'mine.absent'"]),
        ("mine:los", ["mine.py", "'los'", "'loss'"]),
        ("mine:NUMBER", ["mine:NUMBER", "int"]),
    ],
)
def test_a_bad_import_path_is_reported_with_its_key(key, import_path, values):
    write_module("mine", MODULE)
    line = problem(key, custom(import_path))
    assert line.startswith(f"{key}.import_path: ")
    assert all(value in line for value in values), line


@pytest.mark.parametrize(
    ("key", "section", "subkey", "value"),
    [
        ("algorithm.loss", custom("mine:loss", clop=1), "kwargs", "'clop'"),
        ("algorithm.loss", custom("mine:loss", inputs=1), "kwargs", "'inputs'"),
        ("algorithm.loss", custom("mine:loss", clip="one"), "import_path", "TypeError"),
        ("algorithm.loss", custom("mine:nothing"), "import_path", "(inputs)"),
        ("algorithm.loss", custom("mine:reduced"), "import_path", "shape []"),
        ("algorithm.loss", custom("mine:centered"), "import_path", "elementwise"),
        ("algorithm.loss", custom("mine:constant"), "import_path", "student_logprobs"),
        ("algorithm.loss", custom("mine:scalar_metric"), "import_path", "'mean'"),
        ("algorithm.loss", custom("mine:crashes"), "import_path", "mine.py, line 33"),
        ("algorithm", custom("mine:Needy"), "kwargs", "'size'"),
        ("algorithm", custom("mine:Needy", sise=1), "kwargs", "'sise'"),
        ("algorithm", custom("mine:Needy", size=1, seed=2), "kwargs.seed", ""),
        ("algorithm", custom("mine:Undecorated", size=1), "kwargs", "@dataclass"),
        ("algorithm", custom("megadistill.algorithms:Sft"), "import_path", "Mopd"),
        (SOURCE, custom("mine:rows"), "kwargs", "'count'"),
        ("benchmarks.mine", custom("mine:EMPTY"), "import_path", "`rows`"),
        ("benchmarks.mine", custom("mine:EMPTY", size=1), "kwargs", "mine:EMPTY"),
        ("benchmarks.mine", custom("mine:nothing"), "import_path", "None"),
        ("benchmarks.mine", custom("mine:nothing", size=1), "kwargs", "'size'"),
    ],
)
def test_an_object_that_breaks_its_contract_is_reported(key, section, subkey, value):
    write_module("mine", MODULE)
    line = problem(key, section)
    assert line.startswith(f"{key}.{subkey}: "), line
    assert value in line


@pytest.mark.parametrize(
    ("source", "values"),
    [
        ("\nimport absent_dependency", ["ModuleNotFoundError", "absent_dependency", "line 2"]),
        ("import json\njson.loads('{')", ["JSONDecodeError", "broken.py, line 2"]),
        ("import json\njson.absent", ["AttributeError", "broken.py, line 2"]),
        ("def loss(:", ["SyntaxError", "broken.py, line 1"]),
        ("raise SystemExit(0)", ["SystemExit", "broken.py, line 1"]),
    ],
)
def test_an_error_inside_the_module_is_not_reported_as_a_missing_module(source, values):
    write_module("broken", source)
    line = problem("algorithm.loss", custom("broken:loss"))
    assert all(value in line for value in values), line
    assert "PYTHONPATH" not in line


@pytest.mark.parametrize("key", KEYS)
@pytest.mark.parametrize("import_path", ["mine.loss", "src/mine.py:loss", "mine:", "__main__:loss"])
def test_a_malformed_import_path_is_a_config_error(key, import_path):
    with pytest.raises(ConfigError, match=rf"import_path: .*{import_path}"):
        parse(*tree_with(key, custom(import_path)))


def test_kwargs_that_json_cannot_hold_are_a_config_error():
    with pytest.raises(ConfigError, match=r"algorithm\.loss\.kwargs\.bounds"):
        parse(*tree_with("algorithm.loss", custom("mine:loss", bounds=[0, float("inf")])))


@pytest.mark.parametrize(
    "section", [{"kind": "custom"}, {"kind": "medqa", "import_path": "mine:EMPTY"}]
)
def test_a_benchmark_has_an_import_path_exactly_if_it_is_custom(section):
    with pytest.raises(ConfigError, match=r"benchmarks\.mine\.import_path"):
        parse(*tree_with("benchmarks.mine", section))


@pytest.mark.parametrize("key", KEYS)
def test_loading_and_dumping_a_config_imports_nothing(key):
    write_module("mine", "raise AssertionError('imported')")
    kwargs = {"flag": True, "text": "1", "nested": {"values": [1, 2.5, None]}}
    config = parse(*tree_with(key, custom("mine:thing", **kwargs)))
    Path("dumped.yaml").write_text(dump(config))
    assert load(type(config), "dumped.yaml") == config
    assert command("config", "show", "dumped.yaml")[0] == 0
    assert "mine" not in sys.modules


def test_a_built_in_benchmark_is_dumped_without_the_new_keys():
    config = parse(*tree_with("benchmarks.mine", {"kind": "medqa"}))
    assert not config.model_dump()["benchmarks"]["mine"].keys() & {"import_path", "kwargs"}


def test_a_supervised_algorithm_must_subclass_sft():
    write_module("mine", MODULE)
    config = make_config(sft_tree(algorithm=custom("mine:Needy", size=1) | {"pool": "medical"}))
    (line,) = extension_problems(config)
    assert line.startswith("algorithm.import_path: ")
    assert "algorithms.Sft" in line


def test_the_sources_of_unused_pools_are_not_imported():
    config = parse(*tree_with(SOURCE, custom("absent:rows")))
    assert extension_problems(config, pools=["medical"]) == []


@pytest.mark.integration
def test_a_module_that_only_this_process_can_import_is_reported(project, monkeypatch):
    (project / "scripts").mkdir()
    write_module("scripts/mine", MODULE)
    monkeypatch.syspath_prepend(project / "scripts")
    kind, tree = tree_with("algorithm.loss", custom("mine:loss"))
    assert f"{project / 'scripts'} to PYTHONPATH" in extension_problems(parse(kind, tree))[0]
    monkeypatch.setenv("PYTHONPATH", str(project / "scripts"))
    assert extension_problems(parse(kind, tree)) == []
    tree["cluster"] = {"environment": {"PYTHONPATH": str(project / "other")}}
    assert "cluster.environment.PYTHONPATH" in extension_problems(parse(kind, tree))[0]


@pytest.fixture
def bad_configs(project):
    """A run, an evaluation, a campaign of each, and a study, all with a missing module."""
    run = tree_with("algorithm.loss", custom("absent:loss"))[1]
    evaluation = tree_with("benchmarks.mine", custom("absent:benchmark"))[1]
    run["evaluate"] = {
        "heldout": {name: {"pool": "general", "teacher": name} for name in run["teachers"]}
    }
    trees = {"run": run, "eval": evaluation}
    for verb, name in (("train", "run"), ("eval", "eval")):
        stages = {"first": {"command": verb, "config": str(Path(f"{name}.yaml").absolute())}}
        trees[f"{name}_campaign"] = {"name": "campaign", "stages": stages}
    trees["study"] = {"name": "study", "methods": {"mine": ["run.yaml"]}, "seeds": [0]}
    for name, tree in trees.items():
        Path(f"{name}.yaml").write_text(yaml.safe_dump(tree))


@pytest.mark.usefixtures("bad_configs")
@pytest.mark.parametrize(
    "line",
    [
        "config check run.yaml",
        "config check run.yaml --models",
        "config check eval.yaml",
        "config check eval.yaml --models",
        "config check run_campaign.yaml",
        "config check eval_campaign.yaml",
        "train run.yaml",
        "submit run.yaml",
        "eval run eval.yaml",
        "campaign submit run_campaign.yaml",
        "study run study.yaml",
        "campaign submit eval_campaign.yaml --local",
    ],
)
def test_every_command_reports_a_bad_path_and_creates_nothing(line):
    code, output = command(*line.split())
    key = "benchmarks.mine" if "eval" in line else "algorithm.loss"
    assert code != 0
    assert output.count(f"{key}.import_path: ") == 1, output
    assert not Path("runs").exists()


@pytest.mark.usefixtures("bad_configs")
@pytest.mark.parametrize("name", ["submit", "run_here", "check_run"])
def test_the_python_api_reports_a_bad_path(name):
    with pytest.raises(ConfigError, match=r"algorithm\.loss\.import_path: .*'absent'"):
        getattr(megadistill, name)(load(RunConfig, "run.yaml"))
    assert not Path("runs").exists()
