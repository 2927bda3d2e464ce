"""The names, signatures, module paths and command lines of every release still work."""

import dataclasses
import importlib.resources
import importlib.util
import inspect
import pickle
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest
import typer.main

from megadistill.cli.application import check_words
from megadistill.compat.aliases import ADAPTERS, MODULES, NAMES
from megadistill.launch.workflow.commands import command_shard
from tests.compat import interface, known_values
from tests.compat.support import snapshot

WITHOUT_SUCCESSOR = {
    "convert.smollm2",
    "evaluate.chats",
    "evaluate.sandbox_inner",
    "refine.entries",
    "refine.stages",
    "takes",
}
"""Internal modules of 0.1 whose jobs no module does any more."""
ADAPTED = {
    "megadistill.algorithms:Camopd",
    "megadistill.algorithms:Mopd",
    "megadistill.head:Divergences",
}
"""These have two signatures. `known_values.py` calls the old one."""
PROTOCOL_MEMBERS = {"megadistill.algorithms:OnPolicy.top_k"}
"""The classes that implement the protocol have it, but new ones need not."""
CHANGED_DEFAULTS = {
    "ChecksConfig.max_masked_fraction",
    "ChecksConfig.max_mean_log_ratio",
    "FilterConfig.encoder",
}
"""The changelog has an upgrade step for each."""


def signature_problems(old, function):
    """List what would break a call that was valid for the parameters `old`."""
    new = interface.parameters(function)
    names = [text.lstrip("*").partition("=")[0] for text in old]
    positional = [name for name, text in zip(names, old, strict=True) if text[0] != "*"]
    required = [name for name, text in zip(names, old, strict=True) if "=" not in text]
    calls = [((), names), ((), required), (positional, [n for n in names if n not in positional])]
    problems = []
    for args, keywords in calls:
        try:
            inspect.signature(function).bind(*args, **dict.fromkeys(keywords))
        except TypeError as error:
            problems.append(str(error))
    places = {text.partition("=")[0]: place for place, text in enumerate(new) if text[0] != "*"}
    problems += [f"{n} moved" for at, n in enumerate(positional) if places.get(n, at) != at]
    defaults = {text.lstrip("*") for text in new}
    fixed = [text.lstrip("*") for text in old if "=" in text and not text.endswith("=...")]
    return problems + [f"{text} is no longer the default" for text in fixed if text not in defaults]


def test_every_export_keeps_its_name_members_and_signature(version):
    problems = {}
    for key, parameters in snapshot(version, "interface")["exports"].items():
        if key in PROTOCOL_MEMBERS:
            continue
        path, _, name = key.partition(":")
        name, _, member = name.partition(".")
        module = importlib.import_module(path)
        assert name in module.__all__, key
        value = getattr(module, name)
        if member in getattr(value, "model_fields", ()):
            continue
        value = getattr(value, member) if member else value
        if parameters is not None and not (version == "0.1" and key in ADAPTED):
            problems[key] = signature_problems(parameters, value)
    assert {key: found for key, found in problems.items() if found} == {}


def test_a_changed_signature_is_noticed():
    old = ["path", "overrides=()", "*verb='train'"]
    assert not signature_problems(old, lambda path, overrides=(), *, verb="train", more=1: None)
    assert signature_problems(old, lambda path, overrides=(): None)
    assert signature_problems(old, lambda overrides=(), path=None, *, verb="train": None)
    assert signature_problems(old, lambda path, overrides=(), *, verb="eval": None)
    assert signature_problems(old, lambda path, overrides=(), *, verb="train", more: None)


@pytest.mark.parametrize("name", known_values.PROGRAMS)
def test_a_program_written_for_0_1_gets_the_results_that_0_1_gave(name):
    expected = snapshot("0.1", "known_values")[name]
    actual = known_values.flatten(known_values.PROGRAMS[name]())
    assert expected.keys() - actual.keys() == set()
    for path, value in expected.items():
        is_exact = isinstance(value, str | bool | None)
        assert actual[path] == (value if is_exact else pytest.approx(value, abs=1e-5)), path


def test_a_config_that_was_loaded_as_in_0_1_works_with_the_dataclass_functions():
    from megadistill.config import RunConfig, load, load_config

    file = Path(__file__).parents[2] / "configs/camopd/medical.yaml"
    config = load_config(file)
    optimizer = dataclasses.replace(config.optimizer, lr=1e-5)
    changed = dataclasses.replace(config, steps=40, optimizer=optimizer)
    assert changed == load(RunConfig, file, ["steps=40", "optimizer.lr=1e-5"])
    assert dataclasses.asdict(changed)["optimizer"]["lr"] == 1e-5
    with pytest.raises(ValueError, match="steps"):
        dataclasses.replace(config, steps=-1)


