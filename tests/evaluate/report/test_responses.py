"""`megadistill samples` and `Run.samples`: a stored step's prompts, responses and gaps as text."""

import csv
import json
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pyarrow.parquet as pq
import pytest
from transformers import AutoTokenizer

from megadistill import Run
from megadistill.common.metrics import read_metrics
from megadistill.evaluate.report import decoding
from megadistill.evaluate.report.decoding import load_decoder
from megadistill.trainer.collect import Batch
from megadistill.types import FIXED_VERSION, EpisodeSummary
from tests.commands.test_cli import run_cli
from tests.evaluate.report.runs import make_run, step_row, store_rollouts, write_rows
from tests.helpers.tiny import (
    camopd_tree,
    decisions,
    make_bpe_tokenizer,
    make_scored,
    sft_tree,
    write_model_config,
)
from tests.migrations.support import RELEASES, contents, unpack

TOKENIZER = make_bpe_tokenizer(["<|end|>"])
AWKWARD = '=1+2\n== step 9\r\x1b[2J[bold]<b>"é", 漢字 🙂\u202e<|end|>'


def scored(text, gap=-1.0, *, branch="general", prompt="the start"):
    """Score `text` with `gap` at its first token, and 0.25 at the others."""
    ids = TOKENIZER.encode(text)
    item = make_scored([-2.0] * len(ids), [-2.0 + gap] + [-1.75] * (len(ids) - 1), branch=branch)
    question = replace(item.rollout.prompt, token_ids=tuple(TOKENIZER.encode(prompt)))
    rollout = replace(item.rollout, prompt=question, response_ids_R=np.int32(ids))
    return replace(item, rollout=rollout)


def store(run, step, *items):
    """Store a step in which only the first response was selected."""
    selection = decisions().select([scored("a")] * len(items))
    batch = Batch(branch="general", selection=replace(selection, selected=[0]), scored=items)
    store_rollouts(run, step, batch)


@pytest.fixture
def run(tmp_path):
    student = write_model_config(tmp_path / "student", vocab_size=400)
    TOKENIZER.save_pretrained(student)
    run = make_run(tmp_path / "run", camopd_tree(student={"path": str(student)}))
    store(run, 1, scored("xy"), scored("zzzz", -9.0), scored("qqqqqq", 1.0), scored("w", 0.0))
    store(run, 2, scored("k", branch="domain"))
    store(run, 3, scored(AWKWARD, prompt=AWKWARD))
    write_rows(run, [step_row(1, "general"), step_row(2, "domain"), step_row(3, "general")])
    return run


@pytest.fixture
def printed(run, capsys):
    def printed(*options, code=0):
        assert run_cli("samples", str(run.path), *options) == code
        output = capsys.readouterr()
        return output.err if code else output.out

    return printed


def test_a_step_has_its_texts_and_gaps(run):
    samples = Run(run.path).samples(1, tokens=True)
    assert list(samples.prompt) == ["the start"] * 4
    assert list(samples.response) == ["xy", "zzzz", "qqqqqq", "w"]
    assert list(samples.gap) == pytest.approx([-0.75 / 2, -8.25 / 4, 2.25 / 6, 0])
    assert list(samples.selected) == [True, False, False, False]
    assert (samples.tokens[0], samples.token_gaps[0]) == (["x", "y"], [-1.0, 0.25])
    for column in samples.columns:
        assert f"`{column}`" in Run.samples.__doc__


def test_the_manuals_example_prints_the_response_with_the_lowest_gap(run, capsys):
    page = (Path(__file__).parents[3] / "docs/python.md").read_text()
    code = page.partition("## Read a step's samples")[2].split("```")[1].removeprefix("python")
    exec(code, {"run": Run(run.path)})
    assert capsys.readouterr().out == "the start zzzz -2.0625\n"


def test_the_default_is_the_latest_step_of_the_branch(run):
    assert list(Run(run.path).samples().step) == [3]
    assert list(Run(run.path).samples(branch="domain").response) == ["k"]


