import re
from typing import Any

import pytest

from megadistill.launch.layout import Layout, describe, layout
from tests.launch.configs import make_config

Expected = tuple[int, list[tuple[list[int], list[tuple[int, ...]]]]]
"""Trainer world; for each node its trainer ranks and the GPUs of its engines."""


def seen(plan: Layout) -> Expected:
    nodes = [
        ([role.index for role in node.trainers], [role.gpus for role in node.engines])
        for node in plan.nodes
    ]
    return plan.trainer_world, nodes


def ranks(first: int, last: int) -> list[int]:
    return list(range(first, last + 1))


ONES: list[tuple[int, ...]] = [(gpu,) for gpu in range(8)]
GPU_CASES: list[tuple[str, dict[str, Any], int, int, Expected]] = [
    (
        "the paper's run: engines on the last of 4 nodes",
        {
            "rollout": {"engines": 8, "tp": 1},
            "cluster": {"rollout_nodes": 1},
            "parallel": {"tp": 4},
        },
        4,
        8,
        (24, [(ranks(0, 7), []), (ranks(8, 15), []), (ranks(16, 23), []), ([], ONES)]),
    ),
    (
        "dedicated: two nodes of engines with tp 4, idle GPUs allowed",
        {"rollout": {"engines": 3, "tp": 4}, "cluster": {"rollout_nodes": 2}},
        3,
        8,
        (8, [(ranks(0, 7), []), ([], [(0, 1, 2, 3)]), ([], [(0, 1, 2, 3), (4, 5, 6, 7)])]),
    ),
    (
        "dedicated on one node shares it",
        {"rollout": {"engines": 2, "tp": 1}},
        1,
        8,
        (6, [(ranks(0, 5), [(6,), (7,)])]),
    ),
    (
        "split: engines on the last GPUs of the last node",
        {"rollout": {"engines": 2, "tp": 2, "placement": "split"}, "parallel": {"tp": 2}},
        2,
        8,
        (12, [(ranks(0, 7), []), (ranks(8, 11), [(4, 5), (6, 7)])]),
    ),
    (
        "split: engines that overflow the last node go to the node before it",
        {"rollout": {"engines": 3, "tp": 4, "placement": "split"}, "parallel": {"tp": 4}},
        3,
        8,
        (
            12,
            [(ranks(0, 7), []), (ranks(8, 11), [(4, 5, 6, 7)]), ([], [(0, 1, 2, 3), (4, 5, 6, 7)])],
        ),
    ),
    (
        "colocated: engines share the trainers' GPUs",
        {"rollout": {"engines": 2, "tp": 2, "placement": "colocated"}, "parallel": {"dp": 8}},
        2,
        4,
        (8, [(ranks(0, 3), [(0, 1)]), (ranks(4, 7), [(0, 1)])]),
    ),
    (
        "sft has no engines",
        {"algorithm": {"kind": "sft", "pool": "all"}, "rollout": None, "parallel": {"pp": 2}},
        2,
        2,
        (4, [([0, 1], []), ([2, 3], [])]),
    ),
]


@pytest.mark.parametrize(
    ("changed", "nodes", "gpus", "expected"),
    [case[1:] for case in GPU_CASES],
    ids=[case[0] for case in GPU_CASES],
)
def test_gpu_layout(changed: dict[str, Any], nodes: int, gpus: int, expected: Expected) -> None:
    plan = layout(make_config(**changed), nodes, gpus)
    assert seen(plan) == expected
    trainers = [role for node in plan.nodes for role in node.trainers]
    assert [role.index for role in trainers] == list(range(plan.trainer_world))
    assert all(len(role.gpus) == 1 for role in trainers)


