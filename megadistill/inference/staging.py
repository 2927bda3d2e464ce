"""Shared setup of refinements and evaluations: their directory, their stages and their shards."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from megadistill.common.utils.atomic import write_atomic
from megadistill.config import KINDS, dump, kind_of
from megadistill.config.staged import StagedConfig
from megadistill.inference.backend.vllm_arguments import vllm_environment
from megadistill.launch.allowed_paths import check_root
from megadistill.launch.workflow.ownership import sole_writer
from megadistill.launch.workflow.shards import Shard, ShardArguments
from megadistill.launch.workflow.staged_work import StagedWork
from megadistill.migrations.files.staged_migration import migrate_staged
from megadistill.migrations.settings.formats import check_format

FORMAT = 2
"""The shard version, which is part of every shard key. Raise it when results change."""


def begin(config: StagedConfig, *verb: str) -> StagedWork:
    """Create the directory and store the resolved config. `verb` is the command that resumes it.

    Raises `ValueError` if the directory holds another kind of work, whose config would be
    overwritten, or if another command is working in it.
    """
    check_root("runs_dir", config.root)
    check_format(config.root)
    is_new = not config.root.exists()
    config_file = config.root / "config.yaml"
    is_other_kind = config_file.exists() and KINDS[kind_of(config_file)] is not type(config)
    if is_other_kind or (config.root / "campaign.yaml").exists():
        raise ValueError(
            f"{config.root}: holds another kind of work. Change `name` to use a new directory."
        )
    store_config = partial(write_atomic, config_file, dump(config))
    with sole_writer(config.root):
        migrate_staged(config.root)
        store_config()
    return StagedWork(
        name=config.name,
        root=config.root,
        command=(*verb, str(config_file)),
        limits=config.shards,
        cluster=config.cluster,
        is_new=is_new,
        store_config=store_config,
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardMaker:
    """Creates shards that run on GPUs or on CPUs."""

    gpu: bool
    threads: int | None = None
    """CPU threads per shard. If None, each shard chooses its own number."""

    def __call__[Arguments: ShardArguments](
        self,
        label: str,
        function: Callable[[Path, Arguments], object],
        arguments: Arguments,
        gpus: int = 0,
    ) -> Shard[Any]:
        environment = {}
        if self.threads is not None:  # torch and vLLM read these variables at import time.
            environment = vllm_environment(self.threads, gpu=self.gpu)
        return Shard(
            function=function,
            arguments=arguments,
            label=label,
            gpus=gpus if self.gpu else 0,
            environment=environment,
            version=FORMAT,
        )


def uses_gpu(config: StagedConfig) -> bool:
    """Return whether the shards run on GPUs."""
    if config.device != "auto":
        return config.device == "cuda"
    if config.cluster is not None:
        return config.cluster.gpus_per_node > 0
    import torch  # noqa: PLC0415 - slow to import

    return torch.cuda.is_available()
