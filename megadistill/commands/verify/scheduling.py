"""Runs stages side by side, as far as the machine's cores and memory allow."""

import os
import re
from collections.abc import Generator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, replace

import psutil

from megadistill.commands.verify.findings import Device
from megadistill.commands.verify.stages import Runner, Stage, StageResult
from megadistill.launch.node_checks import gpu_lines
from megadistill.launch.runtime.roles import threads_per_process

RISKIEST = ("loop", "engines", "layers", "fp8", "head")
"""The stages that start first on a GPU. They use the most GPU code, and take the longest."""
HOST_GIB_PER_CORE = 6
"""An upper bound of the host memory that a stage needs for each of its cores."""
ENGINE_RESERVE = 0.1
"""The fraction of a GPU that no stage is promised."""
QUICK_GPU_GIB = 8.0
"""The most GPU memory that a stage needs with the small models of `--quick`."""
REPORT_S = 5.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Capacity:
    """The resources that running stages share. With none, they run one at a time."""

    cores: float = 0.0
    gpu_gib: float = 0.0

    def admits(self, stage: Stage, running: Sequence[Stage]) -> bool:
        """Return whether a stage can start beside the running ones."""
        together = [*running, stage]
        return not running or (
            not any(one.is_alone for one in together)
            and sum(one.cores for one in together) <= self.cores
            and sum(one.gpu_gib for one in together) <= self.gpu_gib
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Progress:
    """The stages that are running, and the results of those that have finished, by name."""

    running: tuple[str, ...]
    finished: dict[str, StageResult]


def machine_capacity(device: Device) -> Capacity:
    """Measure this machine. On a CPU, or with GPUs of unknown size, stages take turns."""
    if device == "cpu":
        return Capacity()
    sizes_mib = [int(size) for size in re.findall(r"(\d+) MiB", " ".join(gpu_lines() or []))]
    host_gib = psutil.virtual_memory().available / 2**30
    # A stage starts processes for each GPU.
    cores = min(threads_per_process(1), host_gib / HOST_GIB_PER_CORE) / max(len(sizes_mib), 1)
    # vLLM does not start unless its whole fraction is free.
    gpu_gib = (1 - ENGINE_RESERVE) * min(sizes_mib, default=0) / 1024
    return Capacity(cores=cores, gpu_gib=gpu_gib)


def start_order(stages: Sequence[Stage], device: Device) -> list[Stage]:
    """Put the riskiest stages first on a GPU."""
    if device == "cpu":
        return list(stages)
    if int(os.environ.get("SLURM_JOB_NUM_NODES", "1")) > 1:
        # It then times the network and signals the whole job.
        stages = [replace(s, is_alone=True) if s.name == "environment" else s for s in stages]
    ranks = {name: rank for rank, name in enumerate(RISKIEST)}
    return sorted(stages, key=lambda stage: ranks.get(stage.name, len(ranks)))


def run_stages(stages: Sequence[Stage], runner: Runner, capacity: Capacity) -> Generator[Progress]:
    """Start each stage as soon as it fits, in order, but those that must be alone last.

    This yields whenever a stage finishes, and at least every `REPORT_S`. Closing it, or setting
    `runner.stop`, ends the running stages and starts no more.
    """
    if runner.quick:
        stages = [replace(one, gpu_gib=min(one.gpu_gib, QUICK_GPU_GIB)) for one in stages]
    waiting = sorted(stages, key=lambda stage: stage.is_alone)
    running: dict[Future[StageResult], Stage] = {}
    finished: dict[str, StageResult] = {}
    with ThreadPoolExecutor(max(len(stages), 1)) as threads:
        try:
            while True:
                for stage in [] if runner.stop.is_set() else list(waiting):
                    if capacity.admits(stage, list(running.values())):
                        waiting.remove(stage)
                        running[threads.submit(runner.run, stage)] = stage
                names = tuple(stage.name for stage in running.values())
                yield Progress(running=names, finished=dict(finished))
                if not running:
                    return
                for future in wait(running, REPORT_S, FIRST_COMPLETED).done:
                    finished[running.pop(future).name] = future.result()
        finally:
            runner.stop.set()
