"""Translation of a site profile (the `cluster` section) into a job's options and environment.

Config values are always quoted as a single word of an option, an export or a command. Only
`cluster.setup` is inserted as shell code, and only `cluster.scratch` may name variables.
"""

import os
import re
import shlex
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from megadistill.config.cluster import ClusterConfig
from megadistill.launch import job_script
from megadistill.launch.container import (
    STARTED_BY_SRUN,
    apptainer_command,
    container_setup,
    pyxis_options,
    with_cache_mounts,
)
from megadistill.launch.placement import SBATCH_CHOICES, placement_of

# If one node process dies, Slurm must keep the others alive so that they can requeue the job.
# An --export among the sbatch options must not hide the job script's variables from the tasks.
SRUN_ARGS = ("--kill-on-bad-exit=0", "--wait=0", "--cpu-bind=none", "--export=ALL")

# Start with USR1 ignored, so that a warning that arrives during Python's startup does not kill it.
START = (
    "bash",
    "-c",
    'trap "" USR1; [[ -z ${TMPDIR-} ]] || mkdir -p -m 700 "$TMPDIR"; exec "$@"',
    "node",
)

CPUS_PER_GPU = 4
"""The default on shared nodes, where Slurm would allocate one CPU for all of a job's GPUs."""

MEMORY_OPTIONS = ("--mem", "--mem-per-cpu", "--mem-per-gpu")

VARIABLE = re.compile(r"\$([A-Za-z_]\w*|\{[A-Za-z_]\w*\})", re.ASCII)

SCRATCH = "megadistill-"
"""Prefix of a job's directory in `cluster.scratch`; the job ID follows it."""

JOB_SETUP = (
    'export MEGADISTILL_LAUNCH="$(date +%s%N)"',  # Unique for each start of the job.
    "export SUBMITIT_PREEMPT_SIGNAL=USR1",  # Applies until the node process installs its handlers.
    # One shard's OOM must not kill every node's task. Before 24.11, srun would reject the option.
    "export SLURM_OOM_KILL_STEP=0",
)


def sbatch_parameters(
    name: str, cluster: ClusterConfig, folder: Path, dependency: str = ""
) -> dict[str, Any]:
    """Build submitit's keyword arguments for a job with one task per node.

    `folder` holds the job's files, and `dependency` is the value of sbatch's --dependency.
    """
    placement = placement_of(cluster)
    texts = {
        "job_name": name,
        "partition": placement.partition,
        "account": placement.account,
        "qos": placement.qos,
        "constraint": placement.constraint,
    }
    for key, text in {**texts, "gpu_type": cluster.gpu_type}.items():
        if text is not None and not text.isprintable():
            raise ValueError(f"cluster.{key}: found {text!r}, expected one line of printable text")
    signal = "USR1" if cluster.container is None else "B:USR1"  # See `job_script.RELAY_WARNING`.
    requeue = "requeue" if cluster.requeue else "no-requeue"
    additional: dict[str, Any] = {requeue: True, "signal": f"{signal}@{cluster.warning_s}"}
    if dependency:
        additional["kill-on-invalid-dep"] = "yes"
    other_gres = []
    for option in placement.sbatch_options:
        key, _, value = option.removeprefix("--").partition("=")
        if key == "gres":
            other_gres += value.split(",")
        else:  # Use submitit's spelling, so that the option overrides ours of the same name.
            additional[key.replace("-", "_")] = value or True
    if placement.reservation:
        additional["reservation"] = placement.reservation
    return {
        **texts,
        **gres_parameters(cluster, placement.gres, other_gres),
        **({} if has_memory_option(cluster) else memory_parameters(cluster)),
        "nodes": cluster.nodes,
        "ntasks_per_node": 1,
        "cpus_per_task": requested_cpus(cluster),
        "exclusive": cluster.exclusive or None,
        "time": cluster.time_minutes,
        "dependency": dependency or None,
        "wckey": None,
        "stderr_to_stdout": True,
        "additional_parameters": additional,
        "setup": setup_lines(cluster, folder),
        "srun_args": srun_options(cluster),
    }


def gres_parameters(
    cluster: ClusterConfig, sbatch_gres: str | None, other_gres: Sequence[str]
) -> dict[str, str | int | None]:
    """Request the job's GPUs and other generic resources.

    A GPU entry in SBATCH_GRES selects the --gres form and may name the type. Its count is ignored,
    because the jobs of one command need different numbers of GPUs.
    """
    use_gres = cluster.gpu_option == "gres"
    gpu_type = cluster.gpu_type
    entries = list(other_gres)
    for entry in (sbatch_gres or "").split(","):
        name, *details = entry.split(":")
        if name == "gpu":
            use_gres = True
            gpu_type = next((word for word in details if not word.isdigit()), gpu_type)
        elif name and name.lower() != "none":
            entries.append(entry)
    gpus: str | int | None = cluster.gpus_per_node or None
    if gpus and gpu_type is not None:
        gpus = f"{gpu_type}:{gpus}"
    if gpus and use_gres:
        entries.insert(0, f"gpu:{gpus}")
    return {"gpus_per_node": None if use_gres else gpus, "gres": ",".join(entries) or None}


