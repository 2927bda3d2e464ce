"""A run accounts for every row: it drops few, sizes itself by them, and scores no trained one."""

import json
import re
from pathlib import Path

import pytest
import yaml
from PIL import Image

from megadistill.config import ConfigError, EvaluateConfig, RunConfig, parse
from megadistill.config.data import DataConfig
from megadistill.data.overlap import find_overlap
from megadistill.data.pools import DroppedRowsError, make_pools
from megadistill.data.sources import read_pool
from megadistill.data.split import Splitter, is_heldout, record_key
from megadistill.evaluate.inputs import unseen_records
from megadistill.launch.rundir import RunDir
from megadistill.models.tokenizers import load_tokenizer
from megadistill.trainer.pools import read_pools
from tests.helpers.tiny import write_model
from tests.recipes.pipeline.simulation import run_cli


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MEGADISTILL_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr("megadistill.trainer.planning.suggest.RECOMPUTE", ("none",))
    monkeypatch.setattr("megadistill.trainer.planning.suggest.MICRO_BATCHES", (8192,))
    write_model(tmp_path / "base", max_position_embeddings=16384, vocab_size=600)


def chat(*texts, system=None, **last):
    roles = ("user", "assistant") * len(texts)
    turns = [{"role": role, "content": text} for role, text in zip(roles, texts, strict=False)]
    turns[-1] |= last
    return {"messages": [{"role": "system", "content": system}] * bool(system) + turns}


def chats(count):
    return [chat(f"What is a {n}?", "c") for n in range(count)]


def pool(name, rows, **settings):
    Path(f"{name}.jsonl").write_text("\n".join(map(json.dumps, rows)))
    return {"sources": [{"kind": "file", "path": f"./{name}.jsonl"}], **settings}


def run_tree(rows, validation=None, **data):
    pools = {"task": pool("task", rows)}
    evaluate = {"every": 0}
    if validation:
        pools["validation"] = pool("validation", validation, heldout=True)
        evaluate = {"every": 1, "answers": {"nll": {"pool": "validation", "prompts": None}}}
    return {
        "name": "run",
        "runs_dir": "./runs",
        "steps": 2,
        "device": "cpu",
        "student": {"path": "./base"},
        "algorithm": {"kind": "sft", "pool": "task", "max_tokens": 100},
        "data": {"pools": pools, "heldout_fraction": 0, "max_prompt_tokens": 50} | data,
        "batch": {"size": 2},
        "evaluate": evaluate,
        "log": {"wandb": "off"},
    }


def pools_of(tree):
    return read_pools(parse(RunConfig, tree), load_tokenizer("base"))


LONG_PROMPT = chat("a " * 70, "c")
LONG_ANSWER = chat("b", "c " * 120)
MASKED = chat("b b", "c", weight=0)


def test_two_percent_may_be_dropped_and_all_reasons_add_up():
    assert pools_of(run_tree([*chats(98), LONG_PROMPT, MASKED]))["task"].dropped_fraction == 0.02
    with pytest.raises(DroppedRowsError, match=r"task: .* 3\.0%.*max_dropped_fraction=0\.03") as e:
        pools_of(run_tree([*chats(97), LONG_PROMPT, LONG_ANSWER, MASKED]))
    assert str(e.value).count("1 because") == 3


def test_the_limits_that_the_error_names_are_the_lowest_that_keep_every_row():
    tree = run_tree([*chats(8), LONG_PROMPT, LONG_ANSWER])
    with pytest.raises(DroppedRowsError) as error:
        pools_of(tree)
    prompt, whole = map(int, re.findall(r"max_(?:prompt_)?tokens=(\d+)", str(error.value)))
    tree["data"]["max_dropped_fraction"] = 0.2
    for less, kept in ((0, 10), (1, 8)):
        tree["data"]["max_prompt_tokens"] = prompt - less
        tree["algorithm"]["max_tokens"] = whole - less
        assert len(pools_of(tree)["task"].train) == kept


def test_long_chats_do_not_hide_the_rows_that_are_dropped():
    with pytest.raises(DroppedRowsError, match=r"10\.0%"):
        pools_of(run_tree([*(chat(*[f"a {n}", "c"] * 8) for n in range(9)), MASKED]))


def test_work_that_began_earlier_keeps_its_rows():
    tree = run_tree([*chats(4), LONG_PROMPT], chats(2))
    data = parse(RunConfig, tree).data.as_lenient()
    pools = make_pools(data, load_tokenizer("base"), 0, data.pools, trained=["task"])
    assert len(pools["task"].train) == 4


@pytest.mark.integration
@pytest.mark.parametrize("command", ["config check --models", "data show", "plan"])
@pytest.mark.parametrize("validation", [None, chats(2)])
def test_every_command_refuses_what_the_trainer_refuses(command, validation, capsys):
    rows = chats(9) if validation else [*chats(9), LONG_PROMPT]
    Path("run.yaml").write_text(json.dumps(run_tree(rows, validation)))
    assert run_cli([*command.split(), "run.yaml"]) != 0
    assert "data.max_dropped_fraction=0." in "".join(capsys.readouterr())
    assert run_cli([*command.split(), "run.yaml", "data.max_dropped_fraction=0.3"]) == 0


