"""A study at work on this machine, its runs done by hand: in parts, and on machines that do not last."""

import json
import re
import shutil
from pathlib import Path
from unittest import mock

import pytest
import yaml

from megadistill.config import StudyConfig, parse
from megadistill.config.campaign import StageConfig
from megadistill.config.study import PAGE
from megadistill.evaluate.study import work
from megadistill.evaluate.study.figures import HEAVY
from megadistill.evaluate.study.work import Study, campaign_of, write_report
from megadistill.launch.rundir import RunDir
from megadistill.launch.workflow.campaign import Campaign
from megadistill.launch.workflow.run_stage import Gang
from tests.commands.test_cli import run_cli
from tests.evaluate.study.made import STEPS, TRADE, finish_run, make_study, study_tree
from tests.helpers.tiny import make_config

pytestmark = pytest.mark.integration


@pytest.fixture
def trained(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The runs that were trained, in order; the second fails at first."""
    names: list[str] = []

    def train(gang: Gang, *_: object) -> None:
        gang.begin()
        names.append(gang.name)
        if len(names) != 2:
            seed = gang.config.seed
            finish_run(gang.run, seed, 0.3 + 0.01 * len(names), 0.1)

    monkeypatch.setattr(Gang, "train", train)
    monkeypatch.setattr("megadistill.evaluate.study.page.page_of", lambda run: run.path.name)
    # Pictures would take most of the time here; test_page.py draws them.
    monkeypatch.setattr("megadistill.evaluate.study.page.save_png", lambda *_: None)
    monkeypatch.setattr("megadistill.evaluate.report.page.svg", lambda _: "")
    return names


def study_of(config: StudyConfig) -> Study:
    return Study(config=config, campaign=Campaign.of(campaign_of(config)))


def test_a_study_resumes_only_unfinished_runs(tmp_path: Path, trained: list[str]) -> None:
    figures = tmp_path / "figures"
    config = make_study(tmp_path, seeds=[0], results_dir=str(figures))
    names = list(config.runs())
    assert not study_of(config).run_here()
    assert trained == names
    assert study_of(config).run_here()
    assert trained == [*names, names[1]]
    root = study_of(config).root
    table = (root / "report/table.md").read_text()
    assert not (root / "runs" / names[0] / "checkpoints").exists()
    # Another machine has the figures alone.
    shutil.rmtree(root)
    assert study_of(config).run_here()
    assert len(trained) == len(names) + 1
    assert (root / "report/table.md").read_text() == table
    assert table in write_report(root)
    with mock.patch("os.access", return_value=False):
        assert re.search(f"(?s)read-only.*{re.escape(table)}$", write_report(root))
    # Wherever it has its runs, and whatever it is called.
    elsewhere = {"runs_dir": str(tmp_path / "scratch"), "name": "again"}
    assert study_of(
        make_study(tmp_path, seeds=[0], results_dir=str(figures), **elsewhere)
    ).run_here()
    assert len(trained) == len(names) + 1
    # Another setting is another run, whose figures take nobody's place.
    shutil.rmtree(root)
    changed = make_study(
        tmp_path, seeds=[0], results_dir=str(figures), args=["optimizer.beta1=0.8"]
    )
    with pytest.raises(ValueError, match=f"{figures}/.* different inputs.*results_dir"):
        study_of(changed).run_here()
    assert len(trained) == len(names) + 1


def test_another_study_of_the_same_name_is_left_alone(tmp_path: Path, trained: list[str]) -> None:
    study_of(make_study(tmp_path, seeds=[0])).run_here()
    page = (tmp_path / "runs/small/report/study.html").read_bytes()
    tree = study_tree(tmp_path, seeds=[0], methods={"sft": [str(tmp_path / "run.yaml")]})
    with pytest.raises(ValueError, match=r"small: .*another study.*camopd-high"):
        study_of(parse(StudyConfig, tree)).run_here()
    assert (tmp_path / "runs/small/report/study.html").read_bytes() == page
    assert study_of(make_study(tmp_path, seeds=[0, 1])).run_here()


def test_the_report_can_be_built_from_saved_results_alone(
    tmp_path: Path, trained: list[str]
) -> None:
    tree = study_tree(tmp_path, seeds=[0], results_dir=str(tmp_path / "figures"))
    (file := tmp_path / "study.yaml").write_text(yaml.safe_dump(tree, sort_keys=False))
    study_of(make_study(tmp_path, seeds=[0], results_dir=tree["results_dir"])).run_here()
    text, count = write_report(tmp_path / "runs/small"), len(trained)
    shutil.rmtree(tmp_path / "runs")
    assert write_report(file) == text
    assert len(trained) == count
    plan = {one: one.read_text() for one in (tmp_path / "runs/small").glob("*.*")}
    assert re.search("No run .*finished", write_report(file, ["seeds=[9]"]))
    assert {one: one.read_text() for one in plan} == plan, "a report changes no plan"
    with pytest.raises(ValueError, match=r"figures: .*study.yaml"):
        write_report(tmp_path / "figures")


def test_saved_results_leave_out_the_jobs_variables(tmp_path: Path, trained: list[str]) -> None:
    args = ["cluster.environment.UNUSUAL_LOGIN=made-up-login"]
    config = make_study(tmp_path, seeds=[0], results_dir=str(tmp_path / "figures"), args=args)
    study = study_of(config)
    study.run_here()
    assert "made-up-login" in (study.root / "runs" / trained[0] / "config.yaml").read_text()
    assert "made-up-login" not in (tmp_path / "figures" / trained[0] / "config.yaml").read_text()


def test_lost_results_are_saved_again_without_retraining(
    tmp_path: Path, trained: list[str]
) -> None:
    config = make_study(tmp_path, seeds=[0], results_dir=str(tmp_path / "figures"))
    study_of(config).run_here()
    shutil.rmtree(kept := tmp_path / "figures" / trained[0])
    study_of(config).run_here()
    assert (kept / "metrics.jsonl").exists()
    assert trained.count(trained[0]) == 1


def test_corrupt_saved_results_are_reported_and_accepted_once_fixed(
    tmp_path: Path, trained: list[str]
) -> None:
    study = study_of(make_study(tmp_path, seeds=[0], results_dir=str(tmp_path / "figures")))
    study.run_here()
    shutil.rmtree(study.root)
    study.begin()
    kept = max((tmp_path / "figures" / trained[0]).glob("heldout-*"))
    mended = json.dumps(dict.fromkeys(TRADE, [0.25] * 12))
    kept.write_text(mended[:20])
    with pytest.raises(ValueError, match=f"{kept}: damaged"):
        study.begin()
    kept.write_text(mended)
    study.begin()
    assert study.runs[0].run.heldout_file(STEPS).read_text() == mended


def test_a_changed_study_is_not_reported_with_the_old_runs(
    tmp_path: Path, trained: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    (file := tmp_path / "study.yaml").write_text(yaml.safe_dump(study_tree(tmp_path, seeds=[0])))
    Study.load(file).run_here()
    monkeypatch.setattr(RunDir, "num_attempts", 1)  # as runs have that were not made by hand
    assert "vanilla-low" in write_report(file)
    with pytest.raises(ValueError, match=r"low-s0.* (other|different) inputs"):
        write_report(file, ["factors.lr.low=[optimizer.lr=1e-7]"])
    for change in ("factors.lr.low=[optimizer.lr=1e-7]", "args=[optimizer.lr=1e-7]"):
        with pytest.raises(ValueError, match=r"lr=1e-7\]` changes .* \w+-\w+"):
            write_report(tmp_path / "runs/small", [change])
    assert "vanilla-low" in write_report(tmp_path / "runs/small", ["seeds=[0,1]"])


def test_a_missing_model_is_reported_before_any_run_starts(
    tmp_path: Path, trained: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    tree = study_tree(tmp_path, args=["student.path=./nowhere"])
    (file := tmp_path / "study.yaml").write_text(yaml.safe_dump(tree))
    assert run_cli("study", str(file), "--local") == 2
    assert capsys.readouterr().err.count("student.path: ") == 1
    assert not trained
    assert len(Study.load(file).ready()) == 4
    assert not Study.load(file, ["before.model.command=download"]).ready()


def test_a_directory_that_holds_a_run_is_left_alone(tmp_path: Path) -> None:
    config = make_study(tmp_path)
    RunDir(study_of(config).root).create(make_config())
    with pytest.raises(ValueError, match=r"runs/small: .*a run.*`name`"):
        study_of(config).begin()


def test_a_copied_study_builds_its_report_without_the_original_directory(
    tmp_path: Path, trained: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    there, here = tmp_path / "there", tmp_path / "here"
    there.mkdir()
    monkeypatch.chdir(there)
    config = make_study(there, seeds=[0], results_dir="figures")
    study_of(config).run_here()
    (root := study_of(config).root).rename(here)
    monkeypatch.chdir(tmp_path)
    shutil.rmtree(there)
    assert f"page: {here}/report/study.html" in write_report(here)
    assert Path.cwd() == tmp_path
    assert not root.exists()
    assert trained


def test_results_are_saved_under_the_home_directory_despite_an_interruption(
    tmp_path: Path, trained: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also by the next call, where the first was killed while it deleted what is heavy."""
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    config = make_study(tmp_path, seeds=[0], results_dir="~/figures")
    run = study_of(config).root / "runs" / next(iter(config.runs()))

    def killed(folder: Path, **_: object) -> None:
        folder.rename(folder.with_name("deleted"))
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(shutil, "rmtree", killed)
        with pytest.raises(KeyboardInterrupt):
            study_of(config).run_here()
    assert (tmp_path / "home/figures" / trained[0] / "metrics.jsonl").exists()
    study_of(config).run_here()
    assert not [name for name in HEAVY if (run / name).exists()]
    assert not (tmp_path / "~").exists()


def test_a_study_stops_at_its_time_limit(
    tmp_path: Path,
    trained: list[str],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """Each run takes forty minutes of a clock that is looked at once a run."""
    minutes = iter(range(0, 1000, 40))
    monkeypatch.setattr(
        work, "time", type("Clock", (), {"monotonic": lambda: 60.0 * next(minutes)})
    )
    config = make_study(tmp_path)
    study_of(config).run_here(minutes=110)
    assert trained == list(config.runs())[:2]
    (unfinished,) = re.findall(r"\b1 of 8 (stages.*)", capsys.readouterr().out)
    # The rest fits, and with the last stage there is nothing to go on with.
    study_of(config).run_here(minutes=330)
    assert sorted(set(trained)) == sorted(config.runs())
    assert unfinished not in capsys.readouterr().out


def test_the_report_stage_comes_after_all_other_stages(tmp_path: Path) -> None:
    config = make_study(tmp_path, before={"model": StageConfig(command="download")})
    names = [stage.name for stage in study_of(config).begin()]
    assert set(names) == {"model", *config.runs(), PAGE}
    assert names[-1] == PAGE
