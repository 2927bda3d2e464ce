"""On-policy distillation for Slurm: CaMOPD and RAFT on Megatron-Core and vLLM, without Ray.

    import megadistill

    run = megadistill.submit("configs/camopd/medical.yaml", {"steps": 40}).run
    run.wait()
    print(run.metrics(), run.export_dir)

The names in `__all__` are the Python API. Each is imported on first use, and without torch.
"""

import os
from importlib import import_module
from typing import TYPE_CHECKING

from megadistill.common.utils.media_packages import guard_against_broken_packages
from megadistill.common.utils.openmp import limit_spinning
from megadistill.common.version import __version__ as __version__

__all__ = [
    "Cancelled",
    "ConfigError",
    "Diagnosis",
    "FitSummary",
    "Outcome",
    "Run",
    "RunConfig",
    "RunStatus",
    "Submitted",
    "check_run",
    "diagnose",
    "fit",
    "hf_to_megatron",
    "load",
    "megatron_to_hf",
    "recover",
    "run_here",
    "run_task",
    "specialize",
    "submit",
]

if TYPE_CHECKING:
    from megadistill.commands.api.checks import check_run
    from megadistill.commands.api.conversion import hf_to_megatron, megatron_to_hf
    from megadistill.commands.api.diagnosis import Diagnosis, diagnose
    from megadistill.commands.api.fitting import FitSummary, fit
    from megadistill.commands.api.launching import Submitted, run_here, run_task, submit
    from megadistill.commands.api.pipelines import Outcome, recover, specialize
    from megadistill.commands.api.run import Cancelled, Run, RunStatus
    from megadistill.config import ConfigError, RunConfig, load
else:  # hidden from type checkers, which would otherwise accept any misspelled name
    _MODULES = {
        "Cancelled": "commands.api.run",
        "ConfigError": "config",
        "Diagnosis": "commands.api.diagnosis",
        "FitSummary": "commands.api.fitting",
        "Outcome": "commands.api.pipelines",
        "Run": "commands.api.run",
        "RunConfig": "config",
        "RunStatus": "commands.api.run",
        "Submitted": "commands.api.launching",
        "check_run": "commands.api.checks",
        "diagnose": "commands.api.diagnosis",
        "fit": "commands.api.fitting",
        "hf_to_megatron": "commands.api.conversion",
        "load": "config",
        "megatron_to_hf": "commands.api.conversion",
        "recover": "commands.api.pipelines",
        "run_here": "commands.api.launching",
        "run_task": "commands.api.launching",
        "specialize": "commands.api.pipelines",
        "submit": "commands.api.launching",
    }

    def __getattr__(name: str) -> object:
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})


# On a GPU, transformers 5.27 would download kernels and run them, which fails on an offline node.
os.environ.setdefault("USE_HUB_KERNELS", "0")
limit_spinning()
guard_against_broken_packages()
