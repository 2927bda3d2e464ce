"""The page of a run: complete, escaped, bounded, and in need of nothing else."""

import html
import json
import re
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import yaml

from megadistill.common.metrics import read_metrics
from megadistill.evaluate.report import samples
from megadistill.evaluate.report.curves import FAMILIES, METRICS, compared_curves
from megadistill.evaluate.report.decoding import Decoder, load_decoder
from megadistill.evaluate.report.page import write_page
from megadistill.evaluate.report.responses import Response
from megadistill.evaluate.report.samples import shade
from megadistill.launch.rundir import RunDir
from tests.evaluate.report.runs import (
    ROWS,
    Row,
    make_run,
    step_row,
    write_end,
    write_rollouts,
    write_rows,
    write_tokenizer,
)
from tests.helpers.tiny import camopd_tree, raft_tree

pytestmark = pytest.mark.integration

HOSTILE = "<script>alert('x')</script><img src=http://evil.example/x onerror=alert(1)>"


@pytest.fixture
def run(tmp_path: Path) -> RunDir:
    """A run directory whose student has a tokenizer."""
    write_tokenizer(tmp_path / "student", " ".join(f"word{n:02d}" for n in range(40)))
    return make_run(tmp_path / "tiny", camopd_tree(student={"path": str(tmp_path / "student")}))


def page_of(run: RunDir) -> str:
    return write_page(run, run.report / "report.html").read_text(encoding="utf-8")


def finished(run: RunDir) -> None:
    write_rows(run, ROWS)
    run.write_progress({"step": 4, "steps": 4, "phase": "done", "done": True})


def assert_needs_nothing(page: str) -> None:
    """No tag of the page loads anything, and the page forbids it."""
    tags = re.findall(r"<[a-zA-Z][^>]*>", page)
    loading = [tag for tag in tags if re.search(r"\b(src|href|action|data)\s*=\s*.?\s*http", tag)]
    assert loading == []
    assert not [tag for tag in tags if re.match(r"<(script|link|object|embed|base)\b", tag)]
    assert "@import" not in page
    assert not re.search(r"url\(", page)
    assert "default-src 'none'" in page


def test_the_page_has_every_section_and_is_self_contained(run: RunDir) -> None:
    finished(run)
    write_rollouts(run, 1)
    page = page_of(run)
    for heading in (
        "Results",
        "Curves",
        "Time and cost by phase",
        "Rollouts",
        "Attempts and nodes",
    ):
        assert f"<h2>{heading}</h2>" in page
    assert "0.8000 ± 0.0100" in page
    assert page.count("<svg") == 9
    assert "http://" not in page
    assert "https://" not in page
    assert_needs_nothing(page)


def test_teachers_probes_and_schedules_have_curves(run: RunDir) -> None:
    """Of every teacher by its name, of every pair of branches, and in a comparison of runs."""
    more = {
        **{f"time/teacher/{name}": 1.0 for name in ("qwen", "law")},
        "switch/law/gib": 7.5,
        "time/switch_waited/law": 0.5,
        "probe/general_law_cosine": -0.4,
        "schedule/repeats": 4,
        "general/floored_fraction": 0.1,
    }
    write_rows(run, [step_row(step, "general", **more) for step in (1, 2)])
    page = page_of(run)
    for title, names in {
        FAMILIES["time/teacher/*"]: ("qwen", "law"),
        FAMILIES["switch/*/gib"]: ("law",),
        "cosine of two branches&#39; gradients": ("general_law",),
        FAMILIES["schedule/repeats"]: ("schedule/repeats",),
        METRICS["floored_fraction"]: ("general",),
    }.items():
        (figure,) = [part for part in page.split("<figure") if title in part.partition("<svg")[0]]
        for name in names:
            assert name in figure.partition("<svg")[0], title
    titles = [curves.title for curves in compared_curves([("a", read_metrics(run.metrics_file))])]
    assert f"qwen: {FAMILIES['time/teacher/*']}" in titles
    assert FAMILIES["schedule/repeats"] in titles