def test_every_module_path_can_be_found(version):
    paths = {
        path.removeprefix("megadistill.") for path in snapshot(version, "interface")["modules"]
    }
    paths.remove("megadistill")
    # Importing all of them would take a minute. The next test imports through the aliases.
    package = importlib.resources.files("megadistill")

    def exists(path):
        file = MODULES.get(path, path).replace(".", "/")
        return package.joinpath(f"{file}.py").is_file() or package.joinpath(file).is_dir()

    missing = {path for path in paths if not exists(path) and path not in NAMES}
    assert missing == (WITHOUT_SUCCESSOR if version == "0.1" else set())


def test_every_alias_resolves():
    needs_megatron_or_vllm = ("megatron", "inference.vllm", "verify.all_reduce", "trainer.setup")
    for old, new in MODULES.items():
        if new.startswith(needs_megatron_or_vllm):
            assert importlib.util.find_spec(f"megadistill.{new}") is not None
        else:
            module = importlib.import_module(f"megadistill.{old}")
            assert module is importlib.import_module(f"megadistill.{new}")
    for path, names in NAMES.items():
        module = importlib.import_module(f"megadistill.{path}")
        assert [name for name in names if not hasattr(module, name)] == [], path
    assert not (NAMES.keys() | ADAPTERS.keys()) & MODULES.keys(), "use the current paths as keys"


def test_an_unknown_name_is_still_an_attribute_error():
    from megadistill import head

    with pytest.raises(AttributeError, match=r"megadistill\.head.*typo"):
        _ = head.typo


def test_every_command_line_still_parses(version, monkeypatch):
    # Typer would build all commands again for every line.
    monkeypatch.setattr(typer.main, "get_command", cache(typer.main.get_command))
    for line in snapshot(version, "interface")["commands"]:
        # The recorded line that tries this required flag has it twice.
        check_words(line, line.replace("--model x --model", "--model").split())


@pytest.mark.parametrize("version", ["0.3", "0.4", "0.5", "0.6", "0.7"])
def test_every_config_key_keeps_its_default_and_its_choices(version):
    old = set(snapshot(version, "interface")["config_keys"])
    new = set(interface.config_keys())
    assert {'RecoverConfig.method="auto"', "RecoverConfig.method: camopd"} <= old
    made_optional = {key.partition("=")[0] for key in new}
    changed = {key.partition("=")[0] for key in old - new - made_optional}
    assert changed <= CHANGED_DEFAULTS
    sections = {key.partition(".")[0] for key in old}
    required = {key for key in new - old if "=" not in key and ":" not in key}
    assert {key for key in required if key.partition(".")[0] in sections} == set()


def test_the_key_of_a_command_shard_is_that_of_0_2():
    assert command_shard(["report", "runs/a"], depends=[1]).key == "861cb0f3577922f7"


@pytest.mark.parametrize(
    "reference",
    [
        "launch.slurm NodeTask",
        "launch.fanout run_task",
        "launch.fanout ShardsTask",
        "launch.shards ShardFolder",
        "launch.gang node_task",
        "launch.stages work_off",
        "launch.node_checks probe_task",
        "verify.slurm start_twice",
    ],
)
def test_objects_unpickled_by_queued_jobs_are_callable(reference):
    module, name = reference.split()
    assert callable(pickle.loads(f"cmegadistill.{module}\n{name}\n.".encode()))


@pytest.mark.integration
def test_the_old_names_of_config_and_launch_import_without_torch():
    program = """
import sys
from megadistill.config.load import read_tree
from megadistill.config import *
from megadistill.launch import *
from megadistill.launch.fanout import *
assert callable(load) and callable(load_config) and callable(run_fanout) and callable(submit)
assert "torch" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.integration
def test_an_old_module_path_runs_as_a_program():
    command = [sys.executable, "-m", "megadistill.launch.guard"]
    subprocess.run(command, input=b"", check=True, timeout=60)


@pytest.mark.integration
def test_an_import_hook_of_another_tool_sees_modules_that_have_old_names():
    code = """
import sys
seen = []
class Hook:
    def find_spec(self, name, path, target=None):
        seen.append(name)
sys.meta_path.insert(0, Hook())
import megadistill.config.core_yaml
assert "megadistill.config.core_yaml" in seen
"""
    assert "config.core_yaml" in NAMES
    subprocess.run([sys.executable, "-c", code], check=True)
