"""Preparations from end to end, on small files of every kind."""

import json
import re
import resource
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from megadistill.common.utils.atomic import atomic_files
from megadistill.config import PrepareConfig, load, parse
from megadistill.config.data import FileSource, PoolConfig
from megadistill.data.records import MEDICAL_CHOICE, MEDICAL_OPEN
from megadistill.data.sources import read_pool
from megadistill.data.split import is_heldout, record_key
from megadistill.migrations.settings.formats import (
    CURRENT_FORMAT,
    FORMAT_FILE,
    FormatError,
    read_format,
)
from megadistill.prepare.pipeline import run_preparation
from tests.helpers.tiny import write_model

Rows = list[dict[str, Any]]
GOLD = "GOLDEN"
"""Stands in every answer, explanation and reasoning below, and in nothing else."""


def write_jsonl(file: Path, rows: Sequence[Any]) -> Path:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return file


def prepared(path: Path, name: str = "out") -> Rows:
    return [json.loads(line) for line in (path / f"{name}.jsonl").open()]


def tree_of(path: Path, files: Sequence[Path], row: dict[str, Any], **part: Any) -> dict[str, Any]:
    source = {"files": [str(file) for file in files]}
    recipe = {"parts": {"only": {"source": source, "row": row, **part}}, "prompts": "question"}
    return {"name": "out", "output_dir": str(path), "recipe": {"kind": "mixture", **recipe}}


def medmcqa(number: int) -> dict[str, Any]:
    options = {f"op{letter}": f"choice {letter} {number}" for letter in "abcd"}
    return {"id": f"m{number}", "question": unlike(number), "cop": number % 4, **options} | {
        "exp": f"{GOLD} because"
    }


def unlike(number: int) -> str:
    return " ".join(f"w{number * 31 + k}" for k in range(12))


def test_answers_do_not_leak_into_prompts(tmp_path: Path) -> None:
    turns = [
        {"role": "user", "content": "first"},
        {"role": "assistant", "content": "middle"},
        {"role": "user", "content": "second"},
        {"role": "assistant", "content": f"{GOLD} answer"},
        {"role": "user", "content": f"thanks for {GOLD}"},
    ]
    rows: dict[str, Rows] = {
        "messages": [{"messages": turns, "reasoning": GOLD}],
        "pairs": [{"question": "why", "answer": GOLD, "reasoning": GOLD}],
        "instruction": [{"instruction": "do", "input": "this", "output": GOLD}],
        "choices": [
            {"question": "which", "options": ["a", "b"], "answer": "B", "reasoning": GOLD},
            {"question": "what", "options": "Answer Choices:\nA. a\nB. b", "answer": "b"},
            {"question": "open", "options": None, "answer": GOLD},
        ],
        "medmcqa": [medmcqa(1)],
    }
    for kind, given in rows.items():
        row = {"format": kind}
        tree = tree_of(tmp_path, [write_jsonl(tmp_path / f"{kind}.jsonl", given)], row)
        tree["recipe"]["prompts"] = "messages" if kind == "messages" else "question"
        run_preparation(parse(PrepareConfig, tree))
        for found in prepared(tmp_path):
            answer = found.pop("answer")
            found.pop("answer_fields", None)
            assert GOLD not in json.dumps(found)
            assert answer


def test_a_mixture_has_the_configured_counts_and_is_readable_for_training(tmp_path: Path) -> None:
    table = pa.Table.from_pylist([medmcqa(number) for number in range(60)])
    pq.write_table(table, tmp_path / "a.parquet", row_group_size=7)
    pairs = [{"question": f"open {unlike(number)}", "answer": "yes"} for number in range(70, 99)]
    tree = tree_of(tmp_path, [tmp_path / "a.parquet"], {"format": "medmcqa", "id": "id"}, count=20)
    source = {"files": [str(write_jsonl(tmp_path / "b.jsonl", pairs))], "licence": "MIT"}
    tree["recipe"]["parts"]["open"] = {"source": source, "row": {"format": "pairs"}, "count": 5}
    text = run_preparation(parse(PrepareConfig, tree))
    rows = prepared(tmp_path)
    assert [row["part"] for row in rows] == ["only"] * 20 + ["open"] * 5
    assert "| open | files | MIT | 1 |" in text
    card = json.loads((tmp_path / "out.card.json").read_text())
    assert card["parts"]["open"]["kept"] == 5
    again = tmp_path / "again"
    run_preparation(parse(PrepareConfig, tree | {"output_dir": str(again)}))
    assert (again / "out.jsonl").read_bytes() == (tmp_path / "out.jsonl").read_bytes()
    pool = PoolConfig(
        template="medical",
        sources=[
            FileSource(path=str(tmp_path / "out.jsonl"), prompt="question", options="options")
        ],
    )
    records = list(read_pool(pool))
    sides = ["heldout" if is_heldout(record_key(r), 0.02) else "train" for r in records]
    assert [row["split"] for row in rows] == sides
    assert records[0].messages[1]["content"].endswith(MEDICAL_CHOICE)
    assert "\nD. choice d" in records[0].messages[1]["content"]
    assert records[-1].messages[1]["content"].endswith(MEDICAL_OPEN)