def test_steps_that_a_resumed_run_has_yet_to_repeat_are_not_read(run):
    write_rows(run, [step_row(1, "general")])
    assert set(Run(run.path).samples().step) == {1}
    with pytest.raises(ValueError, match="step 3 is not stored"):
        Run(run.path).samples(3)


def test_tokens_that_nobody_scored_have_no_gap(run, printed):
    plain = scored("xyz")
    sampled_R = np.array([True, False, True])
    episode = EpisodeSummary(num_turns=2, end_reason="max_turns", reward=0.5)
    trajectory = replace(plain.rollout, sampled_R=sampled_R, episode=episode)
    fixed = replace(plain.rollout, policy_version=FIXED_VERSION)
    store(
        run,
        3,
        replace(scored("xz"), rollout=trajectory, rewards={"judge": None}),
        replace(plain, aligned_R=np.array([False, True, True])),
        replace(plain, rollout=fixed, aligned_R=np.zeros(3, bool)),
    )
    samples = Run(run.path).samples(tokens=True)
    assert list(samples.token_gaps) == [[-1.0, None, 0.25], [None, 0.25, 0.25], [None] * 3]
    assert list(samples.gap) == pytest.approx([-0.375, 0.25, np.nan], nan_ok=True)
    assert list(samples.length) == [2, 3, 3]
    assert list(samples.fixed) == [False, False, True]
    assert (samples.finish_reason[0], samples.episode_reward[0]) == ("max_turns", 0.5)
    assert printed("--tokens", "--sort=gap").count("not scored") == 5


@pytest.mark.parametrize(
    ("order", "expected"),
    [("batch", ["xy", "zzzz"]), ("gap", ["zzzz", "xy"]), ("length", ["qqqqqq", "zzzz"])],
)
def test_the_command_prints_the_first_responses_in_an_order(printed, order, expected):
    output = printed("--step=1", "--count=2", f"--sort={order}")
    assert [part.split()[0] for part in output.split("Response:")[1:]] == expected
    assert "-9.00  'z'" in output
    assert "2 of 4" in output


def test_every_branch_of_a_step_is_printed(run, printed):
    store(run, 3, scored("x"), scored("y"), scored("kkk", branch="domain"))
    assert "kkk" in printed("--count=1")


def test_a_long_response_keeps_its_ends_unless_all_is_asked_for(run, printed):
    text = f"first{'x' * 5000}last"
    store(run, 3, scored(text))
    short = printed()
    assert ("first" in short, "last" in short, len(short) < 2500) == (True, True, True)
    assert text in printed("--full")


@pytest.mark.parametrize("options", [(), ("--tokens",)])
def test_text_stays_text_in_a_terminal(printed, options):
    output = printed(*options)
    assert not {"\x1b", "\r", "\u202e"} & set(output)
    assert '\\x1b[2J[bold]<b>"é", 漢字 🙂' in output
    assert sum(line.startswith("==") for line in output.splitlines()) == 1


def test_json_lines_are_exact_and_a_spreadsheet_gets_no_formula(printed, tmp_path):
    printed(f"--output={tmp_path}/a.jsonl", "--tokens")
    record = json.loads((tmp_path / "a.jsonl").read_text())
    assert record["prompt"] == record["response"] == "".join(record["tokens"]) == AWKWARD
    printed(f"--output={tmp_path}/a.csv")
    with (tmp_path / "a.csv").open(encoding="utf-8-sig", newline="") as stream:
        (row,) = csv.DictReader(stream)
    assert row["prompt"].startswith("'=1+2")
    assert row["response"].endswith('"é", 漢字 🙂\\u202e<|end|>')
    assert float(row["gap"]) == record["gap"]
    printed(f"--output={tmp_path}/a.jsonl", "--step=1")
    assert len((tmp_path / "a.jsonl").read_text().splitlines()) == 4


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ("--step=0", "step 0 is not stored. Stored steps: 1 to 3."),
        ("--step=1 --branch=domain", "only of general"),
        ("--branch=law", "'law', expected one of general, domain"),
        ("--output=a.xlsx", "a.xlsx"),
        ("--tokenizer=./nowhere", "nowhere"),
    ],
)
def test_a_wrong_option_is_explained(printed, options, words):
    assert words in printed(*options.split(), code=2)


