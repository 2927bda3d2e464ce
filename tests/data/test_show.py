"""`data show`, and the pools that rank 0 shares with the other ranks."""

import json
from dataclasses import replace

import pytest

from megadistill.config import RunConfig, parse
from megadistill.config.core_yaml import write_yaml
from megadistill.launch.rundir import RunDir
from megadistill.trainer.pools import open_pools, read_pools, share_pools, wait_for_pools
from tests.helpers.chat_templates import chat_tokenizer
from tests.helpers.tiny import camopd_tree, sft_tree, write_model_config
from tests.migrations.support import run_cli


def chat(*texts, **last_fields):
    roles = ["user", "assistant"] * len(texts)
    turns = [{"role": role, "content": text} for role, text in zip(roles, texts, strict=False)]
    turns[-1] |= last_fields
    return {"messages": turns}


ROWS = [
    chat("Q1", "A1", "Q2 \x1b[31m [bold]", "A2", weight=0.5),
    chat("Q", "bad", weight=0),
    chat("Q" * 500, "A"),
    chat("Q3", "A" * 2000),
]


@pytest.fixture
def settings(tmp_path):
    """The sections of a run whose model directory has a tokenizer and a config, but no weights."""
    tokenizer = chat_tokenizer("llama3")
    model = tmp_path / "model"
    write_model_config(model, vocab_size=len(tokenizer), max_position_embeddings=4096)
    tokenizer.save_pretrained(model)
    file = tmp_path / "rows.jsonl"
    file.write_text("".join(json.dumps(row) + "\n" for row in ROWS))
    pool = {"sources": [{"kind": "file", "path": str(file)}], "turns": "all"}
    data = {"pools": {"medical": pool, "general": pool}, "heldout_fraction": 0}
    return {
        "student": {"path": str(model)},
        "data": data | {"max_prompt_tokens": 200, "max_dropped_fraction": 0.8},
        "runs_dir": str(tmp_path / "runs"),
    }


def show(tmp_path, capsys, tree, options=""):
    (tmp_path / "run.yaml").write_text(write_yaml(tree))
    code = run_cli(f"data show {tmp_path / 'run.yaml'} {options}")
    captured = capsys.readouterr()
    return code, captured.out + captured.err


def test_sft_examples_are_shown_with_their_trained_tokens_and_statistics(
    settings, tmp_path, capsys
):
    code, text = show(tmp_path, capsys, sft_tree(**settings))
    assert code == 0
    tokenizer = chat_tokenizer("llama3")
    first = tokenizer.apply_chat_template(ROWS[0]["messages"], tokenize=False)
    expected = first.replace("A1<|eot_id|>", "⟦A1<|eot_id|>⟧").replace(
        "A2<|eot_id|>", "⟦A2<|eot_id|>⟧"
    )
    assert expected.replace("\x1b", r"\x1b") + "(weight 0.5)" in text
    assert "bad" not in text.partition("Dropped")[0]
    assert "A" * 2000 not in text
    rows = {words[0]: words[-5:] for line in text.splitlines() if (words := line.split())}
    assert rows["trained"] == ["6", "6", "2,001", "2,001", "2,001"]
    dropped = [line for line in text.splitlines() if line.startswith("Dropped: 1 ")]
    assert ["masked" in line for line in dropped] == [True, False]
    assert "data.max_prompt_tokens" in dropped[1]
    assert "A" * 2000 in show(tmp_path, capsys, sft_tree(**settings), "--full")[1]
    assert not (tmp_path / "runs").exists()


def test_prompts_for_sampling_are_shown_without_answers_or_teachers(settings, tmp_path, capsys):
    code, text = show(tmp_path, capsys, camopd_tree(**settings), "--pool general --count 1")
    assert code == 0
    assert "Q1<|eot_id|><|start_header_id|>assistant<|end_header_id|>\n\n⟦" in text
    assert "A1" not in text
    assert "medical" not in text


def test_an_unknown_pool_is_reported_with_the_known_ones(settings, tmp_path, capsys):
    code, text = show(tmp_path, capsys, sft_tree(**settings), "--pool other")
    assert code != 0
    assert all(word in text for word in ("--pool", "'other'", "medical"))


def listed(pools):
    return {
        name: replace(pool, train=list(pool.train), heldout=list(pool.heldout))
        for name, pool in pools.items()
    }


def test_other_ranks_open_the_pools_that_rank_0_built(settings):
    config = parse(RunConfig, sft_tree(**settings), "test")
    run = RunDir.of(config)
    run.create(config)
    pools = read_pools(config, chat_tokenizer("llama3"))
    for _ in range(2):
        run.begin_attempt()
        share_pools(run, pools)
        wait_for_pools(run)
        assert listed(open_pools(run)) == listed(pools)
    assert len(list(run.pools.iterdir())) == 1
