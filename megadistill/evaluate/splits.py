"""Chooses an evaluation's held-out split, so that none of its systems was trained on it."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from megadistill.config import ConfigError, EvaluateConfig, resolve_path
from megadistill.config.data import DataConfig
from megadistill.config.inference import ServedConfig
from megadistill.config.loading import read_tree
from megadistill.config.stored_split import Split, stored_split, with_split
from megadistill.migrations.settings.formats import is_config_of_run

_SPLIT_BY_ID = ("packaged", "reasoning_gym")
"""The kinds of sources whose records have the same side with either `data.split`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Training:
    """How the run that exported a system held out rows."""

    system: str
    split: Split
    heldout_fraction: float
    shared_kinds: frozenset[str]
    """The kinds of the sources that both the run and the evaluation split."""


def with_begun_split(config: EvaluateConfig) -> EvaluateConfig:
    """Take the unset `data.split` and `data.heldout_fraction` from the runs of the systems.

    Without such a run, the evaluation keeps the split that it began with. Raises `ConfigError` if
    it would still hold out rows on which a system was trained.
    """
    if (data := config.data) is None:
        return config
    runs = list(_trainings(config, data))
    related = [run for run in runs if run.shared_kinds]
    # An unrelated run may have read a copy of the rows, or rows that were derived from them.
    splits = {run.split for run in related or runs}
    begun_split = stored_split(config.root / "config.yaml")
    data = with_split(data, splits.pop() if len(splits) == 1 else begun_split)
    if "heldout_fraction" not in data.model_fields_set:
        fraction = min([data.heldout_fraction, *(run.heldout_fraction for run in related)])
        data = data.model_copy(update={"heldout_fraction": fraction})
    if problems := [problem for run in related for problem in _problems(run, data)]:
        raise ConfigError.listing(config.name, problems)
    return config.model_copy(update={"data": data})


def _problems(run: _Training, data: DataConfig) -> Iterator[str]:
    trained = f"systems.{run.system} was trained on the same data"
    if not run.heldout_fraction:
        yield f"data.pools: {trained}, with no rows held out. Evaluate it on other rows."
    elif data.heldout_fraction > run.heldout_fraction:  # A smaller fraction holds out a subset.
        yield (
            f"data.heldout_fraction: found {data.heldout_fraction}, but {trained} with "
            f"{run.heldout_fraction}, so it has seen some of these rows. Set "
            f"data.heldout_fraction={run.heldout_fraction}."
        )
    if data.split != run.split and run.shared_kinds.difference(_SPLIT_BY_ID):
        yield (
            f"data.split: found {data.split}, but {trained} with {run.split}, so it has seen most "
            f"of these rows. Set data.split={run.split}, or evaluate that system separately."
        )


def _trainings(config: EvaluateConfig, data: DataConfig) -> Iterator[_Training]:
    """Describe the run of each system that is an export inside its run's directory."""
    names = [benchmark.pool for benchmark in config.benchmarks.values()]
    names += [signal.pool for signal in config.heldout_metrics.values()]
    measured = _split_sources(data.pools[name].model_dump() for name in names if name is not None)
    for name, system in config.systems.items():
        if not measured or not isinstance(system, ServedConfig):
            continue
        # An export is RUN/export or RUN/exports/step-NUMBER.
        for run in Path(resolve_path(system.path)).resolve().parents[:2]:
            if is_config_of_run(file := run / "config.yaml") and file.exists():
                stored = read_tree(file)["data"]
                shared = measured & _split_sources(stored["pools"].values())
                yield _Training(
                    system=name,
                    split=stored_split(file),
                    heldout_fraction=stored["heldout_fraction"],
                    shared_kinds=frozenset(kind for kind, *_ in shared),
                )


def _split_sources(pools: Iterable[Mapping[str, Any]]) -> set[tuple[str, ...]]:
    """Identify the sources of the pools that are not held out as a whole."""
    split_pools = (pool for pool in pools if not pool.get("heldout"))
    return {_identity(source) for pool in split_pools for source in pool["sources"]}


def _identity(source: Mapping[str, Any]) -> tuple[str, ...]:
    """Return a source's kind, followed by what locates its rows."""
    if source["kind"] == "file":
        with suppress(ValueError):  # A run's path may use a variable that is not set here.
            return "file", str(Path(resolve_path(source["path"])).resolve())
    keys = ("kind", "path", "name", "subset", "split", "import_path", "tasks", "seed")
    return tuple(str(source.get(key)) for key in keys)
