"""The environment variables under which every new Python process sees emulated GPUs."""

import os
import sys
from pathlib import Path

HERE = Path(__file__).parent
PACKAGES = Path(sys.prefix) / "emulator"
"""Transformer Engine's Python package and its dependencies, from `tools/setup_env.sh --dev`."""

NUM_GPUS = "EMULATED_GPUS"
STATE = "EMULATED_GPU_STATE"
"""A directory in which the processes record how much of each GPU's memory they hold."""
PLUGINS = "EMULATED_GPU_PLUGINS"
"""Comma-separated modules that each process imports at start-up, before torch."""


def missing():
    """Return why the emulator cannot run here, or None if it can."""
    if not (PACKAGES / "transformer_engine").is_dir():
        return "Transformer Engine's Python package is missing: run tools/setup_env.sh --dev"
    return None


def emulated_environment(state, num_gpus, plugins=()):
    """Return the variables to add to a process's environment to give its node `num_gpus` GPUs."""
    Path(state).mkdir(parents=True, exist_ok=True)
    paths = [HERE / "site", HERE.parents[1], PACKAGES]
    return {
        NUM_GPUS: str(num_gpus),
        STATE: str(state),
        PLUGINS: ",".join(plugins),
        "PYTHONPATH": os.pathsep.join(str(path) for path in paths if path.is_dir()),
        "PATH": os.pathsep.join([str(HERE / "bin"), os.environ["PATH"]]),
    }
