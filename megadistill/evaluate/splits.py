"""Chooses an evaluation's held-out split, and compares it with those of its systems' runs."""

import logging
from pathlib import Path

from megadistill.compat.formats import is_config_of_run
from megadistill.config import EvaluateConfig, resolve_path
from megadistill.config.data import RowsSource
from megadistill.config.inference import ServedConfig
from megadistill.config.stored_split import stored_split, with_split

log = logging.getLogger(__name__)


def with_begun_split(config: EvaluateConfig) -> EvaluateConfig:
    """Set `data.split` to the one that the evaluation began with, unless the config sets it."""
    if config.data is None:
        return config
    data = with_split(config.data, stored_split(config.root / "config.yaml"))
    config = config.model_copy(update={"data": data})
    _warn_of_other_splits(config)
    return config


def _warn_of_other_splits(config: EvaluateConfig) -> None:
    """Warn of each system that is an export inside a run with another `data.split`."""
    assert config.data is not None
    names = [benchmark.pool for benchmark in config.benchmarks.values()]
    names += [signal.pool for signal in config.signals.values()]
    pools = [config.data.pools[name] for name in names if name is not None]
    if not any(isinstance(source, RowsSource) for pool in pools for source in pool.sources):
        return  # Packaged and generated records have the same split either way.
    for name, system in config.systems.items():
        if not isinstance(system, ServedConfig):
            continue
        # An export is RUN/export or RUN/exports/step-NUMBER.
        for run in Path(resolve_path(system.path)).resolve().parents[:2]:
            file = run / "config.yaml"
            is_run = is_config_of_run(file) and file.exists()
            if is_run and (split := stored_split(file)) != config.data.split:
                log.warning(
                    "systems.%s: %s was trained with `data.split: %s`, but this evaluation uses "
                    "`%s`, so its held-out metrics include trained records. Set data.split=%s.",
                    name,
                    run,
                    split,
                    config.data.split,
                    split,
                )
