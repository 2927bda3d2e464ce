"""Container support for jobs: the runtime's arguments, cache mounts and job script lines."""

import logging
import os
import re
import shlex
from pathlib import Path

from megadistill.config.cluster import ClusterConfig, ContainerConfig
from megadistill.config.fields import cache_dir
from megadistill.config.variables import escape, expand, split_with_home
from megadistill.launch.runtime.compile_caches import NODE_CACHES
from megadistill.launch.shell_words import (
    path_word,
    shell_word,
    undefined_warnings,
    warn_of_shell_syntax,
)

log = logging.getLogger(__name__)

KEY = "cluster.container"
STARTED_BY_SRUN = ("pyxis", "edf")
CLEAN_ENVIRONMENT = re.compile(r"--(cleanenv|containall|compat)(=true)?|-[a-z]*[eC][a-z]*")
"""Matches Apptainer's options that clear the environment."""

COMPILER_CACHES = {
    "XDG_CACHE_HOME": "xdg",
    **NODE_CACHES,
    "VLLM_CONFIG_ROOT": "vllm-config",
    "FLASHINFER_WORKSPACE_BASE": "flashinfer",
    "TILELANG_CACHE_DIR": "tilelang",
    "CUDA_CACHE_PATH": "cuda",
}
"""Each variable's directory under MEGADISTILL_CACHE/container.

A job leaves `NODE_CACHES` on its nodes. slurm/env.sh has the same list of the others.
"""

# The image has no Slurm client, so the job script runs Slurm's commands outside the container.
EXPORT_HOSTS = (
    'export MEGADISTILL_HOSTS="$(scontrol show hostnames "$SLURM_JOB_NODELIST" | paste -sd,)"'
)


def container_setup(cluster: ClusterConfig) -> list[str]:
    """Build the job script's lines that give a container the job's hosts and its caches."""
    container = cluster.container
    assert container is not None
    _warn_unless_mounted(cluster, Path.cwd())
    for text in (container.image, container.python, *container.mounts, *container.options):
        warn_of_shell_syntax(text, KEY)
    lines = [EXPORT_HOSTS]
    for option in container.options:
        lines += undefined_warnings(split_with_home(option), f"{KEY}.options")
    if shared := shared_caches(cluster):
        compiled = Path(shared["MEGADISTILL_CACHE"], "container")
        # Replace these: the submitting shell's values usually point to unmounted directories.
        caches = shared | {
            name: str(compiled / directory)
            for name, directory in COMPILER_CACHES.items()
            if name not in cluster.environment and name not in NODE_CACHES
        }
        lines += [f"unset {name}" for name in NODE_CACHES if name not in cluster.environment]
        words = {name: path_word(path, f"{KEY}.share_caches") for name, path in caches.items()}
        lines += [f"export {name}={word}" for name, word in words.items()]
        lines.append(" ".join(["mkdir", "-p", *words.values()]))
    return lines


def _warn_unless_mounted(cluster: ClusterConfig, directory: Path) -> None:
    """Warn if `directory` is not mounted. It is not an error, since the site may mount it."""
    if cluster.container is None or cluster.container.kind == "edf":
        return
    environment = cluster.expected_environment()
    mounts = [expand(split_with_home(mount), environment) for mount in cluster.container.mounts]
    targets = [mount.split(":")[1] if ":" in mount else mount for mount in mounts]
    if not any(directory.is_relative_to(target) for target in targets):
        log.warning(
            "The working directory %s is not under cluster.container.mounts. Add it unless your "
            "site mounts it by default.",
            directory,
        )


def shared_caches(cluster: ClusterConfig) -> dict[str, str]:
    """Return the submitting user's cache directories to mount, by environment variable.

    They are written like settings, because `cluster.environment` may leave them to the job.
    """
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
    caches = {}
    for name, default in defaults.items():
        path = cluster.environment.get(name, escape(default))
        if name in cluster.environment and path.startswith("$"):
            caches[name] = f"${{{name}}}"  # The job script has already exported it.
        else:
            caches[name] = str(Path(escape(str(Path.cwd())), Path(path).expanduser()))
    return caches


def with_cache_mounts(cluster: ClusterConfig) -> ContainerConfig | None:
    """Return `cluster.container` with the shared caches among its mounts."""
    if cluster.container is None:
        return None
    mounts = dict.fromkeys([*cluster.container.mounts, *shared_caches(cluster).values()])
    return cluster.container.model_copy(update={"mounts": list(mounts)})


def pyxis_options(container: ContainerConfig) -> list[str]:
    """Build the options with which srun starts the container, quoted for the job script."""
    image = path_word(container.image, f"{KEY}.image")
    if container.kind == "edf":
        return [f"--environment={image}", *_options(container)]
    arguments = [f"--container-image={image}", shlex.quote(f"--container-workdir={Path.cwd()}")]
    mounts = []
    for mount in container.mounts:
        word = path_word(mount, f"{KEY}.mounts")
        has_target = any(":" in part for part in split_with_home(mount) if isinstance(part, str))
        mounts.append(word if has_target else f"{word}:{word}")
    if mounts:
        arguments.append(f"--container-mounts={','.join(mounts)}")
    return [*arguments, *_options(container)]


def apptainer_command(container: ContainerConfig, with_gpus: bool) -> list[str]:
    """Build `apptainer exec` or `singularity exec`, up to the image, quoted for the job script."""
    if option := next(filter(CLEAN_ENVIRONMENT.fullmatch, container.options), None):
        raise ValueError(
            f"cluster.container.options: found {option}, which hides Slurm's variables from the "
            "job. Remove it; --contain and --no-home isolate only the files."
        )
    arguments = [container.kind, "exec", *(["--nv"] if with_gpus else [])]
    arguments.append(shlex.quote(f"--pwd={Path.cwd()}"))
    arguments += [f"--bind={path_word(mount, f'{KEY}.mounts')}" for mount in container.mounts]
    return [*arguments, *_options(container), path_word(container.image, f"{KEY}.image")]


def _options(container: ContainerConfig) -> list[str]:
    return [shell_word(split_with_home(option)) for option in container.options]
