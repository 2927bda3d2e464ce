"""Two multi-homed nodes, as network namespaces that are connected only to each other.

Each node has the interface `fabric`, which leads to the other, and `mgmt`, which leads nowhere. Its own name
resolves to the address of `mgmt`, as on a cluster whose nodes are named after their management ports.
"""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from megadistill.launch.runtime import network
from megadistill.launch.runtime.network import LOOPBACK, node_address
from megadistill.launch.runtime.node_context import NodeContext
from tests.launch.configs import write_config

ROOT = Path(__file__).parents[2]
FABRIC = ("192.0.2.1", "192.0.2.2")
MANAGEMENT = ("198.51.100.1", "203.0.113.2")
PATIENCE_S = 400


def inside(pid: int) -> list[str]:
    return ["nsenter", f"--target={pid}", "--net", "--mount", "--uts", f"--wd={ROOT}"]


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[int]]:
    """The IDs of two processes that hold the nodes' namespaces open."""
    ip = shutil.which("ip", path=f"{os.environ['PATH']}:/usr/sbin:/sbin")
    if ip is None:
        pytest.skip("found no `ip`; `slurm/local_cluster.sh install` installs iproute2")
    unshare = ["unshare", "--net", "--mount", "--uts", "--propagation=private"]
    trial = [*unshare, ip, "link", "add", "type", "veth"]
    if refusal := subprocess.run(trial, capture_output=True, text=True, check=False).stderr:
        pytest.skip(f"network namespaces are not permitted here: {refusal.strip()}")
    with ExitStack() as stack:
        pids = []
        for _ in range(2):  # each ends when its input is closed
            holder = subprocess.Popen(
                [*unshare, "sh", "-c", "echo; cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
            )
            stack.enter_context(holder).stdout.readline()
            pids.append(holder.pid)
        cable = f"link add name fabric type veth peer name fabric netns {pids[1]}"
        subprocess.run([*inside(pids[0]), ip, *cable.split()], check=True)
        for own, other in ((0, 1), (1, 0)):
            hosts = tmp_path_factory.mktemp("etc") / "hosts"
            hosts.write_text(
                f"127.0.0.1 localhost\n{MANAGEMENT[own]} node{own + 1}\n{FABRIC[other]} node{other + 1}\n"
            )
            script = f"""
                hostname node{own + 1}
                mount --bind {hosts} /etc/hosts
                {ip} link add name mgmt type veth peer name unplugged
                {ip} address add {MANAGEMENT[own]}/24 dev mgmt
                {ip} address add {FABRIC[own]}/24 dev fabric
                for name in lo mgmt unplugged fabric; do {ip} link set dev $name up; done
            """
            subprocess.run([*inside(pids[own]), "sh", "-ec", script], check=True)
        yield pids


def on_both(nodes: list[int], verb: str, path: Path, interface: str = "") -> list[tuple[int, str]]:
    """Run `network_node` on both nodes, and return each one's exit code and output."""
    command = [sys.executable, "-m", "tests.launch.network_node", verb, str(path)]
    environment = {**os.environ, "GLOO_SOCKET_IFNAME": interface}
    processes = [
        subprocess.Popen(
            [*inside(pid), *command, str(number)],
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        for number, pid in enumerate(nodes)
    ]
    try:
        outputs = [process.communicate(timeout=PATIENCE_S)[0] for process in processes]
    finally:
        for process in processes:
            process.kill()
    return [
        (process.returncode, output) for process, output in zip(processes, outputs, strict=True)
    ]


@pytest.mark.multi
def test_ranks_engines_and_weights_find_the_network_between_the_nodes(
    nodes: list[int], tmp_path: Path
) -> None:
    rollout = {"weight_sync": "broadcast"}
    config = write_config(tmp_path, parallel={"dp": 2}, rollout=rollout)
    results = on_both(nodes, "node", config)
    assert [code for code, _ in results] == [0, 0], results
    seen = json.loads((tmp_path / "runs" / "launch" / "seen.json").read_text())
    assert seen == {"sum": 3.0, "bytes": 4, "store": FABRIC[0], "engine": FABRIC[1]}


@pytest.mark.integration
def test_an_unreachable_interface_fails_the_run_instead_of_hanging_it(
    nodes: list[int], tmp_path: Path
) -> None:
    config = write_config(tmp_path, cluster={"rollout_nodes": 1})
    (code, output), _ = on_both(nodes, "node", config, interface="mgmt")
    assert code == 1
    assert f"node2 cannot reach {MANAGEMENT[0]}" in output
    assert "GLOO_SOCKET_IFNAME" in output


@pytest.mark.integration
def test_the_doctor_tests_the_addresses_that_a_run_would_use(
    nodes: list[int], tmp_path_factory: pytest.TempPathFactory
) -> None:
    # `lo`, as a shell that was set up for local runs has it, leaves the choice to the routes.
    passed = on_both(nodes, "check", tmp_path_factory.mktemp("check"), interface="lo")
    assert passed == [(0, f"{ip} on fabric") for ip in FABRIC]
    failed = on_both(nodes, "check", tmp_path_factory.mktemp("check"), interface="mgmt")
    for (code, output), peer in zip(failed, reversed(MANAGEMENT), strict=True):
        assert code == 1
        assert f"cannot reach {peer}" in output


def test_one_node_stays_on_loopback_and_several_need_the_named_interface(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "absent0")
    assert node_address(NodeContext(node=0, num_nodes=1, hosts=("a",), launch_id="")) == LOOPBACK
    two = NodeContext(node=0, num_nodes=2, hosts=("a", "b"), launch_id="")
    with pytest.raises(ValueError, match="GLOO_SOCKET_IFNAME: found absent0"):
        node_address(two)
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "absent0,lo")
    assert node_address(two) == LOOPBACK


@pytest.mark.parametrize(
    ("node_addr", "srun", "problem", "expected"),
    [
        (FABRIC[1], None, "no route", FABRIC[0]),
        (None, FABRIC[0], "no route", FABRIC[0]),  # A container has no scontrol.
        (FABRIC[1], None, None, MANAGEMENT[0]),
        (None, "127.0.0.1", "no route", MANAGEMENT[0]),
    ],
)
def test_slurms_network_replaces_one_on_which_the_peers_name_is_unreachable(
    monkeypatch, node_addr, srun, problem, expected
):
    routes = {"b": MANAGEMENT[0], **dict.fromkeys(FABRIC, FABRIC[0]), "127.0.0.1": "127.0.0.1"}
    monkeypatch.delenv("GLOO_SOCKET_IFNAME", raising=False)
    monkeypatch.setenv("SLURM_LAUNCH_NODE_IPADDR", srun or "")
    monkeypatch.setattr(network, "command_output", lambda _: f"NodeAddr={node_addr or ''}")
    monkeypatch.setattr(network, "_source_address", routes.get)
    monkeypatch.setattr(network, "connection_problem", lambda *_, **__: problem)
    monkeypatch.setattr(network, "_choose_network", network._choose_network.__wrapped__)
    context = NodeContext(node=0, num_nodes=2, hosts=("a", "b"), launch_id="", job_id="7")
    assert node_address(context).ip == expected
