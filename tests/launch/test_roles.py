"""The threads of roles on GPUs."""

import os

import pytest

from megadistill.launch.layout import layout
from megadistill.launch.runtime.roles import Launch, role_environment
from tests.launch.configs import make_config


@pytest.mark.parametrize(
    ("variables", "threads"),
    [({}, "12"), ({"SLURM_CPUS_ON_NODE": "32"}, "4"), ({"OMP_NUM_THREADS": "3"}, "3")],
)
def test_roles_on_gpus_share_the_jobs_cores(
    variables: dict[str, str], threads: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(96)))
    monkeypatch.setattr(os, "environ", variables)
    config = make_config(cluster={"gpus_per_node": 8}, rollout={"engines": 2, "tp": 2})
    plan = layout(config, 1, 8)
    (node,) = plan.nodes
    launch = Launch(launch_id="", attempt=0, master_port=1, hosts=("node",))
    for role in node.roles:
        environment = role_environment(role, config, plan, node=node, launch=launch)
        assert environment["OMP_NUM_THREADS"] == threads
