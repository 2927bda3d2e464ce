"""RAFT and SFT as a user starts them: answers learnt, held-out quantities measured, kills without effect."""

import json
from pathlib import Path
from typing import Any

import pytest

from megadistill.commands.verify.small_run import (
    WORDS,
    finish,
    kill_when,
    make_models,
    start,
    train_command,
    write_run,
)
from megadistill.common.metrics import read_metrics
from megadistill.launch.rundir import RunDir
from tests.helpers.tiny import Tree

pytestmark = [pytest.mark.vllm, pytest.mark.megatron, pytest.mark.multi, pytest.mark.slow]
RAFT: Tree = {
    "kind": "raft",
    "pool": "refined",
    "teacher": "original",
    "top_k": 32,
    "teacher_prompt_style": "raw",
    "balance": "ema",
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("raft")
    make_models(directory)
    rows = [
        {
            "id": f"r{index}",
            "prompt": " ".join(WORDS[(7 * index + place) % 200] for place in range(4 + index % 5)),
            "answer": " ".join(WORDS[(11 * index + place) % 200] for place in range(3 + index % 7)),
        }
        for index in range(40)
    ]
    (directory / "refined.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    return directory


def write(folder: Path, name: str, algorithm: Tree, **changes: Any) -> Path:
    """A run whose student starts as the original model."""
    original = {"path": str(folder / "general")}
    source = {"kind": "file", "path": str(folder / "refined.jsonl"), "answer": "answer"}
    measured = {"pool": "refined", "teacher": "original", "prompts": 2, "max_tokens": 6}
    tree: Tree = {
        "student": original,
        "teachers": {"original": original},
        "algorithm": algorithm,
        "data": {
            "max_prompt_tokens": 64,
            "heldout_fraction": 0.2,
            "pools": {"refined": {"sources": [source]}},
        },
        "evaluate": {
            "every": 2,
            "heldout": {"texts": measured},
            "answers": {"answers": {"pool": "refined", "prompts": 3}},
        },
    }
    return write_run(folder, name, **(tree | changes))


@pytest.fixture(scope="module")
def killed(folder: Path) -> tuple[list[Tree], RunDir]:
    """What a run of RAFT had logged two steps after a checkpoint, when it was killed; and the run, which went on."""
    config = write(folder, "raft", RAFT, steps=6, checkpoint={"every": 3})
    run = RunDir(folder / "runs" / "raft")
    kill_when(start(train_command(config)), lambda: len(read_metrics(run.metrics_file)) == 6)
    before = read_metrics(run.metrics_file)
    finish(start(train_command(config)))
    return before, run


@pytest.mark.timeout(1800)
@pytest.mark.core
def test_a_kill_changes_neither_losses_nor_the_balance(killed: tuple[list[Tree], RunDir]) -> None:
    before, run = killed
    rows = read_metrics(run.metrics_file)
    assert [row["step"] for row in before] == [0, 1, 2, 3, 4, 5]
    assert [row["step"] for row in rows] == [0, 1, 2, 3, 4, 5, 6]
    for metric in (
        *("loss", "grad_norm", "raft/lambda", "raft/kl"),
        *("heldout/answers/nll", "heldout/texts/forward_kl"),
    ):
        assert [row.get(metric) for row in rows[:6]] == [row.get(metric) for row in before], metric
    assert "heldout/answers/nll" in rows[4]
    # What the teacher reads differs from what the student reads, so there is something to learn.
    assert all(row["raft/kl"] > 0 and row["raft/lambda"] > 0 for row in rows[1:])


@pytest.mark.timeout(1200)
def test_sft_measures_forgetting_on_fixed_texts(
    folder: Path, killed: tuple[list[Tree], RunDir]
) -> None:
    finish(start(train_command(write(folder, "sft", {"kind": "sft", "pool": "refined"}))))
    run = RunDir(folder / "runs" / "sft")
    rows = read_metrics(run.metrics_file)
    measured = {row["step"]: row for row in rows if "heldout/answers/nll" in row}
    assert sorted(measured) == [0, 2, 4]
    forgotten = [measured[step]["heldout/texts/forward_kl"] for step in sorted(measured)]
    assert forgotten[0] == pytest.approx(0, abs=1e-6)
    assert forgotten[2] > forgotten[1] > 1e-4
    # Two recipes that start from one model are measured on the same texts.
    texts = [one.path / "state" / "heldout.json" for one in (killed[1], run)]
    assert texts[0].read_text() == texts[1].read_text()