def test_dropped_rows_are_replaced_by_additional_samples(tmp_path: Path) -> None:
    rows = [{"question": unlike(n % 40), "answer": "yes"} for n in range(400)]
    file = write_jsonl(tmp_path / "in.jsonl", rows)
    run_preparation(parse(PrepareConfig, tree_of(tmp_path, [file], {"format": "pairs"}, count=40)))
    assert len({row["question"] for row in prepared(tmp_path)}) == 40
    with pytest.raises(ValueError, match=r"\b40 usable\D*400\D+41\b"):
        run_preparation(
            parse(PrepareConfig, tree_of(tmp_path, [file], {"format": "pairs"}, count=41))
        )
    assert len(prepared(tmp_path)) == 40


def test_input_files_are_never_overwritten(tmp_path: Path) -> None:
    file = write_jsonl(tmp_path / "out.jsonl", [{"question": "q", "answer": "a"}])
    with pytest.raises(ValueError, match=r"out\.jsonl: .*`output_dir`"):
        run_preparation(parse(PrepareConfig, tree_of(tmp_path, [file], {"format": "pairs"})))


def test_an_empty_result_does_not_overwrite_the_previous_output(tmp_path: Path) -> None:
    file = write_jsonl(tmp_path / "in.jsonl", [{"question": "q", "answer": "a"}])
    config = parse(PrepareConfig, tree_of(tmp_path, [file], {"format": "pairs"}))
    run_preparation(config)
    write_jsonl(file, [])
    with pytest.raises(ValueError, match=r"^recipe: .*no usable record"):
        run_preparation(config)
    assert len(prepared(tmp_path)) == 1


def test_a_directory_of_a_newer_format_is_left_unchanged(tmp_path: Path) -> None:
    file = write_jsonl(tmp_path / "in.jsonl", [{"question": "q", "answer": "a"}])
    config = parse(PrepareConfig, tree_of(tmp_path, [file], {"format": "pairs"}))
    run_preparation(config)
    folder = Path(config.output_dir)
    assert read_format(folder) == CURRENT_FORMAT
    (folder / FORMAT_FILE).write_text("99\n")
    write_jsonl(file, [{"question": q, "answer": "a"} for q in ("apples", "pears")])
    with pytest.raises(FormatError, match=r"\b99\b"):
        run_preparation(config)
    assert read_format(folder) == 99
    assert len(prepared(tmp_path)) == 1


def test_benchmark_items_are_excluded(tmp_path: Path) -> None:
    item = {"question": unlike(3), "options": {"A": "x", "B": "y"}, "answer_idx": "A"}
    short = {"question": "Why?", "options": {"A": "x", "B": "y"}, "answer_idx": "A"}
    benchmark = write_jsonl(tmp_path / "medqa.jsonl", [item, short, short])
    rows = [{"question": f"so: {unlike(n)} x y?", "answer": "x"} for n in range(8)]
    tree = tree_of(tmp_path, [write_jsonl(tmp_path / "in.jsonl", rows)], {"format": "pairs"})
    tree["contamination"] = {"benchmarks": {"medqa": str(benchmark)}}
    text = run_preparation(parse(PrepareConfig, tree))
    assert "medqa 1" in text
    assert text.endswith("\n| medqa | 1 | 2 |\n")
    card = json.loads((tmp_path / "out.card.json").read_text())
    assert card["benchmarks"] == {"medqa": {"looked_for": 1, "too_short": 2}}
    assert len(prepared(tmp_path)) == 7


