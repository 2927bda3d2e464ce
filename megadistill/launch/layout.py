"""Process placement: a pure function from the config, nodes and GPUs to each node's roles.

A GPU run has one trainer rank per trainer GPU, ordered by node and GPU. A CPU run has tp x pp x cp
x dp ranks, assigned to the nodes in contiguous blocks. Engines follow `rollout.placement`. Every
node computes the same layout, so no communication is needed.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Literal

from megadistill.config import RunConfig
from megadistill.config.rollout import RolloutConfig
from megadistill.config.schema import ParallelConfig
from megadistill.convert.mixtures import check_ep


@dataclass(frozen=True, slots=True, kw_only=True)
class Role:
    """One process of a run: a trainer rank or a rollout engine."""

    kind: Literal["trainer", "engine"]
    index: int
    """The global rank of a trainer, or the index of an engine."""
    gpus: tuple[int, ...] = ()
    """Node-local indices of its GPUs; empty in a CPU run."""
    threads: int = 1
    """Number of threads in a CPU run; 0 means one per assigned core."""
    cores: tuple[int, ...] = ()
    """The cores to which it is pinned; empty if it is not pinned."""

    @property
    def name(self) -> str:
        """The name used for its log file, such as `trainer-3`."""
        return f"{self.kind}-{self.index}"


@dataclass(frozen=True, slots=True, kw_only=True)
class NodePlan:
    """The roles of one node; empty if the job has more nodes than it needs."""

    node: int
    roles: tuple[Role, ...] = ()

    @property
    def trainers(self) -> tuple[Role, ...]:
        return tuple(role for role in self.roles if role.kind == "trainer")

    @property
    def engines(self) -> tuple[Role, ...]:
        return tuple(role for role in self.roles if role.kind == "engine")

    def describe(self) -> str:
        """Describe the node's roles in one line."""
        parts = [
            f"engine {role.index} on {_describe_devices(role.gpus, role)}" for role in self.engines
        ]
        if ranks := [role.index for role in self.trainers]:
            gpus = [gpu for role in self.trainers for gpu in role.gpus]
            parts.insert(0, f"trainer {span(ranks)} on {_describe_devices(gpus, *self.trainers)}")
        return ", ".join(parts) or "idle"


@dataclass(frozen=True, slots=True, kw_only=True)
class Layout:
    """The roles of a run, node by node."""

    trainer_world: int
    """Total number of trainer ranks."""
    nodes: tuple[NodePlan, ...]


def layout(
    config: RunConfig,
    nodes: int,
    gpus_per_node: int,
    *,
    second_component: int = 0,
    cores: Sequence[int] = (),
) -> Layout:
    """Assign the roles of a run to nodes.

    Args:
        config: The run's config.
        nodes: Number of nodes in the job.
        gpus_per_node: Number of GPUs on each node, or 0 for a CPU run.
        second_component: Number of trailing nodes in a heterogeneous job's second component.
            They host the engines and have `cluster.rollout_gpus_per_node` GPUs each. The first
            component hosts the trainers.
        cores: The cores of a node, if known. A CPU run may divide them among its roles.

    Raises:
        ValueError: The run does not fit. The message names the config key.
    """
    if second_component:
        _check_second_component(config, second_component)
    if nodes > 1 and config.rollout and config.rollout.publish == "ipc":
        raise ValueError(
            f"rollout.weight_sync: found ipc on {nodes} nodes, expected broadcast or files, "
            "because engines can map a trainer's memory only on the same node"
        )
    if gpus_per_node == 0:
        return _cpu_layout(config, nodes, second_component, cores)
    trainer_gpus, engines = _gpu_split(config, nodes, gpus_per_node, second_component)
    world = sum(len(gpus) for gpus in trainer_gpus)
    _check_world(config.parallel, world, trainer_gpus)
    plans = []
    rank = 0
    for node, gpus in enumerate(trainer_gpus):
        trainers = [
            Role(kind="trainer", index=rank + local, gpus=(gpu,)) for local, gpu in enumerate(gpus)
        ]
        plans.append(NodePlan(node=node, roles=(*trainers, *engines[node])))
        rank += len(gpus)
    return Layout(trainer_world=world, nodes=tuple(plans))


def _check_second_component(config: RunConfig, nodes: int) -> None:
    if config.rollout is None or config.rollout.placement != "dedicated":
        placement = "none" if config.rollout is None else config.rollout.placement
        raise ValueError(
            f"rollout.placement: found {placement}, expected dedicated, because the second "
            "component of a heterogeneous job hosts the engines"
        )
    if config.cluster.rollout_nodes not in (0, nodes):
        raise ValueError(
            f"cluster.rollout_nodes: found {config.cluster.rollout_nodes}, expected {nodes} (the "
            "size of the job's second component) or 0"
        )