def test_model_outputs_and_logs_are_escaped(run: RunDir) -> None:
    finished(run)
    write_rollouts(run, 1)
    table = pq.read_table(run.rollout_file(1)).to_pylist()
    for row in table:
        row["messages"] = [{"role": "user", "content": HOSTILE}]
        row["finish_reason"] = HOSTILE
    pq.write_table(pa.Table.from_pylist(table), run.rollout_file(1))
    failure = {"node": 0, "what": HOSTILE, "when": 0.0, "detail": HOSTILE}
    write_end(run, 0, {"status": "failed", "message": HOSTILE, "failure": failure})
    write_rows(run, [*ROWS, step_row(5, HOSTILE)])
    page = page_of(run)
    assert "<script" not in page
    assert "<img" not in page
    assert html.escape(HOSTILE).replace("&#x27;", "&#39;") in page
    assert_needs_nothing(page)


def test_a_token_that_is_a_tag_is_shown_as_text(run: RunDir, monkeypatch: Any) -> None:
    finished(run)
    write_rollouts(run, 1)
    monkeypatch.setattr(
        samples, "student_decoder", lambda *_: Decoder(lambda ids: "</b><script>" * len(ids))
    )
    page = page_of(run)
    assert "&lt;/b&gt;&lt;script&gt;" in page
    assert "<script" not in page


def test_tokens_are_decoded_and_colored_by_their_gap(run: RunDir) -> None:
    finished(run)
    write_rollouts(run, 1)
    page = page_of(run)
    assert (
        '<b class="n4" title="gap -3.000: teacher -3.500, student -0.500, engine -0.500">' in page
    )
    assert re.search(r'<b class="p1"[^>]*> ?word16</b>', page)


@pytest.mark.parametrize(
    ("gap", "name"),
    [(0.0, ""), (0.05, ""), (0.1, "p1"), (-0.5, "n2"), (1.5, "p3"), (-9.0, "n4")],
)
def test_gaps_map_to_the_expected_shades(gap: float, name: str) -> None:
    assert shade(gap) == name


def test_without_a_tokenizer_the_ids_are_shown(tmp_path: Path) -> None:
    run = make_run(tmp_path / "run", camopd_tree(student={"path": "org/none"}))
    write_rows(run, ROWS)
    write_rollouts(run, 1)
    assert ">&lt;20&gt;</b>" in page_of(run)