CPU_CASES: list[tuple[str, dict[str, Any], int, Expected]] = [
    ("one process of each on one node", {}, 1, (1, [([0], [()])])),
    ("an engine apart on two nodes", {}, 2, (1, [([0], []), ([], [()])])),
    (
        "a node to spare between them",
        {"parallel": {"dp": 2}},
        4,
        (2, [([0], []), ([1], []), ([], []), ([], [()])]),
    ),
    (
        "no node to spare: the engine on the last node beside a trainer",
        {"parallel": {"tp": 2, "pp": 2}},
        2,
        (4, [([0, 1], []), ([2, 3], [()])]),
    ),
    (
        "uneven blocks",
        {"parallel": {"dp": 3}, "rollout": {"engines": 3}},
        2,
        (3, [([0], [()]), ([1, 2], [(), ()])]),
    ),
    (
        "rollout nodes set aside though the trainers are many",
        {"parallel": {"dp": 4}, "cluster": {"rollout_nodes": 2}, "rollout": {"engines": 3}},
        3,
        (4, [([0, 1, 2, 3], []), ([], [()]), ([], [(), ()])]),
    ),
    (
        "rollout nodes mean nothing on one node",
        {"cluster": {"rollout_nodes": 1}},
        1,
        (1, [([0], [()])]),
    ),
]


@pytest.mark.parametrize(
    ("changed", "nodes", "expected"),
    [case[1:] for case in CPU_CASES],
    ids=[case[0] for case in CPU_CASES],
)
def test_cpu_layout(changed: dict[str, Any], nodes: int, expected: Expected) -> None:
    assert seen(layout(make_config(**changed), nodes, 0)) == expected


HETEROGENEOUS_CASES: list[tuple[str, dict[str, Any], int, int, int, Expected]] = [
    (
        "trainers on the first component, engines on the second's smaller nodes",
        {
            "rollout": {"engines": 3, "tp": 2},
            "cluster": {"rollout_gpus_per_node": 4},
            "parallel": {"tp": 8},
        },
        4,
        8,
        2,
        (
            16,
            [
                (ranks(0, 7), []),
                (ranks(8, 15), []),
                ([], [(0, 1)]),
                ([], [(0, 1), (2, 3)]),
            ],
        ),
    ),
    (
        "the second's nodes are like the first's unless said otherwise",
        {"rollout": {"engines": 8}, "cluster": {"rollout_nodes": 1}},
        2,
        8,
        1,
        (8, [(ranks(0, 7), []), ([], ONES)]),
    ),
    (
        "on CPUs, engines stay on the second component though the first has a node to spare",
        {"rollout": {"engines": 2}},
        3,
        0,
        1,
        (1, [([0], []), ([], []), ([], [(), ()])]),
    ),
]


@pytest.mark.parametrize(
    ("changed", "nodes", "gpus", "second", "expected"),
    [case[1:] for case in HETEROGENEOUS_CASES],
    ids=[case[0] for case in HETEROGENEOUS_CASES],
)
def test_the_layout_of_a_heterogeneous_job(
    changed: dict[str, Any], nodes: int, gpus: int, second: int, expected: Expected
) -> None:
    plan = layout(make_config(**changed), nodes, gpus, second_component=second)
    assert seen(plan) == expected


@pytest.mark.parametrize(
    ("changed", "message"),
    [
        ({"rollout": {"placement": "split"}}, "rollout.placement: .*split.*dedicated"),
        (
            {"algorithm": {"kind": "sft", "pool": "all"}, "rollout": None},
            "rollout.placement: .*none.*dedicated",
        ),
        ({"cluster": {"rollout_nodes": 2}}, r"cluster.rollout_nodes: \D*2\D*1\b"),
        (
            {"rollout": {"tp": 8}, "cluster": {"rollout_gpus_per_node": 4}},
            r"rollout.tp: \D*8\D*4",
        ),
    ],
)
def test_an_unusable_second_job_component_is_rejected(
    changed: dict[str, Any], message: str
) -> None:
    with pytest.raises(ValueError, match=message):
        layout(make_config(**changed), 3, 8, second_component=1)


