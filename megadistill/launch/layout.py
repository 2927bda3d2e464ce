"""Process placement: a pure function from the config, nodes and GPUs to each node's roles.

A GPU run has one trainer rank per trainer GPU, ordered by node and GPU. A CPU run has tp x pp x cp
x dp ranks, assigned to the nodes in contiguous blocks. Engines follow `rollout.placement`. Served
teachers take the last GPUs of the last nodes before anything else is placed. Every node computes
the same layout, so no communication is needed.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Literal

from megadistill.config import RunConfig
from megadistill.config.rollout import RolloutConfig
from megadistill.config.schema import ParallelConfig


@dataclass(frozen=True, slots=True, kw_only=True)
class Role:
    """One process of a run: a trainer rank, a rollout engine or a teacher's server."""

    kind: Literal["trainer", "engine", "teacher"]
    index: int
    """The global rank of a trainer, or the index among the engines or the teachers' servers."""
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

    @property
    def teachers(self) -> tuple[Role, ...]:
        return tuple(role for role in self.roles if role.kind == "teacher")

    def describe(self) -> str:
        """Describe the node's roles in one line."""
        parts = [
            f"{role.kind} {role.index} on {_describe_devices(role.gpus, role)}"
            for role in (*self.engines, *self.teachers)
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
    if nodes > 1 and config.rollout and config.rollout.weight_sync == "ipc":
        raise ValueError(
            f"rollout.weight_sync: found ipc on {nodes} nodes, expected broadcast or files, "
            "because engines can map a trainer's memory only on the same node"
        )
    if gpus_per_node == 0:
        return _cpu_layout(config, nodes, second_component, cores)
    try:
        trainer_gpus, engines = _gpu_split(config, nodes, gpus_per_node, second_component)
        world = sum(len(gpus) for gpus in trainer_gpus)
        _check_world(config.parallel, world, trainer_gpus)
    except ValueError as error:
        taken = sum(server.tp for _, server in config.teacher_servers)
        if not taken or str(error).startswith("teachers."):
            raise
        message = f"{str(error).rstrip('.')}. Served teachers take {taken} of the job's GPUs."
        raise ValueError(message) from None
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


def allocated_gpus(config: RunConfig) -> int:
    """Count the GPUs that the job requests, which is 0 for a CPU run."""
    cluster = config.cluster
    if config.device == "cpu":
        return 0
    if cluster.rollout_gpus_per_node is None:
        return cluster.nodes * cluster.gpus_per_node
    first = cluster.nodes - cluster.rollout_nodes
    return first * cluster.gpus_per_node + cluster.rollout_nodes * cluster.rollout_gpus_per_node


def describe(plan: Layout) -> str:
    """Describe the layout with one line per node, for the job's log and for dry runs."""
    lines = [f"node {node.node}: {node.describe()}" for node in plan.nodes]
    engines = sum(len(node.engines) for node in plan.nodes)
    total = f"{plan.trainer_world} trainer rank(s), {engines} engine(s)"
    if teachers := sum(len(node.teachers) for node in plan.nodes):
        total += f", {teachers} teacher server(s)"
    return "\n".join([*lines, f"{total}, {len(plan.nodes)} node(s)"])


# --- GPU runs ---

Engines = list[tuple[Role, ...]]
"""The engines of each node, which its teachers' servers may follow."""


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
    engine_nodes = second_component or config.cluster.rollout_nodes
    is_split = rollout.placement == "split" or (nodes == 1 and engine_nodes == 0)
    is_dedicated = rollout.placement == "dedicated" and not is_split
    if is_dedicated:
        _check_engine_nodes(engine_nodes, nodes)
    hosts = range(nodes - engine_nodes if is_dedicated else 0, nodes)
    free = dict.fromkeys(hosts, engine_gpus)
    teachers = _place_teachers(config, free)
    if is_dedicated:
        trainer_gpus = [() if node in hosts else gpus for node, gpus in enumerate(all_gpus)]
        engines = _assign_engines(rollout, free, nodes)
    elif rollout.placement == "colocated":
        trainer_gpus = [range(count) for count in free.values()]
        engines = _assign_engines(rollout, free, nodes)
    else:
        trainer_gpus, engines = _split_nodes(rollout, free)
    return trainer_gpus, [(*own, *teachers.get(node, ())) for node, own in enumerate(engines)]


def _check_engine_nodes(engine_nodes: int, nodes: int) -> None:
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


def _place_teachers(config: RunConfig, free: dict[int, int]) -> dict[int, list[Role]]:
    """Give each server the last free GPUs of a node, and take them from that node's count."""
    room = _describe_gpus(free)
    placed: dict[int, list[Role]] = {}
    servers = sorted(enumerate(config.teacher_servers), key=lambda item: -item[1][1].tp)
    for index, (name, server) in servers:
        node = max((node for node, count in free.items() if count >= server.tp), default=None)
        if node is None:
            raise ValueError(
                f"teachers.{name}.serve: found {server.replicas} replica(s) with tp {server.tp}, "
                f"which do not fit on the {room} that can host engines and teachers. A server must "
                "fit on one node. Add nodes, and raise cluster.rollout_nodes if engines have their "
                "own."
            )
        free[node] -= server.tp
        gpus = tuple(range(free[node], free[node] + server.tp))
        placed.setdefault(node, []).insert(0, Role(kind="teacher", index=index, gpus=gpus))
    return placed


def _describe_gpus(free: Mapping[int, int]) -> str:
    counts = list(free.values())
    if len(set(counts)) == 1:
        return f"{len(counts)} node(s) with {counts[0]} GPUs each"
    return f"{len(counts)} nodes with {', '.join(map(str, counts))} GPUs"


def _assign_engines(rollout: RolloutConfig, free: Mapping[int, int], nodes: int) -> Engines:
    """Assign engines in contiguous blocks to the nodes in `free`, using their first GPUs."""
    room = {host: count // rollout.tp for host, count in free.items()}
    if rollout.engines > sum(room.values()):
        raise ValueError(
            f"rollout.engines: found {rollout.engines} with rollout.tp {rollout.tp}, expected at "
            f"most {sum(room.values())} on {_describe_gpus(free)}"
        )
    blocks = zip(room, _blocks(rollout.engines, len(room)), strict=True)
    counts = {host: min(len(block), room[host]) for host, block in blocks}
    while sum(counts.values()) < rollout.engines:  # Teachers have left some nodes less room.
        counts[min((h for h in room if counts[h] < room[h]), key=counts.__getitem__)] += 1
    engines: Engines = [() for _ in range(nodes)]
    first = 0
    for host, count in counts.items():
        engines[host] = _engine_roles(range(first, first + count), 0, rollout.tp)
        first += count
    return engines


def _split_nodes(
    rollout: RolloutConfig, free: Mapping[int, int]
) -> tuple[list[Sequence[int]], Engines]:
    """Give the engines the last free GPUs of the last nodes, and the trainers those before them."""
    room = sum(count // rollout.tp for count in free.values())
    most = max(0, min(room, (sum(free.values()) - 1) // rollout.tp))
    if rollout.engines > most:
        raise ValueError(
            f"rollout.engines: found {rollout.engines} with rollout.tp {rollout.tp}, expected at "
            f"most {most} on {_describe_gpus(free)}, because the trainers need a GPU too. Add "
            "nodes, or share the GPUs with rollout.placement=colocated."
        )
    trainer_gpus: list[Sequence[int]] = []
    engines: Engines = []
    end = rollout.engines
    for count in reversed(list(free.values())):
        indices = range(max(0, end - count // rollout.tp), end)
        first = count - len(indices) * rollout.tp
        trainer_gpus.insert(0, range(first))
        engines.insert(0, _engine_roles(indices, first, rollout.tp))
        end = indices.start
    return trainer_gpus, engines


def _engine_roles(indices: range, first_gpu: int, tp: int) -> tuple[Role, ...]:
    starts = range(first_gpu, first_gpu + len(indices) * tp, tp)
    return tuple(
        Role(kind="engine", index=index, gpus=tuple(range(start, start + tp)))
        for index, start in zip(indices, starts, strict=True)
    )


def _check_world(
    parallel: ParallelConfig, world: int, trainer_gpus: Sequence[Sequence[int]]
) -> None:
    model_size = parallel.tp * parallel.pp * parallel.cp
    if not trainer_gpus[0]:
        raise ValueError("cluster.nodes: the first node has no GPU left for a trainer. Add a node.")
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
    """Lay out a CPU run, with engines and teachers on the last nodes, apart from the trainers."""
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
    for index, (_, server) in enumerate(config.teacher_servers):
        node = nodes - 1 - index % (nodes - trainer_nodes or nodes)
        roles[node].append(Role(kind="teacher", index=index, threads=server.threads))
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


def check_ep(parallel: ParallelConfig, num_trainers: int) -> None:
    """Raise `ValueError` unless a pipeline stage's ranks divide into expert-parallel groups."""
    stage = num_trainers // parallel.pp
    if stage % parallel.ep:
        raise ValueError(
            f"parallel.ep: found {parallel.ep}, expected a divisor of the {stage} trainers of a "
            "pipeline stage"
        )
    smaller, larger = sorted((parallel.ep, parallel.tp * parallel.cp))
    if larger % smaller:
        raise ValueError(
            f"parallel.ep: found {parallel.ep}, expected a divisor or a multiple of tp x cp = "
            f"{parallel.tp * parallel.cp}. Otherwise, the ranks of a tensor-parallel group would "
            "get different micro-batches."
        )
