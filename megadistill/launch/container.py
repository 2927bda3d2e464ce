"""Container support for jobs: the runtime's arguments, cache mounts and job script lines."""

import logging
import os
import re
import shlex
from pathlib import Path

from megadistill.config.cluster import ClusterConfig, ContainerConfig
from megadistill.config.fields import cache_dir

log = logging.getLogger(__name__)

STARTED_BY_SRUN = ("pyxis", "edf")
CLEAN_ENVIRONMENT = re.compile(r"--(cleanenv|containall|compat)(=true)?|-[a-z]*[eC][a-z]*")
"""Matches Apptainer's options that clear the environment."""

COMPILER_CACHES = {
    "XDG_CACHE_HOME": "xdg",
    "TRITON_CACHE_DIR": "triton",
    "TORCHINDUCTOR_CACHE_DIR": "inductor",
    "VLLM_CACHE_ROOT": "vllm",
    "VLLM_CONFIG_ROOT": "vllm-config",
    "FLASHINFER_WORKSPACE_BASE": "flashinfer",
    "TILELANG_CACHE_DIR": "tilelang",
    "CUDA_CACHE_PATH": "cuda",
}
"""Each variable's directory under MEGADISTILL_CACHE/container. slurm/env.sh has the same list."""

# The image has no Slurm client, so the job script runs Slurm's commands outside the container.
EXPORT_HOSTS = (
    'export MEGADISTILL_HOSTS="$(scontrol show hostnames "$SLURM_JOB_NODELIST" | paste -sd,)"'
)


def container_setup(cluster: ClusterConfig) -> list[str]:
    """Build the job script's lines that give a container the job's hosts and its caches."""
    _warn_unless_mounted(cluster, Path.cwd())
    lines = [EXPORT_HOSTS]
    if shared := shared_caches(cluster):
        compiled = Path(shared["MEGADISTILL_CACHE"], "container")
        # Always set these: the submitting shell's values usually point to unmounted directories.
        caches = shared | {
            name: str(compiled / directory)
            for name, directory in COMPILER_CACHES.items()
            if name not in cluster.environment
        }
        lines += [f"export {name}={shlex.quote(path)}" for name, path in caches.items()]
        lines.append(shlex.join(["mkdir", "-p", *caches.values()]))
    return lines


def _warn_unless_mounted(cluster: ClusterConfig, directory: Path) -> None:
    """Warn if `directory` is not mounted. It is not an error, since the site may mount it."""
    if cluster.container is None or cluster.container.kind == "edf":
        return
    mounts = cluster.container.mounts
    targets = [mount.split(":")[1] if ":" in mount else mount for mount in mounts]
    if not any(directory.is_relative_to(target) for target in targets):
        log.warning(
            "The working directory %s is not under cluster.container.mounts. Add it unless your "
            "site mounts it by default.",
            directory,
        )


def shared_caches(cluster: ClusterConfig) -> dict[str, str]:
    """Return the submitting user's cache directories to mount, by environment variable."""
    if cluster.container is None or not cluster.container.share_caches:
        return {}
    home_cache = os.environ.get("XDG_CACHE_HOME") or "~/.cache"
    defaults = {
        "HF_HOME": os.environ.get("HF_HOME") or f"{home_cache}/huggingface",
        "MEGADISTILL_CACHE": str(cache_dir()),
    }
    for name in ("HF_HUB_CACHE", "HF_DATASETS_CACHE"):  # These relocate parts of HF_HOME.
        if path := cluster.environment.get(name) or os.environ.get(name):
            defaults[name] = path
    return {
        name: str(Path(cluster.environment.get(name, path)).expanduser().absolute())
        for name, path in defaults.items()
    }


def with_cache_mounts(cluster: ClusterConfig) -> ContainerConfig | None:
    """Return `cluster.container` with the shared caches among its mounts."""
    if cluster.container is None:
        return None
    mounts = dict.fromkeys([*cluster.container.mounts, *shared_caches(cluster).values()])
    return cluster.container.model_copy(update={"mounts": list(mounts)})


def pyxis_options(container: ContainerConfig) -> list[str]:
    """Build the options with which srun starts the container."""
    if container.kind == "edf":
        return [f"--environment={container.image}", *container.options]
    arguments = [f"--container-image={container.image}", f"--container-workdir={Path.cwd()}"]
    if container.mounts:
        mounts = [mount if ":" in mount else f"{mount}:{mount}" for mount in container.mounts]
        arguments.append(f"--container-mounts={','.join(mounts)}")
    return [*arguments, *container.options]


def apptainer_command(container: ContainerConfig, with_gpus: bool) -> list[str]:
    """Build `apptainer exec` or `singularity exec`, up to and including Python."""
    if option := next(filter(CLEAN_ENVIRONMENT.fullmatch, container.options), None):
        raise ValueError(
            f"cluster.container.options: found {option}, which hides Slurm's variables from the "
            "job. Remove it; --contain and --no-home isolate only the files."
        )
    arguments = [container.kind, "exec", *(["--nv"] if with_gpus else []), f"--pwd={Path.cwd()}"]
    arguments += [f"--bind={mount}" for mount in container.mounts]
    return [*arguments, *container.options, container.image, container.python]
