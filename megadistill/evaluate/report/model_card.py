"""Collects a run's method, data and results for the model card of its export."""

from collections.abc import Container, Mapping
from contextlib import suppress
from pathlib import Path

from megadistill.common.metrics import recent_metrics
from megadistill.config import RunConfig
from megadistill.config.data import DatasetSource, FileSource
from megadistill.data.manifest import FILE
from megadistill.data.readers.paths import split_files
from megadistill.data.sources import pool_sources, source_files
from megadistill.launch.rundir import RunDir, leaves
from megadistill.migrations.files.stored_manifest import read_manifest
from megadistill.migrations.files.stored_reading import data_as_begun
from megadistill.models.convert.model_card import Origin, public_settings, shown

SETTINGS = {"seed", "precision", "algorithm", "batch", "optimizer"}
"""The settings that affect what is learned."""


def origin_of(run: RunDir, config: RunConfig) -> Origin:
    """Describe the student as of the last step in the run's metrics."""
    # Imported here because it loads pandas and matplotlib.
    from megadistill.evaluate.report.effect import effect_table, effects  # noqa: PLC0415

    steps = max((row["step"] for row in recent_metrics(run.metrics_file, 1)), default=0)
    method = (type(config.algorithm).__doc__ or "").partition("\n")[0]
    branches = config.algorithm.all_branches().values()
    if not any(branch.samples for branch in branches):
        method = method.replace("on-policy distillation", "distillation on fixed answers")
    settings = leaves(public_settings(config.model_dump(mode="json", include=SETTINGS)))
    settings |= {
        f"data.{k}": v for k, v in config.data.model_dump(include={"max_image_tokens"}).items()
    }
    sources = [source for pool in config.data.pools.values() for source in pool.sources]
    held_out = effect_table(effects(run))
    lora = config.student.lora
    return Origin(
        name=config.name,
        method=f"{method} {steps} steps on {config.batch.size} prompts each.",
        bases={"start": config.student.path},
        teachers={f"teacher {name}": model.path for name, model in config.teachers.items()},
        relation="adapter" if lora is not None and lora.export == "adapter" else "finetune",
        datasets=[source.path for source in sources if isinstance(source, DatasetSource)],
        has_images=config.data.max_image_tokens is not None,
        tables={
            "Held out": [tuple(held_out), *held_out.itertuples(index=False)],
            "Data": data_table(read_manifest(run.path), _unread_files(run, config)),
            "Settings": [("key", "value"), *settings.items()],
        },
    )


def _unread_files(run: RunDir, config: RunConfig) -> set[str]:
    """List the files of other splits, which a manifest has although the run has not read them."""
    unread: set[Path] = set()
    for pool in data_as_begun(config.data, run.path).pools.values():
        for source in pool_sources(pool):
            if isinstance(source, FileSource) and not source.all_splits:
                with suppress(ValueError):  # The data may be gone by the time of a conversion.
                    read = split_files(source.path, source.split or "train")
                    unread |= set(source_files(source)) - set(read)
    return set(map(str, unread))


def data_table(manifest: Mapping[str, str], unread: Container[str] = ()) -> list[tuple[str, str]]:
    """List the hashes in a data manifest, without those of the `unread` files."""
    entries = (
        (key, value) for key, value in manifest.items() if key.partition(FILE)[2] not in unread
    )
    return [("input", "hash"), *map(_format_entry, entries)]


def _format_entry(entry: tuple[str, str]) -> tuple[str, str]:
    """Format an entry of the data manifest without revealing a file's full path."""
    key, separator, path = entry[0].partition(FILE)
    return f"{key}{separator}{shown(path)}" if separator else key, entry[1]
