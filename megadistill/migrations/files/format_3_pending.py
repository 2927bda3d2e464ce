"""Converts the pending rollouts in the checkpoints of formats 1 to 3.

Formats 1 and 2 saved them in one file, without their steps. None stored their branches.
"""

import json
import zlib
from collections.abc import Collection
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from megadistill.common.utils.atomic import atomic_file, write_atomic
from megadistill.config import RunConfig, first_day, load
from megadistill.config.algorithm import CamopdConfig, MopdConfig
from megadistill.config.distillation import CycleSchedule
from megadistill.migrations.files.file_times import keeping_times
from megadistill.migrations.settings.formats import CURRENT_FORMAT
from megadistill.migrations.settings.stored_records import plain_chat

WHOLE = "WHOLE"
"""The list of a complete checkpoint's files, with their sizes and checksums."""
SINGLE_FILE = "ahead.parquet"

Place = dict[str, Any]
"""A rollout's `step`, its `index` in that step, and its number of `carries`."""


def convert_checkpoints(run: Path) -> None:
    """Convert each complete checkpoint that has such rollouts, unless they are damaged.

    The new files have new names, and take effect together when the checkpoint's list is replaced.
    """
    for directory in run.glob("checkpoints/step-*"):
        try:
            step = int(directory.name.removeprefix("step-"))
            listing = json.loads((directory / WHOLE).read_text())
            old = _old_files(directory, listing)
        except FileNotFoundError, NotADirectoryError, ValueError, KeyError:
            continue  # No run resumes from this checkpoint.
        if old:
            config = _begun_config(run / "config.yaml")
            files = [directory / name for name in old if name.endswith(".parquet")]
            new = [name for file in files for name in _convert(file, step, config)]
            listing = _with_files(listing, directory, old, new)
            with keeping_times(directory / WHOLE):  # The report reads it as the end of the save.
                write_atomic(directory / WHOLE, json.dumps(listing))
        for name in listing.get("replaced", ()):
            (directory / name).unlink(missing_ok=True)


def _old_files(directory: Path, listing: dict[str, Any]) -> list[str]:
    """List the files of a checkpoint that need converting, or none if any is damaged."""
    if listing.get("format", 1) > 3:
        return []
    names = [name for name in listing["sizes"] if name.startswith((SINGLE_FILE, "pending-"))]
    return names if _checksums(directory, names).items() <= listing["crc32"].items() else []


def _checksums(directory: Path, names: Collection[str]) -> dict[str, str]:
    return {name: f"{zlib.crc32((directory / name).read_bytes()):08x}" for name in names}


def _begun_config(file: Path) -> RunConfig:
    """Load a run's config, with the date that its prompts were rendered with."""
    config = load(RunConfig, file)
    date = config.data.date or first_day(file, "data", "date")
    return config.model_copy(update={"data": config.data.model_copy(update={"date": date})})


def _convert(file: Path, step: int, config: RunConfig) -> tuple[str, str]:
    """Write a file's rollouts and their places under new names, and return those."""
    table = pq.read_table(file)
    if file.name == SINGLE_FILE:
        table, places = _placed(table, step, config.batch.size * config.batch.responses)
        target = file.with_name("pending-rollouts-converted.parquet")
    else:
        places = json.loads(file.with_suffix(".json").read_text())
        target = file.with_stem(f"{file.stem}-converted")
    if "chat" not in table.column_names:
        thinking = config.data.enable_thinking
        variables = {} if thinking is None else {"enable_thinking": thinking}
        chats = [plain_chat(len(turns), variables, config.data.date) for turns in table["messages"]]
        table = table.append_column("chat", pa.array(chats, pa.string()))
    for place, pool in zip(places, table["pool"].to_pylist(), strict=True):
        place["branch"] = place.get("branch") or _branch(config, pool, place["step"])
    with atomic_file(target) as temporary:
        pq.write_table(table, temporary, compression="zstd")
    write_atomic(target.with_suffix(".json"), json.dumps(places))
    return target.name, target.with_suffix(".json").name


def _placed(table: pa.Table, step: int, step_size: int) -> tuple[pa.Table, list[Place]]:
    """Let the complete rollouts fill `step` and the next steps. The others were carried over."""
    rows = table.select([*{"finish_reason", "versions"} & {*table.column_names}]).to_pylist()
    complete = [number for number, row in enumerate(rows) if row["finish_reason"] != "cut"]
    partial = [number for number, row in enumerate(rows) if row["finish_reason"] == "cut"]
    places = [
        {"step": step + index // step_size, "index": index % step_size, "carries": 0}
        for index in range(len(complete))
    ]
    for index, number in enumerate(partial):
        num_versions = len(set(rows[number].get("versions") or ()))
        places.append({"step": step - 1, "index": index, "carries": max(num_versions, 1)})
    return table.take(pa.array(complete + partial, pa.int64())), places


def _branch(config: RunConfig, pool: str, step: int) -> str:
    """Find a branch that draws from `pool`, preferably the one whose turn `step` is."""
    algorithm = config.algorithm
    branches = algorithm.all_branches()
    order = list(branches)[:1]
    if isinstance(algorithm, CamopdConfig):
        order = ["general"] * algorithm.schedule.general + ["domain"] * algorithm.schedule.domain
    elif isinstance(algorithm, MopdConfig) and isinstance(algorithm.schedule, CycleSchedule):
        order = list(algorithm.schedule.order)
    names = (order[step % len(order)], *branches)
    return next(name for name in names if branches[name].pool == pool)


def _with_files(
    listing: dict[str, Any], directory: Path, old: Collection[str], new: Collection[str]
) -> dict[str, Any]:
    """Return the content of `WHOLE`, with the files `new` in place of `old`."""
    sizes = listing["sizes"] | {name: (directory / name).stat().st_size for name in new}
    crc32 = listing["crc32"] | _checksums(directory, new)
    for name in old:
        del sizes[name], crc32[name]
    return {"format": CURRENT_FORMAT, "sizes": sizes, "crc32": crc32, "replaced": list(old)}
