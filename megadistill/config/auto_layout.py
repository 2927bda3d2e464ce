"""The rules of `auto_layout`, which derives a run's unset layout settings from its cluster.

The sizes are those that `tools/bench/scale/idle_search.py` simulates for an 8B student on H100s.
"""

import math
from typing import Any

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from megadistill.config.cluster import ClusterConfig
from megadistill.config.fields import PositiveInt
from megadistill.config.rollout import RolloutConfig
from megadistill.config.teachers import TeacherServerConfig

COLOCATED_TP = 8
"""A synchronous step waits for its longest response, which the largest engine decodes fastest."""
SEPARATE_TP = 4
"""The size of an engine that has its own GPUs."""
COLOCATED_FRACTION = 0.6
"""The rest of a GPU holds a trainer's weights and optimizer state while the engines sample."""
MAX_COLOCATED_FRACTION = 0.7
MIN_ROLLOUT_NODES = 2
DERIVED = {
    "rollout": ("placement", "engines", "tp", "memory_fraction", "weight_sync"),
    "parallel": ("tp", "sequence_parallel"),
    "cluster": ("rollout_nodes",),
}
"""The keys that `auto_layout` may set, by section."""

Settings = dict[str, dict[str, object]]
"""Values by section and key."""


class _View(BaseModel):
    """The part of a section that the layout depends on. `RunConfig` validates the rest."""

    model_config = ConfigDict(from_attributes=True)


class _Parallel(_View):
    tp: PositiveInt | None = None
    pp: PositiveInt = 1
    cp: PositiveInt = 1
    dp: PositiveInt | None = None
    recompute: str = "none"


class _Student(_View):
    path: str = ""


class _Teacher(_View):
    serve: TeacherServerConfig | None = None


class _Request(_View):
    auto_layout: bool | list[str] = False
    student: _Student = Field(default_factory=_Student)
    device: str = "auto"
    rollout: RolloutConfig | None = None
    cluster: ClusterConfig = Field(default_factory=ClusterConfig)
    parallel: _Parallel = Field(default_factory=_Parallel)
    teachers: dict[str, _Teacher] = Field(default_factory=dict)

    @property
    def served_gpus(self) -> int:
        servers = (teacher.serve for teacher in self.teachers.values())
        return sum(server.tp * server.replicas for server in servers if server)

    @property
    def fills_gpus(self) -> bool:
        """Whether the engines were given more memory than they can have beside such trainers."""
        rollout = self.rollout
        if rollout is None or "memory_fraction" not in rollout.model_fields_set:
            return False
        return rollout.memory_fraction > MAX_COLOCATED_FRACTION

    def trainer_tp(self, *, colocated: bool) -> int:
        """Return the trainers' tensor-parallel size. Pairs are faster, but need more memory."""
        has_room = colocated and self.parallel.recompute == "full" and not self.fills_gpus
        size = 2 if has_room else 4
        return self.parallel.tp or math.gcd(size, self.cluster.gpus_per_node)


def with_auto_layout(tree: dict[str, Any]) -> dict[str, Any]:
    """Replace `auto_layout` in a run's unvalidated settings with the values that it stands for.

    Invalid settings are returned unchanged, so that `RunConfig` reports them.
    """
    if not tree.get("auto_layout"):
        return tree
    try:
        request = _Request.model_validate({key: _given(value) for key, value in tree.items()})
    except ValidationError:
        return tree
    completed = tree | {"auto_layout": False}
    if request.auto_layout and request.device != "cpu" and request.cluster.gpus_per_node:
        for section, values in _derive(request).items():
            completed[section] = values | _given(tree.get(section, {}))
    return completed


def without_layout(tree: dict[str, Any]) -> dict[str, Any]:
    """Replace the layout in a resolved config's settings with `auto_layout`."""
    sections = {
        section: {key: value for key, value in tree[section].items() if key not in keys}
        for section, keys in DERIVED.items()
        if tree[section] is not None
    }
    return tree | sections | {"auto_layout": [tree["student"]["path"]]}


