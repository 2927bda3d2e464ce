"""`megadistill report` on every kind of directory, and stored runs from another directory."""

import json
import shutil
from pathlib import Path

import pytest

from megadistill.evaluate.report import compare, effect
from megadistill.launch.rundir import RunDir
from tests.commands.test_cli import run_cli
from tests.evaluate.report.runs import ROWS, make_run, step_row, write_rows
from tests.evaluate.report.test_answers import WORDS, started  # noqa: F401 - a fixture
from tests.helpers.tiny import camopd_tree, make_config, write_model_config
from tests.migrations.support import unpack

pytestmark = pytest.mark.integration

NLL_ROWS = [
    {"step": step, "heldout/answers/nll": nll, "heldout/answers/nll_stderr": 0.1}
    for step, nll in enumerate([2.0, 1.0])
]


@pytest.fixture
def plotted(monkeypatch):
    """The titles of the panels that are drawn."""
    titles = []

    def save_png(file, panels, title=""):
        assert all(panel.legend for panel in panels)
        titles.extend(panel.title for panel in panels)
        return file

    for module in (compare, effect):
        monkeypatch.setattr(module, "save_png", save_png)
    return titles


def runs_with(tmp_path, rows):
    runs = [make_run(tmp_path / str(lr), camopd_tree(optimizer={"lr": lr})) for lr in (0.001, 0.01)]
    for run in runs:
        write_rows(run, rows)
    return runs


def test_runs_without_heldout_answers_get_a_plot_and_a_page(tmp_path):
    paths = [str(run.path) for run in runs_with(tmp_path, ROWS)]
    assert run_cli("report", *paths, f"--page={tmp_path}/a.html", f"--plot={tmp_path}/a.png") == 0
    assert (tmp_path / "a.png").read_bytes().startswith(b"\x89PNG")
    assert "0.001" in (tmp_path / "a.html").read_text()


@pytest.mark.parametrize(
    ("rows", "title"),
    [
        (ROWS, "KL"),
        (NLL_ROWS, "log-likelihood"),
        ([{"step": 1, "branch": "sft", "loss": 2.0}], "loss"),
    ],
)
def test_a_plot_starts_with_the_main_value_that_the_runs_have(tmp_path, plotted, rows, title):
    runs = runs_with(tmp_path, rows)
    compare.comparison_picture(runs, tmp_path / "a.png")
    assert title in plotted[0]
    plotted.clear()
    effect.effect_picture(runs[0], tmp_path / "a.png")
    assert title in plotted[0]


@pytest.fixture
def project(tmp_path, monkeypatch):
    """A finished run whose inputs have relative paths. The working directory is beside it."""
    root = tmp_path / "project"
    student = write_model_config(root / "student")
    WORDS.save_pretrained(student)
    pools = {}
    for name in ("general", "medical"):
        rows = (json.dumps({"prompt": f"{name} {n}?"}) for n in range(12))
        (root / f"{name}.jsonl").write_text("\n".join(rows))
        pools[name] = {"sources": [{"kind": "file", "path": f"{name}.jsonl"}]}
    model = {"path": "./student"}
    tree = camopd_tree(
        name="run",
        runs_dir="runs",
        student=model,
        teachers={"general": model, "domain": model},
        data={"pools": pools, "heldout_fraction": 0.5, "max_prompt_tokens": 64},
    )
    monkeypatch.chdir(root)
    run = RunDir(root / "runs" / "run")
    run.create(make_config(tree))
    shutil.copytree(student, run.export)
    write_rows(run, [{"step": 0, "branch": "start"}, step_row(1, "general")])
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path / "elsewhere")
    return root


@pytest.mark.usefixtures("started", "plotted", "project")
def test_answers_are_found_from_another_directory_and_outputs_stay_there(capsys):
    here = Path.cwd()
    assert run_cli("report", "../project/runs/run", "--answers=2", "--page=page.html") == 0
    assert "new new" in capsys.readouterr().out
    assert Path.cwd() == here
    assert "new new" in (here / "page.html").read_text()


@pytest.mark.parametrize(("command", "text"), [("data show", "medical"), ("plan", "prompts of")])
def test_a_run_is_inspected_alike_from_any_directory(project, command, text, capsys, monkeypatch):
    def first_lines(run):
        assert run_cli(*command.split(), run) == 0
        return [line for line in capsys.readouterr().out.splitlines() if text in line]

    elsewhere = first_lines("../project/runs/run")
    monkeypatch.chdir(project)
    assert elsewhere == first_lines("runs/run") != []
    shutil.copytree("runs", "../elsewhere/runs")  # A copy finds its inputs where they were.
    assert elsewhere == first_lines("../elsewhere/runs/run")


@pytest.fixture
def finished(tmp_path, monkeypatch):
    unpack("0.6-directories", tmp_path)
    monkeypatch.chdir(tmp_path)


@pytest.mark.usefixtures("finished")
def test_finished_work_prints_its_own_results(capsys):
    assert run_cli("report", "runs/refine") == 0
    assert "runs/refine/refined.jsonl" in capsys.readouterr().out
    assert run_cli("report", "runs/eval") == 0
    assert Path("runs/eval/report/table.md").read_text() in capsys.readouterr().out
    assert run_cli("report", "runs/study") == 0
    assert "runs/study/report" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("archive", "directory", "key"),
    [
        ("0.6-pipelines", "recover/finished", "verdict"),
        ("0.6-commands", "diagnose/finished/out", "summary"),
    ],
)
def test_a_finished_recipe_prints_its_verdict(
    tmp_path, monkeypatch, capsys, archive, directory, key
):
    unpack(archive, tmp_path, f"{directory}/")
    monkeypatch.chdir(tmp_path)
    assert run_cli("report", ".") == 0
    verdict = json.loads(Path("results.json").read_text())[key]
    assert verdict in " ".join(capsys.readouterr().out.split())


@pytest.mark.usefixtures("finished")
@pytest.mark.parametrize(
    ("words", "advice"),
    [
        ("runs/eval runs/livebench", "eval compare"),
        ("runs/refine --plot=a.png", "without options"),
        ("runs/campaign", "megadistill status"),
    ],
)
def test_what_cannot_be_reported_is_refused(words, advice, capsys):
    assert run_cli("report", *words.split()) == 2
    assert advice in capsys.readouterr().err


@pytest.mark.usefixtures("finished")
def test_earlier_results_are_not_shown_for_work_that_has_not_finished(capsys):
    next(Path("runs/eval/stages/score").rglob("done.json")).unlink()
    assert run_cli("report", "runs/eval") == 2
    assert "megadistill status" in capsys.readouterr().err
