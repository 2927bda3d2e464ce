"""The shards that the releases stored keep their keys, wherever their functions are today."""

import json
import re
from importlib import import_module
from pathlib import Path

import pytest

import megadistill
from megadistill.inference.staging import FORMAT
from megadistill.launch.workflow.shards import Shard, ShardArguments, load_entry
from tests.migrations.support import FIXTURES, archived, assert_includes, run_cli

SOURCE = Path(megadistill.__file__).parent
SHARD_FUNCTION = re.compile(r"^(.*)\ndef ([a-z]\w+)\(\w+: Path, \w+: \w+Arguments\) -> None", re.M)
ARCHIVES = sorted(
    file.name.removesuffix(".tar.xz")
    for kind in ("directories", "commands", "pipelines")
    for file in FIXTURES.glob(f"0.[2-9]-{kind}.tar.xz")
)
"""Format 1 had other keys, and `test_directories.py` checks that its results are taken over."""


@pytest.fixture(scope="module")
def entries():
    """The name of each shard function -> its import path."""
    found = {}
    for file in SOURCE.rglob("*.py"):
        path = ".".join(file.relative_to(SOURCE.parent).with_suffix("").parts)
        for decorator, name in SHARD_FUNCTION.findall(file.read_text()):
            assert decorator.startswith("@shard_function("), f"{file}: {name} has no stable name"
            shard = Shard(function=getattr(import_module(path), name), arguments=ShardArguments())
            assert shard.function_name not in found
            found[shard.function_name] = shard.entry
    return found


@pytest.mark.parametrize("archive", ARCHIVES)
def test_every_stored_shard_gets_its_stored_key(entries, archive):
    calls = {
        Path(path).parent.name: json.loads(
            content.replace(b'"give_up_alike"', b'"max_repeated_errors"')
        )
        for path, (content, _) in archived(archive).items()
        if path.endswith("/shard.json")
    }
    assert calls
    for key, call in calls.items():
        function, arguments_type = load_entry(entries[call["entry"]])
        arguments = arguments_type.model_validate(call["arguments"])
        keys = [Shard(function=function, arguments=arguments, version=v).key for v in (1, FORMAT)]
        assert key in keys, call["name"]
        assert_includes(arguments.model_dump(mode="json"), call["arguments"], call["entry"])


@pytest.mark.parametrize("version", ["0.7"])
def test_a_shard_that_a_release_queued_asks_for_its_command_to_be_run_again(work, capsys):
    (folder,) = work.glob("runs/campaign/stages/more/shards/*")
    assert run_cli(f"shard {folder}") == 0
    (folder / "done.json").unlink()
    assert run_cli(f"shard {folder}") == 2
    assert "submitted it again" in capsys.readouterr().err
    assert not (folder / "done.json").exists()
