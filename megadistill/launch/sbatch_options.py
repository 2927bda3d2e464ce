"""Translation of a site profile (the `cluster` section) into a job's options and environment.

A config value is always a single word of an option, an export or a command, in which only variables
are expanded. Only `cluster.setup` is inserted as shell code.
"""

import os
import shlex
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from megadistill.config.cluster import ClusterConfig
from megadistill.config.variables import expand_argument, split_with_home
from megadistill.launch import job_script
from megadistill.launch.container import (
    STARTED_BY_SRUN,
    apptainer_command,
    container_setup,
    pyxis_options,
    with_cache_mounts,
)
from megadistill.launch.job_exports import (
    SCRATCH,
    keep_changed_values,
    script_exports,
    task_exports,
)
from megadistill.launch.placement import SBATCH_CHOICES, placement_of
from megadistill.launch.shell_words import path_word, shell_word

# If one node process dies, Slurm must keep the others alive so that they can requeue the job.
# An --export among the sbatch options must not hide the job script's variables from the tasks.
SRUN_ARGS = ("--kill-on-bad-exit=0", "--wait=0", "--cpu-bind=none", "--export=ALL")

# Start with USR1 ignored, so that a warning that arrives during Python's startup does not kill it.
IGNORE_WARNING = 'trap "" USR1'
MAKE_TMPDIR = '[[ -z ${TMPDIR-} ]] || mkdir -p -m 700 "$TMPDIR"'

CPUS_PER_GPU = 4
"""The default on shared nodes, where Slurm would allocate one CPU for all of a job's GPUs."""

MEMORY_OPTIONS = ("--mem", "--mem-per-cpu", "--mem-per-gpu")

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
    for key, text in {**texts, "gpu_type": cluster.expanded_gpu_type}.items():
        if text is not None and not text.isprintable():
            raise ValueError(f"cluster.{key}: found {text!r}, expected one line of printable text")
    signal = "USR1" if cluster.container is None else "B:USR1"  # See `job_script.RELAY_WARNING`.
    requeue = "requeue" if cluster.requeue else "no-requeue"
    additional: dict[str, Any] = {requeue: True, "signal": f"{signal}@{cluster.warning_s}"}
    if dependency:
        additional["kill-on-invalid-dep"] = "yes"
    other_gres = []
    # sbatch reads its options before there is a node, and expands nothing in them.
    for option in map(expand_argument, placement.sbatch_options):
        if not option.isprintable():
            raise ValueError(f"cluster.sbatch_options: found {option!r}, expected one line of text")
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
        "srun_args": list(SRUN_ARGS),
    }


def gres_parameters(
    cluster: ClusterConfig, sbatch_gres: str | None, other_gres: Sequence[str]
) -> dict[str, str | int | None]:
    """Request the job's GPUs and other generic resources.

    A GPU entry in SBATCH_GRES selects the --gres form and may name the type. Its count is ignored,
    because the jobs of one command need different numbers of GPUs.
    """
    use_gres = cluster.gpu_option == "gres"
    gpu_type = cluster.expanded_gpu_type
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
    # These variables are hidden from sbatch, but jobs that this job submits must still follow them.
    choices = {name: os.environ[name] for name in SBATCH_CHOICES if name in os.environ}
    lines += [f"export {name}={shlex.quote(text)}" for name, text in choices.items()]
    lines += site_lines(cluster)
    if cluster.container is not None:
        lines.append(job_script.INTERRUPTIBLE_SRUN)
    return [*lines, *requeuing, *JOB_SETUP]


def site_lines(cluster: ClusterConfig) -> list[str]:
    """Build the shell lines for `modules`, `environment`, `scratch`, `setup` and `container`."""
    lines = []
    if cluster.modules:
        lines.append("type module >/dev/null 2>&1 || source /etc/profile")
        modules = (shell_word(split_with_home(module)) for module in cluster.modules)
        lines.append(" ".join(["module", "load", *modules]))
    lines += script_exports(cluster)
    lines += cluster.setup
    if cluster.container is not None:
        lines += container_setup(cluster)
    return lines + keep_changed_values(cluster)


def _requeue_lines(cluster: ClusterConfig) -> list[str]:
    """Build the lines with which the script requeues the job, unless its tasks can do that."""
    if not cluster.requeue:
        helpers = [job_script.FORGET_JOB, job_script.DELAY_DEPENDENTS]
        return [*helpers, job_script.SUBMIT_SUCCESSOR, job_script.REQUEUE_IF_ASKED]
    return [job_script.REQUEUE, job_script.REQUEUE_IF_ASKED] if cluster.container else []


def clear_scratch() -> None:
    """Delete this job's directory in `cluster.scratch` on this node, if it has one."""
    scratch = Path(os.environ.get("TMPDIR", ""))
    if scratch.name == f"{SCRATCH}{os.environ.get('SLURM_JOB_ID')}":
        shutil.rmtree(scratch, ignore_errors=True)


def srun_options(cluster: ClusterConfig) -> list[str]:
    """Build the options with which srun starts a Pyxis container, quoted for the job script."""
    container = with_cache_mounts(cluster)
    is_started_by_srun = container is not None and container.kind in STARTED_BY_SRUN
    return pyxis_options(container) if container and is_started_by_srun else []


def python_command(cluster: ClusterConfig, python: str | None = None) -> str:
    """Build the rest of the srun line, which starts Python on each node, in any container.

    It begins with `srun_options`, since submitit would quote the variables in its `srun_args`.
    Outside a container, the shell word `python` replaces this interpreter.
    """
    start = "; ".join([IGNORE_WARNING, *task_exports(cluster), MAKE_TMPDIR, 'exec "$@"'])
    words = [*srun_options(cluster), shlex.join(["bash", "-c", start, "node"])]
    container = with_cache_mounts(cluster)
    if container is None:
        return " ".join([*words, python or shlex.quote(sys.executable)])
    if container.kind not in STARTED_BY_SRUN:
        words += apptainer_command(container, with_gpus=cluster.gpus_per_node > 0)
    return " ".join([*words, path_word(container.python, "cluster.container.python")])
