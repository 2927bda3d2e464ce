"""Detects that a pipeline is resumed on other hardware, so that its runs get new layouts.

Finished work is kept, as are the settings that make later measurements comparable with it.

A run resumes from its checkpoint unless its device, batch size, response length or use of LoRA must
change. A new run then starts from its best step.
"""

import os
from collections.abc import Callable
from dataclasses import dataclass, field, replace

import psutil

from megadistill.config.pipelines import PipelineConfig
from megadistill.launch.node_checks import count_gpus
from megadistill.launch.runtime.processes import say
from megadistill.recipes.pipeline.hardware.machine import DetectedHardware, Machine, gpu_of
from megadistill.recipes.pipeline.workspace.directory import Workspace
from megadistill.trainer.planning.host_limit import requested_memory

SITES = "sites"
PLAN = "path"
"""The name of the stored plan."""
BEFORE_MEASURING = (PLAN, "lengths", "abilities")
"""The decisions to redo after a move between CPUs and GPUs, unless a model has been measured."""


@dataclass(frozen=True, slots=True)
class Sites:
    """The hardware that the work has run on, in order."""

    names: tuple[str, ...]
    planned: dict[str, int] = field(default_factory=dict)
    """The name of a plan or a run -> the index of the site that it is for, unless that is 0."""


def site_of(config: PipelineConfig) -> str:
    """Describe the hardware. Under Slurm, the result is the same on every node."""
    cluster = config.cluster
    if config.on_gpu:
        node = f"{cluster.gpus_per_node} x {gpu_of(config)}"
    elif config.slurm:
        node = f"{cluster.cpus_per_node or 'all'} CPU cores"
    else:
        memory_gib = psutil.virtual_memory().total / 2**30
        node = f"{len(os.sched_getaffinity(0))} CPU core(s) and {memory_gib:.0f} GiB"
    if config.slurm and (limit := requested_memory(cluster)):
        node += f" and {limit.gib:.0f} GiB"
    return node if cluster.nodes == 1 else f"{cluster.nodes} nodes with {node} each"


def current_machine(
    workspace: Workspace, model: str, detect: Callable[[], DetectedHardware]
) -> Machine:
    """Return the machine that trains `model`. Its hardware is detected again if it has changed."""
    config = workspace.config
    site = site_of(config)
    sites = workspace.decided(SITES, Sites, lambda: Sites((site,)))
    stored = workspace.decided("machine", DetectedHardware, detect)
    if sites.names[-1] != site:
        say(f"The work moves from {sites.names[-1]} to {site}.")
        measured = detect()
        is_same_device = bool(measured.hardware.cores) == bool(stored.hardware.cores)
        if is_same_device or workspace.has_output("measure"):
            measured = replace(measured, bf16=stored.bf16)
        else:
            for name in BEFORE_MEASURING:
                workspace.forget(name)
        stored = measured
        workspace.store("machine", stored)
        workspace.store(SITES, replace(sites, names=(*sites.names, site)))
    return Machine.of(config, model, stored)


def needs_plan(workspace: Workspace) -> bool:
    """Return whether the pipeline has no plan for the hardware that it now has."""
    return not workspace.has_decided(PLAN) or has_moved_since(workspace, PLAN)


def has_other_hardware(workspace: Workspace) -> bool:
    """Return whether the plan is for other hardware. Losing all GPUs does not count."""
    config = workspace.config
    sites = workspace.decision(SITES, Sites)
    stored = workspace.decision("machine", DetectedHardware)
    assert sites is not None
    assert stored is not None
    has_gpus = config.on_gpu and (config.slurm or count_gpus() > 0)
    if not (has_gpus or stored.hardware.cores):
        return False
    site = site_of(config)
    return site != sites.names[sites.planned.get(PLAN, 0)]


def has_moved_since(workspace: Workspace, name: str) -> bool:
    """Return whether the hardware has changed since `note_site` was last called with `name`."""
    sites = workspace.decision(SITES, Sites)
    return sites is not None and sites.planned.get(name, 0) < len(sites.names) - 1


def note_site(workspace: Workspace, name: str) -> None:
    """Record that a plan or a run's config is for the current hardware."""
    if has_moved_since(workspace, name) and (sites := workspace.decision(SITES, Sites)):
        workspace.store(SITES, replace(sites, planned=sites.planned | {name: len(sites.names) - 1}))


def site_caveats(workspace: Workspace) -> list[str]:
    """Return a sentence for the report if the work has run on more than one kind of hardware."""
    sites = workspace.decision(SITES, Sites)
    if sites is None or len(sites.names) == 1:
        return []
    return [
        f"The work ran on {', and then on '.join(sites.names)}. The settings that are listed may "
        "be those of the last plan. Each run's own are in its config."
    ]
