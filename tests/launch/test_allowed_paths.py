import re
from pathlib import Path

import pytest

from megadistill.config.staged import StagedConfig
from megadistill.inference.staging import begin
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.node import open_run
from tests.commands.test_cli import run_cli
from tests.launch.configs import make_config, write_config


def test_runs_and_exports_stay_below_the_allowed_roots(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = write_config(tmp_path)
    monkeypatch.setenv("MEGADISTILL_ROOTS", f"/nowhere:{tmp_path}")
    open_run(config, ())
    with pytest.raises(
        ValueError, match=r"checkpoint\.export_dir: .*/etc/model.*MEGADISTILL_ROOTS"
    ):
        open_run(config, ["checkpoint.export_dir=/etc/model"])
    with pytest.raises(ValueError, match=r"runs_dir: .*/nowhere.*MEGADISTILL_ROOTS"):
        open_run(config, [f"runs_dir={tmp_path}/../elsewhere"])
    (tmp_path / "link").symlink_to("/etc")
    with pytest.raises(ValueError, match=r"runs_dir: .*MEGADISTILL_ROOTS"):
        open_run(config, [f"runs_dir={tmp_path}/link"])
    monkeypatch.delenv("MEGADISTILL_ROOTS")
    open_run(config, ["runs_dir=/anywhere"])


def test_allowed_roots_apply_to_the_actual_run_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("allowed", "elsewhere"):
        RunDir(tmp_path / name).create(make_config(runs_dir=str(tmp_path / "allowed")))
    monkeypatch.setenv("MEGADISTILL_ROOTS", str(tmp_path / "allowed"))
    open_run(tmp_path / "allowed", ())
    with pytest.raises(ValueError, match=r"runs_dir: .*/elsewhere.*MEGADISTILL_ROOTS"):
        open_run(tmp_path / "elsewhere", ())


def test_allowed_roots_also_apply_to_prepare_and_refine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("MEGADISTILL_ROOTS", "/nowhere")
    with pytest.raises(ValueError, match=r"runs_dir: .*/nowhere.*MEGADISTILL_ROOTS"):
        begin(StagedConfig(name="staged", runs_dir=str(tmp_path)), "refine")
    recipe = "configs/prepare/nemotron_10k.yaml"
    assert run_cli("prepare", recipe, f"output_dir={tmp_path}") == 2
    assert re.search(
        rf"output_dir: .*{re.escape(str(tmp_path))}.*MEGADISTILL_ROOTS", capsys.readouterr().err
    )
    assert list(tmp_path.iterdir()) == []