TWINS = {
    "copy": chat("What is a 3?", "c"),
    "answer": chat("What is a 3?", "b"),
    "case": chat("WHAT IS A 3", "c"),
    "spacing": chat(" What  is\na 3 ?", "c"),
    "system": chat("What is a 3?", "c", system="Be brief."),
    "continued": chat("What is a 3?", "c", "Why?", "b"),
    "keyed": chat("What is a 3?", "b") | {"split_key": "other"},
}


@pytest.mark.parametrize("twin", TWINS)
def test_a_row_of_the_validation_file_is_not_trained_on(twin):
    pools = pools_of(run_tree(chats(60), [TWINS[twin], chat("What is a 3 3?", "c")]))
    trained = {prompt.messages[0]["content"] for prompt in pools["task"].train}
    assert {row["messages"][0]["content"] for row in chats(60)} - trained == {"What is a 3?"}


def test_greetings_stock_questions_and_other_options_are_no_overlap():
    def rows(numbers):
        for n in numbers:
            yield chat("Hi", "Hello", f"a {n}", "c")
            yield chat("Summarize this.", "c", system=f"b {n}")
            yield chat(f"Which?\nA. a {n}\nB. b", "c")

    shuffled = chat("Which?\nA. b\nB. a 0", "c")
    task = pools_of(run_tree(rows(range(20)), [*rows(range(20, 24)), shuffled]))["task"]
    assert len(task.train) == 59


def sides(pools, **settings):
    """Return each record with whether it is held out."""
    data = DataConfig.model_validate({"pools": pools, "heldout_fraction": 0.3, **settings})
    overlap = find_overlap(data, {name: read_pool(data.pools[name]) for name in pools})
    return [
        (record, Splitter(data, overlap.sides.get(name)).holds_out(record, record.messages))
        for name in pools
        for record in read_pool(data.pools[name])
    ]


def check_groups(rows, count):
    """Require that records with one answer are on one side, and about 30% are held out."""
    groups = {(record.answer, is_held) for record, is_held in rows}
    assert len(groups) == count
    assert 0.15 < sum(is_held for _, is_held in groups) / count < 0.45


def test_one_prompt_is_on_one_side_in_every_pool_and_spelling():
    first = [chat(text, f"{n}") for n in range(80) for text in (f"Why a {n}?", f"why A {n}")]
    second = [chat(f"Why a {n}?", f"{n}", system="Be brief.") for n in range(80)]
    check_groups(sides({"first": pool("first", first), "second": pool("second", second)}), 80)


def test_a_long_chat_with_one_row_per_turn_is_on_one_side():
    def row(n, length):
        return chat(*(text for turn in range(length) for text in (f"a {n} b {turn}", f"{n}")))

    rows = [row(n, length) for n in range(60) for length in range(1, 13)]
    check_groups(sides({"rows": pool("rows", rows)}), 60)


def test_unrelated_rows_keep_the_side_of_their_hash():
    for record, is_held in sides({"rows": pool("rows", chats(60))}):
        assert is_held == is_heldout(record_key(record), 0.3)


def test_rows_that_share_any_image_are_on_one_side_unless_they_have_keys():
    for n in range(180):
        Image.new("RGB", (8, 8), (n, 0, 0)).save(f"{n}.png")
    views = ([0], [0], [0, 1], [1, 2], [2])
    rows = [
        {"prompt": f"a {q}?", "images": [f"{3 * n + v}.png" for v in view], "answer": f"{n}"}
        for n in range(60)
        for q, view in enumerate(views)
    ]
    check_groups(sides({"rows": pool("rows", rows)}), 60)
    keyed = [{**rows[0], "answer": f"{n}", "split_key": f"k{n}"} for n in range(60)]
    check_groups(sides({"rows": pool("rows", keyed)}), 60)
    pools = {"rows": pool("rows", rows), "other": pool("other", rows[4:5], heldout=True)}
    data = DataConfig.model_validate({"pools": pools})
    overlap = find_overlap(data, {name: read_pool(data.pools[name]) for name in pools})
    assert set(overlap.validated["rows"]) == {"rows-4", "rows-5"}


def test_an_evaluation_scores_no_row_that_a_system_was_trained_on(caplog):
    config = parse(RunConfig, run_tree(chats(20)))
    RunDir.of(config).create(config)

    def unseen(rows):
        tree = {
            "name": "eval",
            "runs_dir": "./runs",
            "systems": {"mine": {"kind": "serve", "path": "./runs/run/export"}},
            "benchmarks": {},
            "heldout_metrics": {"nll": {"kind": "nll", "pool": "rows"}},
            "data": {"pools": {"rows": pool("rows", rows, heldout=True)}},
        }
        return unseen_records(parse(EvaluateConfig, tree), "rows")[0]

    assert [one.answer for one in unseen([TWINS["system"], chat("New?", "new")])] == ["new"]
    assert "1 of the 2" in caplog.text
    with pytest.raises(ConfigError, match=r"data\.pools\.rows: .*systems\.mine"):
        unseen([TWINS["case"]])


