"""`share` lets a group read a run, and nothing more."""

import grp
import os
import stat

import pytest

from megadistill.launch.rundir import RunDir
from tests.helpers.tiny import camopd_tree, make_config
from tests.migrations.support import run_cli

GROUP = grp.getgrgid(os.getgid()) if os.getuid() else grp.getgrnam("daemon")


def mode(path):
    return stat.S_IMODE(path.stat().st_mode)


@pytest.fixture
def run(tmp_path):
    config = make_config(camopd_tree(runs_dir=str(tmp_path)))
    run = RunDir.of(config)
    run.create(config)
    return run


def test_the_group_can_read_everything_but_the_token(run, tmp_path):
    token, outside = run.path / "control/token", tmp_path / "outside"
    for file in (token, outside, run.metrics_file):
        file.touch(mode=0o600)
    (run.path / "link").symlink_to(outside)
    run.config_file.chmod(0o666)
    assert run_cli(f"share {run.path} {GROUP.gr_name}") == 0
    for path in (run.path, token.parent, run.metrics_file, run.config_file):
        assert path.stat().st_gid == GROUP.gr_gid
        assert mode(path) & 0o072 == (0o050 if path.is_dir() else 0o040), path
    assert mode(run.path) & 0o007 == 0
    assert [mode(path) for path in (token, outside)] == [0o600, 0o600]


def test_a_later_checkpoint_is_shared_too(run):
    assert run_cli(f"share {run.path} {GROUP.gr_name}") == 0
    umask = os.umask(0o027)
    try:
        checkpoint = run.new_checkpoint(1)
    finally:
        os.umask(umask)
    assert (checkpoint.stat().st_gid, mode(checkpoint) & 0o777) == (GROUP.gr_gid, 0o750)


def test_another_directory_or_an_unknown_group_changes_nothing(run, tmp_path, capsys):
    assert run_cli(f"share {tmp_path} {GROUP.gr_name}") == 2
    assert run_cli(f"share {run.path} no-such-team") == 2
    assert "no-such-team" in capsys.readouterr().err
    assert mode(run.path) == 0o700


def test_a_secret_that_an_earlier_release_stored_is_not_shared(run, capsys):
    (run.path / "report/stage.yaml").write_text("cluster: {environment: {HF_TOKEN: made-up-key}}")
    assert run_cli(f"share {run.path} {GROUP.gr_name}") == 2
    message = capsys.readouterr().err
    assert "stage.yaml: found a secret in cluster.environment.HF_TOKEN" in message
    assert "made-up-key" not in message
    assert mode(run.path) == 0o700