@pytest.mark.parametrize(
    ("changed", "nodes", "gpus", "message"),
    [
        ({"parallel": {"tp": 3}}, 1, 8, "parallel: .*tp 3 x pp 1 x cp 1 = 3.*divisor"),
        ({"parallel": {"ep": 3}}, 1, 8, r"parallel\.ep: \D*3\D+7 train"),
        ({"parallel": {"ep": 2}}, 1, 0, r"parallel\.ep: \D*2\D+1 train"),
        (
            {"parallel": {"ep": 3, "tp": 2}},
            1,
            7,
            r"parallel\.ep: \D*3",
        ),
        (
            {"parallel": {"dp": 3}, "rollout": {"placement": "colocated"}},
            1,
            8,
            r"parallel.dp: \D*3\D*8\b",
        ),
        ({"rollout": {"tp": 16}}, 1, 8, r"rollout.tp: \D*16\D*8"),
        ({"rollout": {"weight_sync": "ipc"}}, 2, 0, "rollout.weight_sync: .*ipc.* 2 nodes"),
        (
            {"rollout": {"engines": 5, "tp": 4, "placement": "colocated"}},
            2,
            8,
            r"rollout.engines: \D*5 .*rollout.tp 4\D*4\D*2 node",
        ),
        ({}, 4, 8, r"cluster.rollout_nodes: \D*0\D*1 to 3\D*4 node"),
        ({"cluster": {"rollout_nodes": 2}}, 1, 8, r"cluster.rollout_nodes: \D*2\D*0"),
        (
            {"cluster": {"rollout_nodes": 4}},
            4,
            8,
            r"cluster.rollout_nodes: \D*4\D*1 to 3",
        ),
        (
            {"rollout": {"engines": 16, "placement": "split"}},
            2,
            8,
            r"rollout.engines: \D*16 .*rollout.tp 1\D*15 .*8 GPUs",
        ),
        (
            {"rollout": {"engines": 4, "placement": "split"}, "parallel": {"tp": 3}},
            2,
            8,
            r"parallel.tp: \D*3\D*8 trainer GPUs",
        ),
        (
            {"cluster": {"rollout_nodes": 2}},
            2,
            0,
            r"cluster.rollout_nodes: \D*2\D*2 node",
        ),
    ],
)
def test_an_impossible_layout_names_its_key(
    changed: dict[str, Any], nodes: int, gpus: int, message: str
) -> None:
    with pytest.raises(ValueError, match=message):
        layout(make_config(**changed), nodes, gpus)


def test_a_layout_is_described_node_by_node() -> None:
    config = make_config(
        rollout={"engines": 2, "tp": 4}, cluster={"rollout_nodes": 1}, parallel={"tp": 2}
    )
    assert describe(layout(config, 3, 8)).splitlines() == [
        "node 0: trainer 0-7 on GPU 0-7",
        "node 1: trainer 8-15 on GPU 0-7",
        "node 2: engine 0 on GPU 0-3, engine 1 on GPU 4-7",
        "16 trainer rank(s), 2 engine(s), 3 node(s)",
    ]


@pytest.mark.parametrize(
    ("staleness", "expected"),
    [
        (0, "trainer 0-1 on core 0-2, 3-5, engine 0 on core 0-5"),
        (1, "trainer 0-1 on core 0-1, 2-3, engine 0 on core 4-5"),
    ],
)
def test_cores_are_divided_among_concurrent_roles(staleness: int, expected: str) -> None:
    rollout = {"threads": 0, "max_staleness": staleness}
    config = make_config(parallel={"dp": 2, "threads": 0}, rollout=rollout)
    (node,) = layout(config, 1, 0, cores=range(6)).nodes
    assert node.describe() == expected
    assert [role.threads for role in node.roles] == [len(role.cores) for role in node.roles]
    (unknown,) = layout(config, 1, 0).nodes
    assert re.match(r"trainer 0-1 on CPU \(\D*share\D*\)", unknown.describe())


def test_roles_with_an_explicit_thread_count_are_not_pinned() -> None:
    (node,) = layout(make_config(parallel={"dp": 2}), 1, 0, cores=range(6)).nodes
    assert [(role.threads, role.cores) for role in node.roles] == [(1, ())] * 3
