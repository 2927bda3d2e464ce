"""The environment of roles on GPUs."""

import os

import pytest
import torch

from megadistill.launch.layout import layout
from megadistill.launch.runtime.roles import Launch, role_environment
from tests.helpers import tiny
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


def trainer_environment(variables, config=None):
    config = config or make_config(cluster={"gpus_per_node": 8}, rollout={"engines": 2, "tp": 2})
    plan = layout(config, 1, 8)
    (node,) = plan.nodes
    launch = Launch(launch_id="", attempt=0, master_port=1, hosts=("node",))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "environ", variables)
        return role_environment(node.trainers[0], config, plan, node=node, launch=launch)


def test_trainers_on_gpus_bind_symbols_lazily():
    assert "LD_BIND_NOW" not in trainer_environment({"LD_BIND_NOW": "1"})


def test_pytorch_knows_the_setting_that_keeps_pinned_tensors_at_their_size():
    setting = trainer_environment({})["PYTORCH_ALLOC_CONF"]
    assert "pinned_max_round" in setting
    torch._C._accelerator_setAllocatorSettings(setting)
    with pytest.raises(ValueError, match="sto"):  # It parses this key's value.
        torch._C._accelerator_setAllocatorSettings(setting.replace(":", ":x"))


@pytest.mark.parametrize("name", ["PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF"])
def test_the_users_allocator_settings_are_kept(name):
    environment = trainer_environment({name: "expandable_segments:True"})
    assert environment[name] == "pinned_max_round_threshold_mb:1,expandable_segments:True"


def test_an_offloaded_student_gets_expandable_segments():
    student = {"path": "student", "lora": {"rank": 4, "alpha": 8}, "offload": True}
    config = tiny.make_config(
        tiny.sft_tree(student=student, device="cuda", cluster={"gpus_per_node": 8})
    )
    assert "expandable_segments:True" in trainer_environment({}, config)["PYTORCH_ALLOC_CONF"]
