"""The shards that the releases stored keep their keys, wherever their functions are today."""

import json
import re
from collections import defaultdict
from contextlib import suppress
from importlib import import_module
from pathlib import Path

import pytest
from pydantic import ValidationError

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
    """The name of each shard function -> its import paths. A migration may keep an older one."""
    found = defaultdict(list)
    for file in SOURCE.rglob("*.py"):
        path = ".".join(file.relative_to(SOURCE.parent).with_suffix("").parts)
        for decorator, name in SHARD_FUNCTION.findall(file.read_text()):
            assert decorator.startswith("@shard_function("), f"{file}: {name} has no stable name"
            shard = Shard(function=getattr(import_module(path), name), arguments=ShardArguments())
            found[shard.function_name].append(shard.entry)
    for paths in found.values():
        assert sum(".migrations." not in path for path in paths) <= 1, paths
    return found


@pytest.mark.parametrize("archive", ARCHIVES)
def test_every_stored_shard_gets_its_stored_key(entries, archive):
    calls = {
        Path(path).parent.name: json.loads(
            content.replace(b'"give_up_alike"', b'"max_repeated_errors"')
        )
        for path, (content, _) in archived(archive).items()
        # Of a recipe's shards before 0.8, only those of the ordinary commands in `runs` are used.
        if path.endswith("/shard.json")
        and ("/runs/" in path or "pipelines" not in archive or archive >= "0.8")
    }
    assert calls
    for key, call in calls.items():
        by_key = {}
        # Since 0.8, the entry is the function's import path at that time, and not its stable name.
        suffix = ":" + call["entry"].partition(":")[2]
        moved = [path for paths in entries.values() for path in paths if path.endswith(suffix)]
        for function, arguments_type in map(load_entry, entries.get(call["entry"], moved)):
            with suppress(ValidationError):
                arguments = arguments_type.model_validate(call["arguments"])
                for version in (1, FORMAT):
                    shard = Shard(function=function, arguments=arguments, version=version)
                    by_key[shard.key] = arguments
        assert key in by_key, call["name"]
        arguments = by_key[key]
        assert_includes(arguments.model_dump(mode="json"), call["arguments"], call["entry"])


@pytest.mark.parametrize("version", ["0.7", "0.8"])
def test_a_shard_that_a_release_queued_asks_for_its_command_to_be_run_again(work, capsys):
    (folder,) = work.glob("runs/campaign/stages/more/shards/*")
    assert run_cli(f"shard {folder}") == 0
    (folder / "done.json").unlink()
    assert run_cli(f"shard {folder}") == 2
    assert "submitted it again" in capsys.readouterr().err
    assert not (folder / "done.json").exists()
