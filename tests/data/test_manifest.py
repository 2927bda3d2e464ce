"""A run goes on with the prompts with which it began, or with others where that is said."""

import json
import logging
import re
from collections.abc import Sequence
from pathlib import Path

import pytest

from megadistill.config import RunConfig
from megadistill.data.manifest import manifest
from megadistill.data.pools import make_pools
from megadistill.evaluate.report.model_card import data_table
from megadistill.launch.rundir import RunDir
from megadistill.migrations.files.migration import mark_manifest
from megadistill.migrations.files.stored_manifest import read_manifest
from megadistill.trainer.startup import check_data
from tests.helpers.tiny import CHAT_TEMPLATE, camopd_tree, make_config, make_tokenizer

WORDS = [f"word{number}" for number in range(40)]


class World:
    """A run whose two pools are the same file of prompts."""

    def __init__(self, path: Path, split: str) -> None:
        self.split = split
        self.run = RunDir(path / "run")
        self.file = path / "rows.jsonl"
        self.tokenizer = make_tokenizer([" ".join(WORDS)])
        self.write(WORDS[:39])
        self.run.create(self.config())

    def write(self, prompts: Sequence[str]) -> None:
        self.file.write_text("".join(json.dumps({"prompt": text}) + "\n" for text in prompts))

    def config(self, **data: object) -> RunConfig:
        pool = {"sources": [{"kind": "file", "path": str(self.file), "limit": 39}]}
        pools = {"general": pool, "medical": pool}
        settings = {"pools": pools, "max_prompt_tokens": 64, "split": self.split}
        return make_config(camopd_tree(data=settings | data))

    def start(self, **data: object) -> None:
        """What every rank checks at the start of an attempt."""
        config = self.config(**data)
        pools = make_pools(config.data, self.tokenizer, 0, ["general", "medical"])
        marks = manifest(config.data, self.tokenizer, pools)
        for writes in (True, False):
            check_data(self.run, config, marks, writes=writes)

    def events(self) -> list[dict[str, str]]:
        file = self.run.path / "state" / "events.jsonl"
        return [json.loads(line) for line in file.open()] if file.exists() else []


@pytest.fixture(params=["content", "id"])
def world(tmp_path: Path, request: pytest.FixtureRequest) -> World:
    """The run after its first start."""
    world = World(tmp_path, request.param)
    world.start()
    return world


def test_a_run_resumes_if_its_prompts_are_unchanged(world: World) -> None:
    world.start()
    world.write(WORDS[:40])  # one more row, beyond the limit: no prompt differs
    world.start()
    assert not world.events()


def test_a_corrupt_manifest_is_reported_and_not_overwritten(world: World) -> None:
    marks = world.run.path / "state" / "data.json"
    marks.write_text("{nope")
    with pytest.raises(ValueError, match=r"state/data\.json: .*JSON"):
        world.start()
    assert marks.read_text() == "{nope"


def test_a_prepended_row_is_rejected_with_a_summary_of_the_changes(world: World) -> None:
    before = world.file.stat().st_size
    world.write(["word39", *WORDS[:38]])
    with pytest.raises(ValueError, match=r"data\.accept_changes=true") as e:
        world.start()
    lines = str(e.value).splitlines()
    after = world.file.stat().st_size
    file = f"  data.pools.general.sources[0] file {world.file}: {before} bytes, "
    assert any(line.startswith(file) and f"-> {after} bytes, " in line for line in lines)
    pool = r"  data\.pools\.general: \d+ \D*\d+ held out\D*0 too long\D*0 unusable"
    assert any(re.match(pool, line) for line in lines)
    assert "data.accept_changes=true" in lines[-1]
    world.write(WORDS[:39])
    world.start()


def test_one_changed_word_is_rejected(world: World) -> None:
    world.write(["word7", *WORDS[1:39]])
    with pytest.raises(ValueError, match=r"data\.pools\.general: .* -> "):
        world.start()


@pytest.mark.parametrize(
    "fields",
    [
        {"reasoning_content": "word2"},
        {"weight": 0.5},
        {"tool_calls": [{"type": "function", "function": {"name": "f", "arguments": {}}}]},
    ],
    ids=["reasoning", "weight", "tool_calls"],
)
def test_a_change_of_only_an_answers_other_fields_is_rejected(world: World, fields) -> None:
    def write(**others: object) -> None:
        answer = {"role": "assistant", "content": "word1", **others}
        world.write([[{"role": "user", "content": word}, answer] for word in WORDS[:39]])

    world.tokenizer.chat_template = (
        CHAT_TEMPLATE + "{{ messages | map(attribute='tool_calls') | select | list | tojson }}"
    )
    world.run.data_file.unlink()
    write()
    world.start()
    write(**fields)
    with pytest.raises(ValueError, match=r"data\.pools\.general: "):
        world.start()


