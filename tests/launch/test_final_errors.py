"""A node requeues its job after a role's error, unless that error would repeat."""

import sys
from dataclasses import replace

import pytest

from megadistill.config import ConfigError
from megadistill.launch.runtime import node
from megadistill.launch.runtime.final_errors import CheckError, mark_if_final
from tests.launch.configs import write_config
from tests.launch.fake_node import QUICK, place_of

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    ("error", "attempt", "is_requeued"),
    [
        (CheckError, 3, False),
        (ConfigError, 0, False),
        (ConfigError, 3, True),
        (ValueError, 0, True),
        (OSError, 0, True),
    ],
)
def test_only_an_error_that_may_pass_requeues(error, attempt, is_requeued, tmp_path, monkeypatch):
    def fail(run, role):
        if role.name != "trainer-0":
            return ["sleep", "60"]
        mark_if_final(error(), run.log_file(role.name, 0), attempt)
        return [sys.executable, "-c", "print('megadistill: no'); raise SystemExit(2)"]

    requeued = []
    monkeypatch.setattr(node, "requeue", requeued.append)
    context = replace(place_of([]), job_id="7")
    code = node.run_node(write_config(tmp_path), context=context, command=fail, timeouts=QUICK)
    assert (code, requeued) == ((75, ["7"]) if is_requeued else (1, []))
