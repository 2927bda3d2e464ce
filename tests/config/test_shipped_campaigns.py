"""Every stage of every campaign that we ship names a configuration that loads, with its words."""

from pathlib import Path

import pytest

from megadistill.config import KINDS, CampaignConfig, KindName, kind_of, load
from megadistill.config.evaluate import EvaluateConfig

ROOT = Path(__file__).parents[2]
CAMPAIGNS = [
    path
    for path in sorted((ROOT / "configs").rglob("*.yaml"))
    if not path.name.startswith("_") and kind_of(path) == "campaign"
]
KIND_OF: dict[str, KindName] = {
    "train": "run",
    "eval": "eval",
    "refine": "refine",
    "prepare": "prepare",
}
"""A command -> what its configuration is."""


@pytest.mark.parametrize("path", CAMPAIGNS, ids=lambda path: path.name)
def test_stages_load_and_run_names_are_unique(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)
    stages = load(CampaignConfig, path).stages
    loaded = {
        name: load(KINDS[KIND_OF[stage.command]], stage.config, stage.args)
        for name, stage in stages.items()
        if stage.config is not None
    }
    runs = [loaded[name].name for name, stage in stages.items() if stage.command == "train"]
    assert len(set(runs)) == len(runs)
    known = {f"runs/{config.name}" for config in loaded.values()}
    for config in loaded.values():
        if isinstance(config, EvaluateConfig):
            known |= {f"runs/{config.name}/results/{system}" for system in config.systems}
    words = [
        word.partition("=")[2] or word
        for stage in stages.values()
        if stage.config is None and stage.command in ("report", "eval")
        for word in stage.args
        if not word.startswith("--") and word != "compare"
    ]
    for directory in ",".join(words).split(",") if words else []:
        assert directory in known
