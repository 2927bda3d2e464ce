"""The length limits follow the rows, and whatever exceeds them is counted."""

import json
import random
import re

import pytest

from megadistill.commands.verify.small_run import WORDS, make_tokenizer
from megadistill.config import parse
from megadistill.config.fit import FitConfig
from megadistill.data.abridging import abridged_records
from megadistill.data.records import Record
from megadistill.evaluate.local_models import within_limit
from megadistill.evaluate.protocol import Item
from megadistill.recipes.fit.calibration import choose_length_sample
from megadistill.recipes.fit.lengths import choose_sized_rows
from megadistill.recipes.pipeline.choosing.comparison import Comparison
from megadistill.recipes.pipeline.presets import RUN
from megadistill.recipes.pipeline.sizing.long_rows import check_lengths, length_warnings
from megadistill.recipes.pipeline.sizing.resources import memory_problem, needs_of
from megadistill.recipes.prompts.contexts.drawing import chat
from tests.commands.test_cli import run_cli
from tests.recipes.pipeline.plans import planned
from tests.recipes.pipeline.simulation import LARGE, SMALL, make_inputs, on


def long_inputs(directory, lengths, positions, shape=SMALL):
    """Write one row for each length. Every word is a token."""
    shape = shape | {"max_position_embeddings": positions}
    settings = make_inputs(directory, make_tokenizer(WORDS), shape)
    rng = random.Random(0)
    with (directory / "domain.jsonl").open("w") as stream:
        for number, length in enumerate(lengths):
            row = {"prompt": " ".join(rng.choices(WORDS, k=length)), "answer": WORDS[number % 3]}
            stream.write(json.dumps(row) + "\n")
    return settings


def count_longer(rows, words):
    chats = (json.loads(line)["messages"] for line in rows.path.read_text().splitlines())
    return sum(len(one[0]["content"].split()) > words for one in chats)


@pytest.mark.extended
def test_an_8b_model_is_planned_for_prompts_that_nearly_fill_its_context(tmp_path):
    settings = long_inputs(tmp_path, [128_000] * 3 + [50] * 37, 131_072, LARGE)
    context, plan = planned(settings | on(1, 8), tmp_path / "out")
    assert 128_000 < plan.sizes.prompt_tokens < plan.mixture.context_length <= 131_072
    assert list(length_warnings(context)) == []
    assert memory_problem(context.machine, needs_of(context, plan)) is None
    parallel = plan.runs[RUN].layout.overrides["parallel"]
    assert parallel.get("tp", 1) * parallel.get("cp", 1) > 1


def test_prompts_beyond_half_the_context_are_read_whole(tmp_path):
    settings = long_inputs(tmp_path, [3000] * 40, 4096)
    context, plan = planned(settings | {"method": "fit"}, tmp_path / "out")
    assert 3000 < plan.sizes.prompt_tokens < plan.mixture.context_length <= 4096
    assert Comparison(context).context_length > 3000 + plan.sizes.answer_tokens
    assert plan.fit_tokens >= 16 * 3000
    assert list(length_warnings(context)) == []


@pytest.mark.parametrize(
    ("positions", "limit", "cause"), [(8192, 100, "max_prompt_tokens"), (1024, None, "1,024")]
)
def test_rows_beyond_the_limit_are_counted(tmp_path, positions, limit, cause):
    settings = long_inputs(tmp_path, [20, 20, 2000] * 15, positions)
    context, _ = planned(settings | {"method": "fit", "max_prompt_tokens": limit}, tmp_path / "out")
    check_lengths(context)
    trained, measured = length_warnings(context)
    count = count_longer(context.domain.train, 1000)
    assert f" {count} are left out" in trained
    assert f" {15 - count} lose the middle" in measured
    assert cause in trained


def test_a_limit_that_leaves_no_rows_is_an_error(tmp_path):
    settings = long_inputs(tmp_path, [200] * 40, 8192) | {"method": "fit", "max_prompt_tokens": 100}
    with pytest.raises(ValueError, match=r"100 tokens.* max_prompt_tokens"):
        check_lengths(planned(settings, tmp_path / "out")[0])


def test_fit_reads_enough_long_rows(tmp_path):
    settings = long_inputs(tmp_path, [3000] * 16, 4096)
    specialist = {"path": settings["specialist"], "domain": settings["domain"]["source"]}
    tree = {"specialists": [specialist], "base": settings["base"], "target": str(tmp_path / "out")}
    config = parse(FitConfig, tree | {"rounds": 1, "general_weight": 0})
    rows = choose_sized_rows(config, choose_length_sample(config), []).teachers[0].rows
    assert len(rows) >= 14
    assert all(3000 < len(row.token_ids) < 4096 for row in rows)
    with pytest.raises(ValueError, match=r"2,000 tokens .* max_prompt_tokens"):
        choose_length_sample(config.model_copy(update={"max_prompt_tokens": 2000}))


def test_a_fits_dry_run_plans_for_long_rows_and_counts_those_left_out(tmp_path, capsys):
    settings = long_inputs(tmp_path, [3000] * 5 + [5000] * 2, 4096)
    inputs = ["--gpus=0", "--base", settings["base"], "--domain", str(tmp_path / "domain.jsonl")]
    assert run_cli("fit", "not/trained", str(tmp_path / "out"), *inputs, "--dry-run") == 0
    plan = capsys.readouterr().out
    assert "reads 48," in plan
    assert re.search(r"Of 7 .* 2 are left out .* context", plan)
    (tmp_path / "domain.jsonl").write_text('{"prompt": "a", "answer": "b"}\n{"prompt": \n')
    assert run_cli("fit", "not/trained", str(tmp_path / "out"), *inputs, "--dry-run") == 0
    assert re.search(r"Warning: .*domain\.jsonl.* 2", capsys.readouterr().out)


@pytest.mark.parametrize(
    ("limit", "expected"),
    [(14, "SSaAbB12345678"), (13, "SSbB12345678"), (11, "SS12345678"), (7, "SS15678")],
)
def test_a_prompt_loses_its_oldest_turns_and_then_its_middle(limit, expected):
    turns = ({"role": "system", "content": "SS"}, *chat("a", "A", "b", "B", "12345678"))

    def encode(item):
        return list("".join(turn["content"] for turn in item.messages).encode())

    item = Item.of(Record(id="", prompt=turns), reference="")
    assert bytes(within_limit(item, encode, limit)).decode() == expected


def test_earlier_turns_are_abridged_but_a_shared_system_prompt_is_not():
    system = {"role": "system", "content": "rule " * 2000}
    texts = [f"Read this. {'text ' * 2000}Question {n}?" for n in range(3)]
    first, *_ = abridged_records([Record(id="", prompt=(system, *chat(one))) for one in texts])
    text = first.messages[1]["content"]
    assert first.messages[0] == system
    assert (text[:10], text[-11:], len(text) < 2100) == ("Read this.", "Question 0?", True)