def test_the_tokenizer_of_a_hub_student_is_loaded_from_the_cache(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    folder = tmp_path / "models--org--name"
    write_tokenizer(folder / "snapshots" / ("a" * 40), "fig")
    (folder / "refs").mkdir()
    (folder / "refs" / "main").write_text("a" * 40)
    assert load_decoder("org/name").tokens([5]) == ["fig"]


@pytest.mark.parametrize("rows", [[], ROWS[:1], ROWS[:2]], ids=["none", "start", "one step"])
def test_a_run_without_rollouts_has_a_page(run: RunDir, rows: list[Row]) -> None:
    write_rows(run, rows)
    page = page_of(run)
    assert "no rollouts" in page
    assert_needs_nothing(page)


def test_a_raft_run_shows_lambda(tmp_path: Path) -> None:
    run = make_run(tmp_path / "raft", raft_tree())
    write_rows(run, [step_row(step, "domain", **{"raft/lambda": 0.5 * step}) for step in (1, 2)])
    assert "λ" in page_of(run)


def test_a_failed_run_shows_why(run: RunDir) -> None:
    write_rows(run, ROWS[:3])
    failure = {"node": 1, "what": "engine-0 ended", "when": 0.0, "detail": "CUDA out of memory"}
    write_end(run, 0, {"status": "failed", "message": "engine-0 ended", "failure": failure})
    page = page_of(run)
    assert '<span class="state failed">failed</span>' in page
    assert "last error: attempt 0 at step 0: engine-0 ended" in page
    assert "CUDA out of memory" in page


def test_an_incomplete_last_metrics_line_is_ignored(run: RunDir) -> None:
    write_rows(run, ROWS[:3])
    whole = page_of(run)
    with run.metrics_file.open("a") as stream:
        stream.write(json.dumps(ROWS[3])[:40])
    torn = page_of(run)
    assert torn.split("Written")[0] == whole.split("Written")[0]


def test_non_finite_values_are_excluded_from_curves(run: RunDir) -> None:
    write_rows(run, [step_row(1, "general"), step_row(2, "general", loss=float("nan"))])
    assert "nan" not in page_of(run)


def test_truncated_rollout_files_are_skipped(run: RunDir) -> None:
    finished(run)
    write_rollouts(run, 1)
    run.rollout_file(1).write_bytes(run.rollout_file(1).read_bytes()[:100])
    assert "no rollouts" in page_of(run)


def test_a_long_run_with_long_rollouts_has_a_page_of_bounded_size(run: RunDir) -> None:
    write_rows(run, [step_row(step, "general") for step in range(1, 3001)])
    for step in (1, 3000):
        write_rollouts(run, step, lengths=(5000,) * 20)
    page = page_of(run)
    assert "4680 more tokens" in page
    assert len(page) < 1_500_000


def test_a_prompt_that_ends_without_text_shows_its_last_text(run: RunDir) -> None:
    write_rows(run, ROWS)
    write_rollouts(run, 1)
    turns = [("user", "look it up"), ("assistant", None), ("tool", "")]
    messages = [{"role": role, "content": content} for role, content in turns]
    rows = [row | {"messages": messages} for row in pq.read_table(run.rollout_file(1)).to_pylist()]
    pq.write_table(pa.Table.from_pylist(rows), run.rollout_file(1))
    (group,) = samples.sample_groups(run, run.look_at_config())
    assert {example.prompt for example in group.examples} == {"look it up"}


def test_each_turn_of_a_long_trajectory_is_truncated_separately(monkeypatch):
    monkeypatch.setattr(samples, "MAX_TOKENS", 2)
    monkeypatch.setattr(samples, "MAX_TURNS", 2)
    text = "ABCdeFGHiJ"
    row = {
        "messages": [],
        "response_ids": list(map(ord, text)),
        "sampled": list(map(str.isupper, text)),
        "teacher_logprobs": [-1.0 * index for index in range(10)],
        "student_logprobs": [0.0] * 10,
        "rollout_logprobs": [0.0] * 10,
    }
    decoder = Decoder(lambda ids: "".join(map(chr, ids)))
    example = samples._example(Response(step=1, index=0, row=row), "", decoder)
    assert [one.text for one in example.tokens] == ["A", "B", " … 1 more tokens", "de", "F", "G"]
    assert example.tokens[-1].numbers.startswith("gap -6.000")
    assert example.num_hidden == len("HiJ")
    assert example.mean_gap == pytest.approx(-(1 + 2 + 5 + 6 + 7 + 9) / 7)


def test_the_page_shows_no_secret_of_a_stored_config_or_an_error(tmp_path: Path) -> None:
    run = make_run(tmp_path / "run")
    tree = yaml.safe_load(run.config_file.read_text())
    tree["cluster"]["environment"] = {"WANDB_API_KEY": "first-secret"}
    run.config_file.write_text(yaml.safe_dump(tree))
    write_rows(run, ROWS)
    failure = {"status": "failed", "message": "cannot reach https://me:second-secret@host/v1"}
    write_end(run, 0, failure | {"detail": "HF_TOKEN=third-secret"})
    page = write_page(run, tmp_path / "page.html").read_text()
    assert "cannot reach" in page
    assert "-secret" not in page
