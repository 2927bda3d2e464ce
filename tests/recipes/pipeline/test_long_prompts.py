"""The length limits follow the rows, and whatever exceeds them is reported."""

import random
import re

import pytest

from megadistill.commands.verify.small_run import WORDS, make_tokenizer
from megadistill.config import RecipeEvalConfig, parse
from megadistill.config.fit import FitConfig
from megadistill.data.abridging import abridged_records
from megadistill.data.records import Record
from megadistill.evaluate.local_models import within_limit
from megadistill.evaluate.protocol import Item
from megadistill.recipes.fit.calibration import choose_length_sample
from megadistill.recipes.fit.lengths import choose_sized_rows
from megadistill.recipes.prompts.contexts.drawing import chat
from tests.recipes.pipeline.simulation import LARGE, SMALL, Simulation, run_cli
from tests.recipes.pipeline.written_runs import trainer_pools


def long_inputs(directory, lengths, positions, shape=SMALL):
    """Make a simulation with one row for each length. Every word is a token."""
    rng = random.Random(0)
    rows = [
        {"prompt": " ".join(rng.choices(WORDS, k=length)), "answer": WORDS[number % 3]}
        for number, length in enumerate(lengths)
    ]
    shape = shape | {"max_position_embeddings": positions}
    return Simulation.of(directory, rows, make_tokenizer(WORDS), shape)


@pytest.mark.extended
def test_an_8b_model_is_planned_for_prompts_that_nearly_fill_its_context(tmp_path, dry_run):
    simulation = long_inputs(tmp_path, [128_000] * 3 + [50] * 37, 131_072, LARGE)
    configs, text = dry_run(simulation.recover, "--nodes=1", "--gpus=8", "cluster.gpu_type=h100")
    assert 128_000 < configs["rows"]["max_prompt_tokens"] < 131_072
    assert "left out of training" not in text
    parallel = configs["conversations"]["parallel"]
    assert parallel.get("tp", 1) * parallel.get("cp", 1) > 1


def test_prompts_beyond_half_the_context_are_read_whole(tmp_path, dry_run):
    configs, text = dry_run(long_inputs(tmp_path, [3000] * 40, 4096).recover)
    rows, run = configs["rows"], configs["conversations"]
    assert 3003 < rows["max_prompt_tokens"] <= run["data"]["max_prompt_tokens"] < 4096
    assert parse(RecipeEvalConfig, configs["evaluate"]).models["recovered"].max_model_len == 4096
    assert "left out of training" not in text


@pytest.mark.parametrize(("positions", "limit"), [(8192, "100"), (1024, "null")])
def test_rows_beyond_the_limit_are_left_out_only_on_request_and_with_a_caveat(
    tmp_path, dry_run, capsys, positions, limit
):
    simulation = long_inputs(tmp_path, [20, 20, 2000] * 15, positions)
    assert simulation.recover(f"max_prompt_tokens={limit}", "--dry-run") == 2
    allowance = re.search(r"max_dropped_fraction=0\.\d+", capsys.readouterr().err)[0]
    configs, text = dry_run(simulation.recover, f"max_prompt_tokens={limit}", allowance)
    (caveat,) = configs["evaluate"]["caveats"]
    assert re.search(r"over (100|511) tokens.* 2,00\d.* max_prompt_tokens", caveat)
    assert caveat in text


@pytest.mark.integration
def test_a_limit_that_leaves_no_rows_is_an_error(simulated, capsys):
    assert simulated.recover("max_prompt_tokens=2") == 2
    assert "max_prompt_tokens: found 2" in capsys.readouterr().err
    assert not simulated.runs


@pytest.mark.integration
def test_a_long_chat_loses_its_oldest_turns_before_the_trainer_reads_it(tmp_path):
    rows = [{"messages": chat(f"question {n}", f"label_{n % 7}")} for n in range(200)]
    rows += [{"messages": chat(f"chat {n} " * 150, "label_2") * 12} for n in range(4)]
    simulation = Simulation.of(tmp_path, rows)
    simulation.recover_until("evaluate", "max_prompt_tokens=2500")
    run = simulation.runs["conversations"]
    longest = max(len(one.token_ids) for one in trainer_pools(run)["domain"].train)
    assert 1500 < longest <= run.data.max_prompt_tokens


def test_fit_reads_enough_long_rows(tmp_path):
    inputs = long_inputs(tmp_path, [3000] * 16, 4096).inputs
    domain = {"kind": "file", "path": str(inputs / "domain.jsonl")}
    specialist = {"path": str(inputs / "specialist"), "domain": domain}
    tree = {
        "specialists": [specialist],
        "base": str(inputs / "base"),
        "target": str(tmp_path / "out"),
    }
    config = parse(FitConfig, tree | {"rounds": 1, "general_weight": 0})
    rows = choose_sized_rows(config, choose_length_sample(config), []).teachers[0].rows
    assert len(rows) >= 14
    assert all(3000 < len(row.token_ids) < 4096 for row in rows)
    with pytest.raises(ValueError, match=r"2,000 tokens .* max_prompt_tokens"):
        choose_length_sample(config.model_copy(update={"max_prompt_tokens": 2000}))


def test_a_fits_dry_run_plans_for_long_rows_and_counts_those_left_out(tmp_path, capsys):
    inputs = long_inputs(tmp_path, [3000] * 5 + [5000] * 2, 4096).inputs
    words = ["fit", "not/trained", tmp_path / "out", "--gpus=0", "--dry-run"]
    words += ["--base", inputs / "base", "--domain", inputs / "domain.jsonl"]
    assert run_cli(words) == 0
    plan = capsys.readouterr().out
    assert "reads 48," in plan
    assert re.search(r"Of 7 .* 2 are left out .* context", plan)
    (inputs / "domain.jsonl").write_text('{"prompt": "a", "answer": "b"}\n{"prompt": \n')
    assert run_cli(words) == 0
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