def _given(value: Any) -> Any:
    """Reduce a section that is an object to the settings that were passed to it."""
    if isinstance(value, BaseModel):
        return {key: getattr(value, key) for key in value.model_fields_set}
    return value


def _derive(request: _Request) -> Settings:
    """Choose a layout that agrees with the settings that are given."""
    rollout = request.rollout
    colocated = rollout is not None and _colocates(request, rollout)
    tp = request.trainer_tp(colocated=colocated)
    trainers: Settings = {"parallel": {"tp": tp, "sequence_parallel": tp > 1}}
    if rollout is None:
        return trainers
    if not colocated:
        return trainers | _separate_engines(request, rollout)
    engines, tp = _colocated_engines(request.cluster, rollout)
    shared = {"placement": "colocated", "memory_fraction": COLOCATED_FRACTION}
    sampling = {"engines": engines, "tp": tp, "weight_sync": "broadcast", **shared}
    return trainers | {"rollout": sampling}


def _colocates(request: _Request, rollout: RolloutConfig) -> bool:
    """Return whether all GPUs can take turns at sampling and training."""
    if "placement" in rollout.model_fields_set:
        return rollout.placement == "colocated"
    cluster = request.cluster
    parallel = request.parallel
    if rollout.max_staleness or request.served_gpus or request.fills_gpus:
        return False
    # Another student may be larger, or have a number of heads that a whole node does not divide.
    names = {request.student.path, request.student.path.partition("@")[0]}
    if isinstance(request.auto_layout, list) and names.isdisjoint(request.auto_layout):
        return False
    if cluster.rollout_nodes or cluster.rollout_gpus_per_node:
        return False
    gpus = cluster.nodes * cluster.gpus_per_node
    replicas, rest = divmod(gpus, request.trainer_tp(colocated=True) * parallel.pp * parallel.cp)
    engines, tp = _colocated_engines(cluster, rollout)
    return engines * tp == gpus and not rest and parallel.dp in (None, replicas)


def _colocated_engines(cluster: ClusterConfig, rollout: RolloutConfig) -> tuple[int, int]:
    """Return the number and size of the engines that come closest to filling all GPUs."""
    given = rollout.model_fields_set
    tp = rollout.tp if "tp" in given else math.gcd(COLOCATED_TP, cluster.gpus_per_node)
    if "engines" not in given:
        return cluster.nodes * max(1, cluster.gpus_per_node // tp), tp
    while "tp" not in given and tp > 1:
        if rollout.engines <= cluster.nodes * (cluster.gpus_per_node // tp):
            break
        tp //= 2
    return rollout.engines, tp


def _separate_engines(request: _Request, rollout: RolloutConfig) -> Settings:
    """Give the engines and served teachers two nodes or more, or half of the GPUs of a split."""
    given = rollout.model_fields_set
    cluster = request.cluster
    node_gpus = cluster.rollout_gpus_per_node or cluster.gpus_per_node
    is_split = rollout.placement == "split" or cluster.nodes == 1
    half = max(1, cluster.nodes * node_gpus // 2)
    tp = rollout.tp if "tp" in given else math.gcd(SEPARATE_TP, node_gpus, half if is_split else 0)
    if "rollout_nodes" in cluster.model_fields_set or is_split:
        nodes = cluster.rollout_nodes
    else:
        needed = rollout.engines * tp + request.served_gpus if "engines" in given else 0
        nodes = min(max(MIN_ROLLOUT_NODES, math.ceil(needed / node_gpus)), cluster.nodes - 1)
    gpus = half if is_split else nodes * (node_gpus // tp) * tp
    return {
        "rollout": {"engines": max(1, (gpus - request.served_gpus) // tp), "tp": tp},
        "cluster": {"rollout_nodes": nodes},
    }
