"""Only one command at a time writes to a workflow's directory."""

import fcntl
from contextlib import contextmanager

import pytest

from megadistill.common.utils.locks import is_locked
from megadistill.config import RefineConfig, parse, read_tree
from megadistill.inference.staging import begin
from megadistill.launch.workflow import ownership
from megadistill.launch.workflow.campaign import Campaign
from megadistill.launch.workflow.records import LOCK
from tests.migrations.support import contents

BUSY = "another process is working"


@pytest.fixture(autouse=True)
def impatient(monkeypatch, tmp_path):
    monkeypatch.setattr(ownership, "LOCK_WAIT_S", 0)
    monkeypatch.chdir(tmp_path)


@contextmanager
def other_command(root):
    with (root / LOCK).open("w") as stream:
        fcntl.flock(stream, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield


def refinement(model):
    tree = {"name": "a", "input": {"path": "rows.jsonl"}, "rewrite": {"model": model}}
    return begin(parse(RefineConfig, tree), "refine")


def test_a_second_command_is_refused_before_it_replaces_the_config():
    first = refinement("first")
    before = contents(first.root)
    with other_command(first.root):
        with pytest.raises(ValueError, match=BUSY):
            refinement("second")
        with pytest.raises(ValueError, match=BUSY):
            first.run(pytest.fail)
    assert contents(first.root) == before


def test_the_stored_config_is_that_of_the_command_that_writes_the_result():
    def finish():
        assert is_locked(first.root / LOCK)
        return read_tree(first.root / "config.yaml")["rewrite"]["model"]

    first = refinement("first")
    refinement("second")
    assert first.run(finish) == "first"
    assert not is_locked(first.root / LOCK)


@pytest.mark.parametrize("method", ["begin", "submit", "run_here"])
def test_a_campaign_that_is_running_is_not_changed(method, tmp_path):
    file = tmp_path / "campaign.yaml"
    file.write_text("name: c\nstages: {a: {command: config, args: [schema]}}")
    running = Campaign.load(file)
    running.begin()
    before = contents(running.root)
    changed = Campaign.load(file, ["stages.a.args=[schema, --kind, eval]"])
    with other_command(running.root), pytest.raises(ValueError, match=BUSY):
        getattr(changed, method)()
    assert contents(running.root) == before