def test_an_evaluation_knows_that_an_older_run_split_the_same_rows_differently():
    rows = [chat(text, f"{n}") for n in range(40) for text in (f"Why a {n}?", f"why A {n}")]
    tree = run_tree(rows, heldout_fraction=0.5)
    for name in ("older", "newer"):
        config = parse(RunConfig, tree | {"name": name})
        RunDir.of(config).create(config)
    Path("runs/older/FORMAT").write_text("8\n")
    Path("runs/older/metrics.jsonl").touch()

    def unseen(*names):
        settings = {
            "name": "eval",
            "runs_dir": "./runs",
            "systems": {name: {"kind": "serve", "path": f"./runs/{name}/export"} for name in names},
            "benchmarks": {},
            "heldout_metrics": {"nll": {"kind": "nll", "pool": "task"}},
            "data": tree["data"],
        }
        return {one.id for one in unseen_records(parse(EvaluateConfig, settings), "task")[0]}

    assert unseen("older", "newer") == unseen("older") < unseen("newer")


def test_an_evaluation_does_not_run_the_code_of_a_systems_run(caplog):
    Path("rows.py").write_text("open('imported', 'w').close()\ndef rows(): return []")
    tree = run_tree(chats(20), heldout_fraction=0.5)
    custom = {"task": {"sources": [{"kind": "custom", "import_path": "rows:rows"}]}}
    config = parse(RunConfig, tree | {"data": {"pools": custom}})
    RunDir.of(config).create(config)
    settings = {
        "name": "eval",
        "runs_dir": "./runs",
        "systems": {"theirs": {"kind": "serve", "path": "./runs/run/export"}},
        "benchmarks": {},
        "heldout_metrics": {"nll": {"kind": "nll", "pool": "task"}},
        "data": tree["data"],
    }
    assert unseen_records(parse(EvaluateConfig, settings), "task")[0]
    assert "custom source" in caplog.text
    assert not Path("imported").exists()


@pytest.mark.integration
def test_new_says_that_it_takes_no_settings_of_a_source(capsys):
    pool("mine", [row | {"image_url": "https://a.invalid/b.png"} for row in chats(4)])
    assert run_cli(["new", "sft", "--student=./base", "--domain-prompts=mine.jsonl"]) == 2
    assert "edit the file" in " ".join(capsys.readouterr().err.split())


def new_run(kind, rows, capsys):
    write_model(Path("other"), max_position_embeddings=16384, vocab_size=600)
    pool("mine", rows)
    words = ["new", kind, "--student=./base", "--general=./other", "--domain-prompts=mine.jsonl"]
    assert run_cli(words) == 0
    text = capsys.readouterr().out
    Path("new.yaml").write_text(text)
    assert run_cli(["config", "check", "--models", "new.yaml"]) == 0
    return text, parse(RunConfig, yaml.safe_load(text)), pools_of(yaml.safe_load(text))["domain"]


@pytest.mark.integration
@pytest.mark.parametrize("kind", ["sft", "raft", "camopd"])
def test_new_keeps_long_prompts_and_answers(kind, capsys):
    rows = [chat(f"{n} " + "a " * 700, "c " * (9000 if n % 8 == 0 else 1)) for n in range(40)]
    _, config, domain = new_run(kind, rows, capsys)
    assert (domain.dropped, domain.num_shortened) == ({}, 0)
    assert config.data.max_dropped_fraction == 0.02


@pytest.mark.integration
def test_new_trains_chats_for_three_epochs(capsys):
    _, config, domain = new_run("sft", [chat(*[f"a {n}", "c"] * 4) for n in range(80)], capsys)
    assert 3 <= config.steps * config.batch.size / len(domain.train) < 3.3


@pytest.mark.integration
def test_new_names_the_rows_that_it_drops(capsys):
    rows = [*chats(300), *[MASKED] * 100, chat("a " * 9000, "c")]
    text, config, domain = new_run("sft", rows, capsys)
    assert re.search(r"# .*100 because .*masked.* 1 because .*max_prompt_tokens", text)
    assert (config.data.max_prompt_tokens, config.data.max_dropped_fraction) == (512, 0.26)
    assert 3 <= config.steps * config.batch.size / len(domain.train) < 3.3


def test_new_refuses_rows_that_the_model_cannot_read(capsys):
    pool("mine", [*chats(20), chat("a " * 17000, "c")])
    assert run_cli(["new", "sft", "--student=./base", "--domain-prompts=mine.jsonl"]) == 2
    assert re.search(r"--domain-prompts: .*1 because .*max_prompt_tokens", capsys.readouterr().err)