def describe(plan: Layout) -> str:
    """Describe the layout with one line per node, for the job's log and for dry runs."""
    lines = [f"node {node.node}: {node.describe()}" for node in plan.nodes]
    engines = sum(len(node.engines) for node in plan.nodes)
    total = f"{plan.trainer_world} trainer rank(s), {engines} engine(s), {len(plan.nodes)} node(s)"
    return "\n".join([*lines, total])


# --- GPU runs ---

Engines = list[tuple[Role, ...]]
"""The engines of each node."""


def _gpu_split(
    config: RunConfig, nodes: int, gpus_per_node: int, second_component: int
) -> tuple[list[Sequence[int]], Engines]:
    """Return each node's trainer GPUs and each node's engines."""
    all_gpus: list[Sequence[int]] = [range(gpus_per_node) for _ in range(nodes)]
    rollout = config.rollout
    if rollout is None:
        return all_gpus, [() for _ in range(nodes)]
    engine_gpus = gpus_per_node
    if second_component:
        engine_gpus = config.cluster.rollout_gpus_per_node or gpus_per_node
    if rollout.tp > engine_gpus:
        raise ValueError(
            f"rollout.tp: found {rollout.tp}, expected at most {engine_gpus}, "
            "because an engine must fit on one node"
        )
    if rollout.placement == "colocated":
        return all_gpus, _assign_engines(rollout, range(nodes), nodes, range(gpus_per_node))
    engine_nodes = second_component or config.cluster.rollout_nodes
    if rollout.placement == "split" or (nodes == 1 and engine_nodes == 0):
        return _split_nodes(rollout, nodes, gpus_per_node)
    if nodes == 1:
        raise ValueError(
            f"cluster.rollout_nodes: found {engine_nodes}, expected 0 in a single-node job, where "
            "the engines use some of the node's GPUs"
        )
    if not 1 <= engine_nodes < nodes:
        raise ValueError(
            f"cluster.rollout_nodes: found {engine_nodes}, expected 1 to {nodes - 1} of {nodes} "
            "node(s) with rollout.placement=dedicated"
        )
    engines = _assign_engines(
        rollout, range(nodes - engine_nodes, nodes), nodes, range(engine_gpus)
    )
    return [*all_gpus[:-engine_nodes], *([()] * engine_nodes)], engines