def test_deleted_and_damaged_steps_are_explained(run, printed):
    run.rollout_file(2).rename(run.rollout_file(2).with_stem("step-2-copy"))
    assert "Stored steps: 1, 3." in printed("--step=2", code=2)
    assert "'domain'" in printed("--branch=domain", code=2)
    run.rollout_file(3).write_bytes(run.rollout_file(3).read_bytes()[:100])
    assert "step-000003.parquet: is damaged" in printed(code=2)


@pytest.mark.parametrize(("tree", "words"), [(sft_tree(), "data show"), (None, "not finished")])
def test_a_run_without_responses_says_why(tmp_path, tree, words):
    with pytest.raises(ValueError, match=words):
        Run(make_run(tmp_path, tree).path).samples()


def test_a_moved_student_is_replaced_by_the_export_or_a_named_model(run, printed, tmp_path):
    moved = (tmp_path / "student").rename(tmp_path / "moved")
    assert "--tokenizer" in printed(code=2)
    assert "漢字" in printed(f"--tokenizer={moved}")
    shutil.copytree(moved, run.export)
    assert "漢字" in printed()


def test_a_character_of_several_tokens_is_whole_and_no_token_is_lost(run, tmp_path):
    decoder = load_decoder(str(tmp_path / "student"))
    smile = TOKENIZER.encode("🙂")
    assert decoder.tokens([*smile, 9999]) == ["", "", "", "🙂", "<9999>"]
    for ids in (smile[:2], smile[1:2] * 3 * decoding.MAX_PENDING + smile):
        assert "".join(decoder.tokens(ids)) == TOKENIZER.decode(ids)


def test_a_tokenizer_of_other_files_is_read_by_transformers(tmp_path):
    TOKENIZER.backend_tokenizer.model.save(str(tmp_path))
    (tmp_path / "tokenizer_config.json").write_text('{"tokenizer_class": "GPT2Tokenizer"}')
    assert load_decoder(str(tmp_path)).text(TOKENIZER.encode("the énd")) == "the énd"


@pytest.mark.integration
def test_reading_samples_imports_neither_torch_nor_transformers(run):
    code = (
        "import sys, megadistill\n"
        "assert len(megadistill.Run(sys.argv[1]).samples(1)) == 4\n"
        "assert not {'torch', 'transformers'} & sys.modules.keys()\n"
    )
    subprocess.run([sys.executable, "-c", code, str(run.path)], check=True)


@pytest.mark.parametrize("release", RELEASES)
def test_the_run_of_an_earlier_release_is_read_and_left_unchanged(release, tmp_path, monkeypatch):
    unpack(f"{release}-directories", tmp_path)
    monkeypatch.chdir(tmp_path)
    path = Path("runs/camopd")
    before = contents(path)
    tokenizer = AutoTokenizer.from_pretrained("models/domain")
    for row in read_metrics(path / "metrics.jsonl")[1:]:
        samples = Run(path).samples(row["step"], tokens=True)
        stored = pq.read_table(path / f"rollouts/step-{row['step']:06d}.parquet").to_pydict()
        assert list(samples.prompt) == tokenizer.batch_decode(stored["prompt_ids"])
        assert list(samples.response) == tokenizer.batch_decode(stored["response_ids"])
        gaps = np.concatenate(list(samples.token_gaps))
        assert gaps.mean() == pytest.approx(row[f"{row['branch']}/gap"], abs=1e-6)
    assert run_cli("samples", str(path)) == 0
    assert contents(path) == before
