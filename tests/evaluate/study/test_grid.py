"""From a study to the stages of a campaign."""

from pathlib import Path

import pytest

from megadistill.config import ConfigError, RunConfig, StudyConfig, kind_of, load
from megadistill.config.study import PAGE, cell_name
from megadistill.evaluate.study.work import campaign_of, check_trade
from tests.evaluate.study.made import make_study

ROOT = Path(__file__).parents[3]
STUDIES = sorted((ROOT / "configs/studies").glob("[!_]*.yaml"))


def test_a_grid_expands_to_runs_in_lanes_followed_by_a_report_stage(tmp_path: Path) -> None:
    before = {"model": {"command": "download"}}
    stages = campaign_of(make_study(tmp_path, before=before, args=["steps=3"])).stages
    names = [
        f"{m}-{lr}-s{s}" for s in (0, 1) for m in ("vanilla", "camopd") for lr in ("low", "high")
    ]
    assert list(stages) == ["model", *names, PAGE]
    own = stages["camopd-high-s1"]
    config = load(RunConfig, str(own.config), own.args)
    assert (config.steps, config.batch.size, config.optimizer.lr, config.seed) == (3, 6, 1e-5, 1)
    assert config.name == "camopd-high-s1"
    assert own.needs == ["model"]
    lanes = [stages[name].lanes for name in names]
    assert lanes == [["lane-0"], ["lane-1"]] * 4
    assert stages[PAGE].lanes == ["lane-0", "lane-1"]


def test_cells_can_be_left_out(tmp_path: Path) -> None:
    config = make_study(tmp_path, without=[{"method": "camopd", "lr": "low"}])
    assert [cell_name(cell) for cell in config.cells()] == [
        "vanilla-low",
        "vanilla-high",
        "camopd-high",
    ]


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"without": [{"lr": "lower"}]}, "without.0.lr: .*'lower'"),
        ({"without": [{"rate": "low"}]}, "without.0.rate: .*'low'"),
        ({"seeds": [1, 1]}, r"seeds: .*\[1, 1\]"),
        ({"tuned": "rate"}, "tuned: .*'rate'"),
        ({"factors": {"seed": {"a": []}}}, "factors: .*'seed'"),
        ({"factors": {"lr": {}}}, "factors.lr: .*level"),
        ({"factors": {"lr": {1: []}}}, "factors.lr.*1.*quote"),
        ({"without": [{"lr": "low"}, {"lr": "high"}]}, "without: .*every"),
        ({"before": {"page": {"command": "eval"}}}, "before: .*'page'"),
        (
            {"before": {"a": {"command": "eval", "needs": ["page"]}}},
            "before.a.needs: .*'page'",
        ),
        ({"before": {"a": {"command": "eval", "needs": ["a"]}}}, "before: .*a -> a"),
        ({"trade": ["general", "domain/nll"]}, 'trade.0: .*"general"'),
    ],
)
def test_invalid_study_settings_are_reported(
    tmp_path: Path, changes: dict[str, object], problem: str
) -> None:
    with pytest.raises(ConfigError, match=problem):
        make_study(tmp_path, **changes)


def test_a_run_without_the_tradeoff_metrics_is_reported(tmp_path: Path) -> None:
    check_trade(make_study(tmp_path))
    with pytest.raises(ValueError, match=r"trade: .*'general/nll'.* vanilla-low-s0 .*domain/f"):
        check_trade(make_study(tmp_path, trade=["general/nll", "domain/forward_kl"]))
    changed = make_study(tmp_path)
    changed.factors["lr"]["high"].append("evaluate.every=0")
    with pytest.raises(ValueError, match="the run vanilla-high-s0 measures nothing"):
        check_trade(changed)


@pytest.mark.parametrize("path", STUDIES, ids=lambda path: path.stem)
def test_every_cell_of_a_shipped_study_measures_the_tradeoff_metrics(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(ROOT)
    assert kind_of(path) == "study"
    study = load(StudyConfig, path)
    stages = campaign_of(study.model_copy(update={"seeds": [0]})).stages
    settings = set()
    for name in study.model_copy(update={"seeds": [0]}).runs():
        config = load(RunConfig, str(stages[name].config), stages[name].args)
        known = config.evaluate.heldout.keys() | config.evaluate.answers.keys()
        assert {quantity.partition("/")[0] for quantity in study.trade} <= known
        settings.add(config.model_copy(update={"name": ""}).model_dump_json())
    assert len(settings) == len(study.cells()), "two cells are the same run"


def test_the_raft_grid_has_all_its_cells() -> None:
    study = load(StudyConfig, ROOT / "configs/studies/raft.yaml")
    assert len(study.cells()) == 4 * (1 + 2 * 3 + 1)
