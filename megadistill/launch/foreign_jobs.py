"""Applies `cluster`'s site settings in jobs that megadistill has not submitted.

Every job runs the same shell code, `sbatch_options.site_lines`. The scripts in `slurm/` evaluate it
before their srun, as our own job scripts do. Any other job's tasks run it themselves.
"""

import os
import subprocess
import sys
import tempfile

from megadistill.config.cluster import ClusterConfig
from megadistill.launch.sbatch_options import MAKE_TMPDIR, python_command, site_lines

PREPARED = "MEGADISTILL_LAUNCH_PREPARED"
"""The variable with which a job script tells its tasks that it has applied the settings."""
SHELL_VARIABLES = ("_", "SHLVL", "PWD", "OLDPWD")


def script_setup(cluster: ClusterConfig) -> str:
    """Build the code for `slurm/env.sh`. Its array `task` is the rest of the srun line."""
    task = python_command(cluster, '"${interpreter[@]}"')  # MEGADISTILL_PYTHON may be a wrapper.
    lines = [*site_lines(cluster), f"task=({task})", f"export {PREPARED}=1"]
    return "\n".join([*lines, f"has_container={'yes' if cluster.container else ''}"])


def prepare_task(cluster: ClusterConfig, num_nodes: int) -> None:
    """Give this process, and so its children, the environment that `cluster` asks for.

    Raises `ValueError` for a setting that only a job script can apply.
    """
    if os.environ.pop(PREPARED, None):
        return
    in_container = "MEGADISTILL_HOSTS" in os.environ  # The job's own container replaces ours.
    unusable = {
        "container": cluster.container and not in_container,
        "modules": cluster.modules and in_container,
        "setup": cluster.setup and (in_container or num_nodes > 1),  # It runs once, on the host.
    }
    if keys := [f"cluster.{key}" for key, is_unusable in unusable.items() if is_unusable]:
        raise ValueError(
            f"{', '.join(keys)}: this job's tasks have already started, so they cannot apply this. "
            "Use `megadistill submit`, or remove it from the config and apply it in your job "
            "script, executor or slurm/site.sh."
        )
    if lines := site_lines(cluster.model_copy(update={"container": None, "nodes": 1})):
        environment = _environment_after([*lines, MAKE_TMPDIR])
        for name in os.environ.keys() - {*environment, *SHELL_VARIABLES}:
            del os.environ[name]
        os.environ |= environment
        tempfile.tempdir = None  # Python remembers the earlier TMPDIR.
        python_path = os.environ.get("PYTHONPATH", "").split(os.pathsep)
        sys.path[:0] = [entry for entry in python_path if entry and entry not in sys.path]


def _environment_after(lines: list[str]) -> dict[str, str]:
    """Run shell code and return its variables. Raises `ValueError` if it exits early."""
    # A background command of `cluster.setup` would keep a pipe open.
    with tempfile.TemporaryFile() as file:
        script = "\n".join([*lines, f"env -0 >&{file.fileno()}"]).encode()
        command = ["bash", "-c", 'eval "$(cat)"']
        subprocess.run(command, input=script, pass_fds=[file.fileno()], check=False)
        file.seek(0)
        entries = [entry.partition("=") for entry in os.fsdecode(file.read()).split("\0")[:-1]]
    if not entries:
        raise ValueError("cluster: applying setup, scratch or environment failed; see above.")
    return {name: value for name, _, value in entries if name not in SHELL_VARIABLES}