def test_an_earlier_turn_that_is_trained_is_part_of_the_fingerprint(world: World) -> None:
    def fingerprint(**first: object) -> str:
        answer = {"role": "assistant", "content": "word1", "weight": 1}
        question = {"role": "user", "content": "word2"}
        world.write([[question, answer | first, question, answer]])
        data = world.config(heldout_fraction=0).data
        names = ["general"]
        pools = make_pools(data, world.tokenizer, 0, names, max_answered=64, supervised=names)
        assert len(pools["general"].train) == 1
        return manifest(data, world.tokenizer, pools)["data.pools.general"]

    assert len({fingerprint(), fingerprint(content="word3"), fingerprint(weight=2)}) == 3


def test_a_changed_template_or_vocabulary_is_rejected(world: World) -> None:
    world.tokenizer.chat_template = CHAT_TEMPLATE + " "
    with pytest.raises(ValueError, match=r"the chat template: [0-9a-f]{16} -> [0-9a-f]{16}\n"):
        world.start()
    world.tokenizer = make_tokenizer([" ".join(WORDS), "new"])
    with pytest.raises(ValueError, match=r"the tokenizer's vocabulary: [0-9a-f]{16} -> "):
        world.start()


def test_a_changed_template_date_is_rejected(world: World) -> None:
    world.tokenizer.chat_template = "{{ strftime_now('word%d') }} " + CHAT_TEMPLATE
    (world.run.path / "state" / "data.json").unlink()
    world.start(date="2026-03-01")
    with pytest.raises(ValueError, match=r"data\.pools\.general: "):
        world.start(date="2026-03-12")


def test_accept_changes_allows_new_prompts_and_records_an_event(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    world.write(WORDS[1:39])
    with caplog.at_level(logging.WARNING):
        world.start(accept_changes=True)
    assert "data.accept_changes: " in caplog.text
    (event,) = world.events()
    assert event["what"] == "data changed"
    assert {"data.pools.general", "data.pools.medical"} <= event.keys()
    world.start()  # the new ones are the run's from here
    assert len(world.events()) == 1


def test_a_run_without_a_manifest_accepts_the_current_prompts(world: World) -> None:
    (world.run.path / "state" / "data.json").unlink()
    world.write(WORDS[5:20])
    world.start()
    world.start()


def test_a_run_whose_masks_version_0_6_ignored_resumes_with_a_warning(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    def write(mask: str) -> None:
        good = {"role": "assistant", "content": WORDS[0]}
        bad = {"role": "assistant", "content": WORDS[1], mask: False}
        questions = [{"role": "user", "content": word} for word in WORDS[:39]]
        chats = [[question, good, question, bad] for question in questions]
        world.file.write_text("".join(json.dumps({"messages": chat}) + "\n" for chat in chats))

    def current() -> dict[str, str]:
        data = world.config().data
        return manifest(data, world.tokenizer, make_pools(data, world.tokenizer, 0, data.pools))

    write("unknown")  # Version 0.6 did not know `trainable` either.
    stored = current()
    write("trainable")
    stored |= {key: value for key, value in current().items() if " file " in key}
    world.run.data_file.write_text(json.dumps(stored))
    with pytest.raises(ValueError, match="accept_changes"):  # It has today's format.
        world.start()
    mark_manifest(world.run.path)
    world.file.write_text(world.file.read_text().replace("word0", "word1"))
    with pytest.raises(ValueError, match="accept_changes"):
        world.start()
    write("trainable")
    for _ in range(2):
        world.start()
    assert caplog.text.count("data.pools.general, data.pools.medical") == 1
    assert [event["what"] for event in world.events()] == ["data reread"]


def test_a_model_card_lists_the_hashes_without_the_entries_for_resuming(world: World) -> None:
    entries = {
        "data.pools.task": "abc",
        "data.pools.task may have rows that version 0.6 read differently": "yes",
    }
    entries["data.pools.task as version 0.2 read it"] = "def"
    world.run.data_file.write_text(json.dumps(entries))
    assert data_table(read_manifest(world.run.path)) == [
        ("input", "hash"),
        ("data.pools.task", "abc"),
    ]


def test_a_marked_manifest_still_rejects_other_rows_of_a_function(world: World) -> None:
    stored = read_manifest(world.run.path)
    current = stored | {"data.pools.general": "other prompts"}
    pool = world.config().data.pools["general"].model_dump()
    pool["sources"].append({"kind": "custom", "import_path": "rows:generate"})
    config = world.config(pools={"general": pool, "medical": pool})
    mark_manifest(world.run.path)
    with pytest.raises(ValueError, match="accept_changes"):
        check_data(world.run, config, current, writes=True)
    check_data(world.run, world.config(), current, writes=True)