def _assign_engines(
    rollout: RolloutConfig, hosts: Sequence[int], nodes: int, gpus: Sequence[int]
) -> Engines:
    """Assign engines to the nodes `hosts` in contiguous blocks, using `gpus` on each."""
    capacity = len(hosts) * (len(gpus) // rollout.tp)
    if rollout.engines > capacity:
        raise ValueError(
            f"rollout.engines: found {rollout.engines} with rollout.tp {rollout.tp}, expected at "
            f"most {capacity} on {len(hosts)} node(s) with {len(gpus)} GPUs each"
        )
    engines: Engines = [() for _ in range(nodes)]
    for host, block in zip(hosts, _blocks(rollout.engines, len(hosts)), strict=True):
        shares = [tuple(gpus[slot * rollout.tp :][: rollout.tp]) for slot in range(len(block))]
        engines[host] = tuple(
            Role(kind="engine", index=index, gpus=share)
            for index, share in zip(block, shares, strict=True)
        )
    return engines


def _split_nodes(
    rollout: RolloutConfig, nodes: int, gpus_per_node: int
) -> tuple[list[Sequence[int]], Engines]:
    """Give the engines the last GPUs of the last nodes, and the trainers the GPUs before them."""
    per_node = gpus_per_node // rollout.tp
    most = min(nodes * per_node, (nodes * gpus_per_node - 1) // rollout.tp)
    if rollout.engines > most:
        raise ValueError(
            f"rollout.engines: found {rollout.engines} with rollout.tp {rollout.tp}, expected at "
            f"most {most} on {nodes} node(s) with {gpus_per_node} GPUs each, because the trainers "
            "need a GPU too. Add nodes, or share the GPUs with rollout.placement=colocated."
        )
    trainer_gpus: list[Sequence[int]] = []
    engines: Engines = []
    for node in range(nodes):
        end = rollout.engines - (nodes - 1 - node) * per_node
        indices = range(max(0, end - per_node), end)
        first = gpus_per_node - len(indices) * rollout.tp
        shares = pairwise(range(first, gpus_per_node + 1, rollout.tp))
        trainer_gpus.append(range(first))
        engines.append(
            tuple(
                Role(kind="engine", index=index, gpus=tuple(range(*share)))
                for index, share in zip(indices, shares, strict=True)
            )
        )
    return trainer_gpus, engines


def _check_world(
    parallel: ParallelConfig, world: int, trainer_gpus: Sequence[Sequence[int]]
) -> None:
    model_size = parallel.tp * parallel.pp * parallel.cp
    if world % model_size:
        raise ValueError(
            f"parallel: found tp {parallel.tp} x pp {parallel.pp} x cp {parallel.cp} = "
            f"{model_size}, expected a divisor of the {world} trainer GPUs"
        )
    if parallel.dp not in (None, world // model_size):
        raise ValueError(
            f"parallel.dp: found {parallel.dp}, expected {world // model_size} "
            f"({world} trainer GPUs / {model_size}). Leave it unset to have it computed."
        )
    uneven = [len(gpus) for gpus in trainer_gpus if len(gpus) % parallel.tp]
    if uneven:
        raise ValueError(
            f"parallel.tp: found {parallel.tp}, expected a divisor of the {uneven[0]} trainer GPUs "
            "on a node, because a tensor-parallel group must fit on one node"
        )
    check_ep(parallel, world)


# --- CPU runs ---


def _cpu_layout(
    config: RunConfig, nodes: int, second_component: int, cores: Sequence[int]
) -> Layout:
    """Lay out a CPU run, with engines on the last nodes and apart from trainers if possible."""
    parallel = config.parallel
    world = parallel.tp * parallel.pp * parallel.cp * (parallel.dp or 1)
    check_ep(parallel, world)
    engine_nodes = second_component or (config.cluster.rollout_nodes if nodes > 1 else 0)
    if engine_nodes >= nodes:
        raise ValueError(
            f"cluster.rollout_nodes: found {engine_nodes}, expected fewer than the job's {nodes} "
            "node(s)"
        )
    trainer_nodes = min(world, nodes - engine_nodes)
    roles: list[list[Role]] = [[] for _ in range(nodes)]
    for node, block in enumerate(_blocks(world, trainer_nodes)):
        roles[node] += [
            Role(kind="trainer", index=rank, threads=parallel.threads) for rank in block
        ]
    num_engines = config.rollout.engines if config.rollout else 0
    num_hosts = min(num_engines, second_component or nodes - trainer_nodes or nodes)
    for offset, block in enumerate(_blocks(num_engines, num_hosts)):
        assert config.rollout is not None
        roles[nodes - num_hosts + offset] += [
            Role(kind="engine", index=index, threads=config.rollout.threads) for index in block
        ]
    asynchronous = config.rollout is not None and config.rollout.max_staleness > 0
    plans = tuple(
        NodePlan(node=node, roles=_share_cores(node_roles, cores, together=asynchronous))
        for node, node_roles in enumerate(roles)
    )
    return Layout(trainer_world=world, nodes=plans)


def _share_cores(
    roles: Sequence[Role], cores: Sequence[int], *, together: bool
) -> tuple[Role, ...]:
    """Divide a node's cores among the roles that have no explicit thread count.

    Trainers and engines normally alternate, so each kind gets all the cores. If they run
    concurrently (`together`), the cores are divided among both kinds.
    """
    auto_roles = [role for role in roles if not role.threads and cores]
    kinds = [[role for role in auto_roles if role.kind == kind] for kind in ("trainer", "engine")]
    pinned = {}
    for group in [auto_roles] if together else kinds:
        for role, block in zip(group, _blocks(len(cores), len(group)), strict=True):
            role_cores = tuple(cores[index] for index in block)
            pinned[role.name] = replace(role, threads=max(1, len(role_cores)), cores=role_cores)
    return tuple(pinned.get(role.name, role) for role in roles)


def _blocks(count: int, parts: int) -> list[range]:
    """Split `range(count)` into `parts` contiguous blocks whose sizes differ by at most one."""
    edges = [part * count // parts for part in range(parts + 1)] if parts else [0]
    return [range(low, high) for low, high in pairwise(edges)]


def _describe_devices(gpus: Sequence[int], *roles: Role) -> str:
    """Describe the GPUs or cores used by roles of one kind."""
    first = roles[0]
    if gpus:
        return f"GPU {span(gpus)}"
    if first.cores:
        return f"core {', '.join(span(role.cores) for role in roles)}"
    if not first.threads:
        return "CPU (its share of the cores)"
    return "CPU" if first.threads == 1 else f"CPU ({first.threads} threads each)"


def span(numbers: Sequence[int]) -> str:
    """Format consecutive numbers as a range, such as `0-7`."""
    return str(numbers[0]) if len(numbers) == 1 else f"{numbers[0]}-{numbers[-1]}"