def test_the_longest_conversations_are_prompts_without_their_last_turn(tmp_path: Path) -> None:
    def chat(number: int) -> dict[str, Any]:
        turns = [{"from": "system", "value": f"you are {number}"}]
        for turn in range(number + 1):
            turns.append({"from": "human", "value": f"{unlike(100 * number + turn)}"})
            turns.append({"from": "gpt", "value": f"{GOLD} {number} {turn}"})
        return {"conversations": [*turns, {"from": "human", "value": "left open"}]}

    file = tmp_path / "in.json"
    file.write_text(json.dumps([chat(number) for number in range(6)]))
    source = {"files": [str(file)]}
    recipe = {"kind": "conversations", "source": source, "reserve": 2}
    tree = {"name": "out", "sft_name": "sft", "output_dir": str(tmp_path), "recipe": recipe}
    run_preparation(parse(PrepareConfig, tree))
    prompts, sft = prepared(tmp_path), prepared(tmp_path, "sft")
    assert [len(row["messages"]) for row in prompts] == [10, 12]
    assert [row["messages"][-1]["role"] for row in prompts] == ["user", "user"]
    assert [row["answer"] for row in sft] == [f"{GOLD} {n} {n}" for n in range(4)]
    run_preparation(parse(PrepareConfig, tree | {"recipe": recipe | {"sft_turns": "all"}}))
    assert len(prepared(tmp_path, "sft")) == 1 + 2 + 3 + 4


def test_all_turns_of_a_long_conversation_stay_in_the_same_split(tmp_path: Path) -> None:
    def chat(number: int, size: int) -> dict[str, Any]:
        texts = [unlike(100 * number + turn) for turn in range(size)]
        texts[3] = " "
        roles = ("user", "assistant")
        turns = [{"role": roles[at % 2], "content": text} for at, text in enumerate(texts)]
        return {"conversations": turns}

    rows = [chat(0, 40), *(chat(number, 30) for number in range(1, 20))]
    source = {"files": [str(write_jsonl(tmp_path / "in.jsonl", rows))]}
    recipe = {"kind": "conversations", "source": source, "reserve": 1, "sft_turns": "all"}
    tree = {"name": "out", "sft_name": "sft", "output_dir": str(tmp_path), "recipe": recipe}
    run_preparation(parse(PrepareConfig, tree | {"heldout_fraction": 0.5}))
    sides: dict[str, list[str]] = {}
    for row in prepared(tmp_path, "sft"):
        sides.setdefault(row["messages"][0]["content"], []).append(row["split"])
        assert row["answer"]
    assert [len(found) for found in sides.values()] == [14] * 19
    assert {len(set(found)) for found in sides.values()} == {1}
    assert len({found[0] for found in sides.values()}) == 2


BAD_ROWS: dict[str, tuple[bytes, str]] = {
    "missing field": (b'{"question": "q", "options": ["a", "b"]}', "row 2 has no field 'answer'"),
    "letters": (
        b'{"question": "q", "options": {"A": "a", "C": "c"}, "answer": "A"}',
        "row 2 .*options .*'AC'",
    ),
    "answer": (
        b'{"question": "q", "options": ["a", "b"], "answer": "E"}',
        "row 2 .*answer 'E'",
    ),
    "utf-8": (b'{"id": "two", "question": "\xff"}', "row 2 is not UTF-8"),
    "surrogate": (
        b'{"id": "t", "question": "\\ud800", "options": ["a", "b"], "answer": "A"}',
        "0xd800",
    ),
    "json": (b'{"id": "two", "question', "row 2 is not JSON"),
    "list": (b'["two"]', "row 2 .*list.*object"),
    "long": (b'{"id": "' + b"x" * (1 << 20) + b'"}', "row 2 .* 1 MiB"),
}


@pytest.mark.parametrize("name", BAD_ROWS)
def test_a_bad_row_is_reported_and_nothing_is_written(tmp_path: Path, name: str) -> None:
    bad, message = BAD_ROWS[name]
    good = b'{"id": "one", "question": "q", "options": ["a", "b"], "answer": "A"}'
    (tmp_path / "in.jsonl").write_bytes(good + b"\n" + bad + b"\n")
    row = {"format": "choices", "id": "id" if b'"id"' in bad else None}
    tree = tree_of(tmp_path / "out", [tmp_path / "in.jsonl"], row) | {"max_line_mib": 1}
    with pytest.raises(ValueError, match="row 2") as error:
        run_preparation(parse(PrepareConfig, tree))
    assert re.search(message, str(error.value))
    assert list((tmp_path / "out").iterdir()) == []