def requested_cpus(cluster: ClusterConfig) -> int | None:
    """Return the CPUs to request on each node; None leaves them to Slurm or an sbatch option."""
    has_option = any(
        option == "--exclusive" or option.startswith(("--cpus-per-gpu=", "--mincpus="))
        for option in placement_of(cluster).sbatch_options
    )
    if cluster.cpus_per_node or cluster.exclusive or has_option:
        return cluster.cpus_per_node
    return CPUS_PER_GPU * cluster.gpus_per_node or None


def has_memory_option(cluster: ClusterConfig) -> bool:
    """Return whether one of the job's sbatch options replaces `memory_parameters`."""
    names = (option.partition("=")[0] for option in placement_of(cluster).sbatch_options)
    return any(name.replace("_", "-") in MEMORY_OPTIONS for name in names)


def memory_parameters(cluster: ClusterConfig) -> dict[str, str | None]:
    """Request the job's memory; None leaves it to the site's default."""
    if not cluster.request_memory:
        return {"mem": None}
    if cluster.memory_gib is not None:
        return {"mem": f"{cluster.memory_gib}G"}
    if cluster.exclusive:
        return {"mem": "0"}  # All of the node's memory.
    if cluster.gpus_per_node and cluster.memory_per_gpu_gib:
        # Not --mem-per-gpu, which Slurm accepts only with select/cons_tres.
        return {"mem": f"{cluster.gpus_per_node * cluster.memory_per_gpu_gib}G"}
    if cluster.memory_per_cpu_gib:
        return {"mem": None, "mem_per_cpu": f"{cluster.memory_per_cpu_gib}G"}
    return {"mem": None}


def setup_lines(cluster: ClusterConfig, folder: Path) -> list[str]:
    """Build the job script's shell lines before its srun; `folder` holds the job's files."""
    lines = []
    if requeuing := _requeue_lines(cluster):
        lines.append(f"job_folder={shlex.quote(str(folder.absolute()))}")
    if cluster.container is not None:
        lines.append(job_script.RELAY_WARNING)  # Until then, the signal would kill the script.
    if cluster.modules:
        lines.append("type module >/dev/null 2>&1 || source /etc/profile")
        lines.append(shlex.join(["module", "load", *cluster.modules]))
    # These variables are hidden from sbatch, but jobs that this job submits must still follow them.
    choices = {name: os.environ[name] for name in SBATCH_CHOICES if name in os.environ}
    variables = choices | cluster.environment
    lines += [f"export {name}={shlex.quote(text)}" for name, text in variables.items()]
    if cluster.scratch is not None:
        lines.append(
            f"export TMPDIR={_quote_with_variables(cluster.scratch)}/{SCRATCH}$SLURM_JOB_ID"
        )
    lines += cluster.setup
    if cluster.container is not None:
        lines += container_setup(cluster)
        lines.append(job_script.INTERRUPTIBLE_SRUN)
    return [*lines, *requeuing, *JOB_SETUP]


def _requeue_lines(cluster: ClusterConfig) -> list[str]:
    """Build the lines with which the script requeues the job, unless its tasks can do that."""
    if not cluster.requeue:
        helpers = [job_script.FORGET_JOB, job_script.DELAY_DEPENDENTS]
        return [*helpers, job_script.SUBMIT_SUCCESSOR, job_script.REQUEUE_IF_ASKED]
    return [job_script.REQUEUE, job_script.REQUEUE_IF_ASKED] if cluster.container else []


def _quote_with_variables(text: str) -> str:
    """Quote all of `text` but `$NAME` and `${NAME}`. An unset variable then fails the job."""
    parts = VARIABLE.split(text)
    return "".join(
        f'"${{{part.strip("{}")}:?}}"' if index % 2 else shlex.quote(part)
        for index, part in enumerate(parts)
        if part
    )


def clear_scratch() -> None:
    """Delete this job's directory in `cluster.scratch` on this node, if it has one."""
    scratch = Path(os.environ.get("TMPDIR", ""))
    if scratch.name == f"{SCRATCH}{os.environ.get('SLURM_JOB_ID')}":
        shutil.rmtree(scratch, ignore_errors=True)


def srun_options(cluster: ClusterConfig) -> list[str]:
    """Build srun's options; with Pyxis, it is srun that starts the container."""
    container = with_cache_mounts(cluster)
    if container is None or container.kind not in STARTED_BY_SRUN:
        return list(SRUN_ARGS)
    return [*SRUN_ARGS, *pyxis_options(container)]


def python_words(cluster: ClusterConfig) -> list[str]:
    """Build the command that starts Python on a node, inside the container if there is one."""
    container = with_cache_mounts(cluster)
    if container is None:
        return [*START, sys.executable]
    if container.kind in STARTED_BY_SRUN:
        return [*START, container.python]
    return [*START, *apptainer_command(container, with_gpus=cluster.gpus_per_node > 0)]
