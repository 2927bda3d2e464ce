"""Chooses an evaluation's held-out split, so that none of its systems was trained on it."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import chdir, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from megadistill.config import ConfigError, EvaluateConfig, resolve_path
from megadistill.config.data import CustomSource, DataConfig
from megadistill.config.inference import ServedConfig
from megadistill.config.loading import read_tree
from megadistill.config.notices import warn_once
from megadistill.config.stored_split import Split, stored_split, with_split
from megadistill.data.overlap import RowIndex, run_overlap, run_records, task_of
from megadistill.data.records import Record
from megadistill.data.rows import unused
from megadistill.data.split import Splitter, has_own_key
from megadistill.launch.rundir import RunDir
from megadistill.migrations.files.stored_reading import data_as_begun
from megadistill.migrations.settings.formats import is_config_of_run
from megadistill.migrations.settings.kept_defaults import kept_defaults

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


def trained_ids(
    config: EvaluateConfig, pool: str, records: Sequence[Record], *, by_columns: bool = False
) -> set[str]:
    """Find the held-out records of a pool whose prompt or image a system's run trained on.

    They must not be scored, which a warning says. Raises `ConfigError` if that leaves none.
    """
    assert config.data is not None
    data = data_as_begun(config.data, config.root)
    if data.is_lenient or not records:
        return set()
    # The runs of a study usually share their rows, which are then read once.
    runs = {_training_key(run): (system, run) for system, run in system_runs(config)}
    seen: dict[str, str] = {}
    for system, run in runs.values():
        index = RowIndex()
        for record in records:
            is_keyed = not data.pools[pool].heldout and (data.split == "id" or has_own_key(record))
            index.add(record.conversation, task_of(record) if by_columns else "", is_keyed=is_keyed)
        try:
            _add_trained(index, run, by_columns=by_columns)
        except (ValueError, OSError) as error:
            warn_once(
                f"systems.{system}: its training rows cannot be read, so pool {pool} may hold "
                f"some of them: {error}"
            )
        for group in (group for group in index.groups() if max(group) >= len(records)):
            seen |= {records[row].id: system for row in group if row < len(records)}
    if not seen:
        return set()
    record_id, system = min(seen.items())
    problem = (
        f"data.pools.{pool}: {len(seen):,} of the {len(records):,} held-out rows share a prompt or "
        f"an image with a trained row, such as record {record_id!r} with one of systems.{system}."
    )
    if len(seen) == len(records):
        raise ConfigError(f"{problem} Evaluate on other rows, or make them a benchmark's `source`.")
    warn_once(f"{problem} They are not scored.")
    return set(seen)


def _training_key(run: RunDir) -> str:
    """Describe the settings that decide on which rows a run trains."""
    config = run.look_at_config()
    data = config.data.model_dump_json(exclude={"date"})
    trained = sorted(set(config.algorithm.pools.values()))
    rules = kept_defaults(run.path)
    return f"{data} {rules} {trained} {config.used_pools} {run.working_directory(config)}"


def _add_trained(index: RowIndex, run: RunDir, *, by_columns: bool) -> None:
    config = run.look_at_config()
    sources = (one for name in config.used_pools for one in config.data.pools[name].sources)
    if any(isinstance(source, CustomSource) for source in sources):
        raise ValueError(
            "they come from a custom source, and evaluating a model never runs its code"
        )
    data = data_as_begun(with_split(config.data, stored_split(run.config_file)), run.path)
    config = config.model_copy(update={"data": data})
    with chdir(run.working_directory(config)), unused.silenced():
        overlap = run_overlap(config)
        for name in sorted(set(config.algorithm.pools.values())):
            has_tasks = name in config.algorithm.reset_pools
            splitter = Splitter(data, overlap.sides.get(name), by_columns=has_tasks, pool=name)
            for record in run_records(config, name):
                is_validated = record.id in overlap.validated.get(name, ())
                if not (splitter.holds_out(record, record.messages) or is_validated):
                    is_keyed = data.split == "id" or has_own_key(record)
                    task = task_of(record) if by_columns else ""
                    index.add(record.conversation, task, is_keyed=is_keyed)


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
    """Describe how the systems' runs split the sources that the evaluation splits."""
    names = [benchmark.pool for benchmark in config.benchmarks.values()]
    names += [signal.pool for signal in config.heldout_metrics.values()]
    measured = _split_sources(data.pools[name].model_dump() for name in names if name is not None)
    for name, run in system_runs(config) if measured else ():
        stored = read_tree(run.config_file)["data"]
        shared = measured & _split_sources(stored["pools"].values())
        yield _Training(
            system=name,
            split=stored_split(run.config_file),
            heldout_fraction=stored["heldout_fraction"],
            shared_kinds=frozenset(kind for kind, *_ in shared),
        )


def system_runs(config: EvaluateConfig) -> Iterator[tuple[str, RunDir]]:
    """Yield each system that is an export inside its run's directory, with that run."""
    for name, system in config.systems.items():
        if isinstance(system, ServedConfig):
            # An export is RUN/export or RUN/exports/step-NUMBER.
            for folder in Path(resolve_path(system.path)).resolve().parents[:2]:
                if is_config_of_run(file := folder / "config.yaml") and file.exists():
                    yield name, RunDir(folder)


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