def test_a_csv_row_that_is_too_long_is_reported(tmp_path: Path) -> None:
    long = "x" * (3 << 20)
    (tmp_path / "in.csv").write_text(f"question,answer\nwhy is it so,a\n{long},b\n")
    tree = tree_of(tmp_path / "out", [tmp_path / "in.csv"], {"format": "pairs"})
    with pytest.raises(ValueError, match=r"row 2 is longer than 1 MiB \(max_line_mib\)"):
        run_preparation(parse(PrepareConfig, tree | {"max_line_mib": 1}))
    run_preparation(parse(PrepareConfig, tree | {"max_line_mib": 4}))
    assert len(prepared(tmp_path / "out")) == 2


def test_a_few_unusable_rows_are_skipped_when_configured(tmp_path: Path) -> None:
    rows = [{"question": "why is this so"}, {"question": "what is that for", "answer": "a"}]
    tree = tree_of(tmp_path, [write_jsonl(tmp_path / "in.jsonl", rows)], {"format": "pairs"})
    run_preparation(parse(PrepareConfig, tree | {"unusable": 1}))
    assert [row["answer"] for row in prepared(tmp_path)] == ["a"]


def test_a_full_disk_preserves_the_previous_output(tmp_path: Path) -> None:
    file = write_jsonl(tmp_path / "in.jsonl", [{"question": "why is it", "answer": "a"}])
    config = parse(PrepareConfig, tree_of(tmp_path / "out", [file], {"format": "pairs"}))
    run_preparation(config)
    before = {p.name: p.read_bytes() for p in (tmp_path / "out").iterdir()}

    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(
        resource.RLIMIT_FSIZE, (16, hard)
    )  # a real write that fails, as on a full disk
    try:
        with pytest.raises(ValueError, match=r"/out: File too large"):
            run_preparation(config)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    assert {p.name: p.read_bytes() for p in (tmp_path / "out").iterdir()} == before


def test_an_uncached_dataset_suggests_download_only(tmp_path: Path) -> None:
    config = load(
        PrepareConfig,
        Path(__file__).parents[2] / "configs/prepare/nemotron_10k.yaml",
        ["contamination=null", f"output_dir={tmp_path}"],
    )
    with pytest.raises(ValueError, match="--download-only"):
        run_preparation(config)


def test_the_shipped_recipes_make_the_files_that_shipped_runs_read() -> None:
    configs = Path(__file__).parents[2] / "configs"
    made = set()
    for file in (configs / "prepare").glob("*.yaml"):
        config = load(PrepareConfig, file)
        made |= {config.name, config.sft_name}
    assert {"nemotron_10k", "medical_10k", "coser_prompts_10k", "coser_sft"} <= made


def test_offline_nodes_read_from_the_hub_cache(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    folder = tmp_path / "hub" / "datasets--org--name"
    write_jsonl(folder / "snapshots" / ("a" * 40) / "data" / "a.jsonl", [medmcqa(1)])
    (folder / "refs").mkdir()
    (folder / "refs" / "main").write_text("a" * 40)
    tree = tree_of(tmp_path, [], {"format": "medmcqa"})
    tree["recipe"]["parts"]["only"]["source"] = {"hub": "org/name", "files": ["data/*.jsonl"]}
    run_preparation(parse(PrepareConfig, tree))
    assert [row["id"] for row in prepared(tmp_path)] == ["only-a-1"]
    tree["recipe"]["parts"]["only"]["source"]["files"] = ["other/*.jsonl"]
    with pytest.raises(ValueError, match=r"other/\*.jsonl' .*data/a.jsonl.*download-only"):
        run_preparation(parse(PrepareConfig, tree))


def test_unusable_rows_are_counted_by_their_reason(tmp_path: Path) -> None:
    calls = [{"role": "user", "content": "a"}, {"role": "assistant", "tool_calls": [{}]}]
    rows: Rows = [
        {"messages": [{"role": "judge", "content": "x"}]},
        {"messages": calls},
        {"messages": None},
        {"messages": [{"role": "system", "content": " "}, *calls[:1]]},
    ]
    file = write_jsonl(tmp_path / "in.jsonl", rows)
    tree = tree_of(tmp_path, [file], {"format": "messages"}) | {"unusable": 3}
    tree["recipe"]["prompts"] = "messages"
    run_preparation(parse(PrepareConfig, tree))
    assert [(row["messages"], row["answer"]) for row in prepared(tmp_path)] == [
        ([{"role": "user", "content": "a"}], None)
    ]
    card = json.loads((tmp_path / "out.card.json").read_text())["parts"]["only"]
    assert card["unusable"] == 3
    assert card["unusable_by_reason"] == {
        "bad_messages": 1,
        "bad_tool_call": 1,
        "missing_fields": 1,
    }


def test_a_chat_that_the_template_rejects_is_unusable(tmp_path: Path) -> None:
    model = write_model(tmp_path / "model")
    (model / "chat_template.jinja").write_text(
        "{% if 'verse' in messages[-1].content %}{{ raise_exception('no verse') }}{% endif %}a"
    )
    rows = [{"question": "why in verse", "answer": "a"}, {"question": "what is it", "answer": "a"}]
    tree = tree_of(tmp_path, [write_jsonl(tmp_path / "in.jsonl", rows)], {"format": "pairs"})
    tree["tokenizer"] = str(model)
    with pytest.raises(ValueError, match=r"record 'only-in-1': .*no verse"):
        run_preparation(parse(PrepareConfig, tree))
    run_preparation(parse(PrepareConfig, tree | {"unusable": 1}))
    assert [row["question"] for row in prepared(tmp_path)] == ["what is it"]
    card = json.loads((tmp_path / "out.card.json").read_text())["parts"]["only"]
    assert card["unusable_by_reason"] == {"unreadable": 1}


def test_rows_that_differ_only_in_their_input_or_system_prompt_are_kept(tmp_path: Path) -> None:
    instruction = " ".join(map(unlike, range(9)))
    rows = [{"instruction": instruction, "input": text, "output": "Rest."} for text in "abca"]
    rows += [{**rows[0], "system": f"The patient is a {who}."} for who in ("child", "nurse")]
    tree = tree_of(tmp_path, [write_jsonl(tmp_path / "in.jsonl", rows)], {"format": "instruction"})
    tree["recipe"]["prompts"] = "messages"
    run_preparation(parse(PrepareConfig, tree))
    assert len(prepared(tmp_path)) == 5


@pytest.mark.parametrize("part", [{}, {"count": 1}])
def test_answers_that_count_from_one_stop_whatever_may_be_skipped(tmp_path: Path, part) -> None:
    rows = [medmcqa(number) | {"cop": 1 + number % 4} for number in range(8)]
    file = write_jsonl(tmp_path / "in.jsonl", rows)
    tree = tree_of(tmp_path, [file], {"format": "medmcqa"}, **part) | {"unusable": 1000}
    with pytest.raises(ValueError, match="letters_from: 1"):
        run_preparation(parse(PrepareConfig, tree))


@pytest.mark.parametrize("part", [{}, {"count": 2}])
def test_test_files_and_test_rows_are_left_out(tmp_path: Path, part) -> None:
    splits = ["train", "test", "train", "validation"]
    rows = [medmcqa(number) | {"split": split} for number, split in enumerate(splits)]
    write_jsonl(tmp_path / "in" / "train.jsonl", rows)
    write_jsonl(tmp_path / "in" / "test.jsonl", [medmcqa(4)])
    tree = tree_of(tmp_path, [tmp_path / "in"], {"format": "medmcqa", "id": "id"}, **part)
    run_preparation(parse(PrepareConfig, tree))
    assert {row["id"] for row in prepared(tmp_path)} == {"only-m0", "only-m2"}
    tree["recipe"]["parts"]["only"]["source"]["all_splits"] = True
    run_preparation(parse(PrepareConfig, tree))
    assert len(prepared(tmp_path)) == part.get("count", 5)


def test_a_second_command_with_the_same_name_is_refused(tmp_path: Path) -> None:
    file = write_jsonl(tmp_path / "in.jsonl", [medmcqa(0)])
    tree = tree_of(tmp_path, [file], {"format": "medmcqa"})
    with atomic_files(tmp_path, "out"):
        with pytest.raises(ValueError, match=r"another command.*'out'"):
            run_preparation(parse(PrepareConfig, tree))
        run_preparation(parse(PrepareConfig, tree | {"name": "other"}))
    assert len(prepared(tmp_path, "other")) == 1
