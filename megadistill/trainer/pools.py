"""Builds a run's prompt pools on rank 0, and shares them with the other ranks through files."""

import json
import os
import shutil
import time
from collections.abc import Iterable, Mapping
from dataclasses import fields
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from megadistill.common.locate import TOKENIZER_FILES, locate, split_adapter_name
from megadistill.common.utils.atomic import sync_tree, write_atomic
from megadistill.common.utils.model_files import ADAPTER_CONFIG, read_settings
from megadistill.common.utils.tokenizer_location import tokenizer_home
from megadistill.config import RunConfig
from megadistill.config.algorithm import DistillationConfig
from megadistill.config.data import FileSource, PoolConfig
from megadistill.config.notices import warn_once
from megadistill.data.overlap import Overlap, run_overlap
from megadistill.data.pools import PromptPool, make_pools
from megadistill.data.prompt_table import PromptTable
from megadistill.data.readers.files import files_of
from megadistill.data.readers.splits import splits_of_paths
from megadistill.data.tokens.tokenizer import read_tokenizer
from megadistill.launch.rundir import RunDir
from megadistill.migrations.files.id_split import sides_by_id
from megadistill.migrations.files.stored_reading import data_as_begun, defaults_of
from megadistill.models.architectures.families import read_spec
from megadistill.models.resolve import resolve_model
from megadistill.trainer.preflight import longest_answered

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

INDEX = "index.json"
"""The file with the pools' counts. It is written last."""
SIDES = ("train", "heldout")
POLL_S = 0.1


def read_pools(
    config: RunConfig,
    tokenizer: PreTrainedTokenizerBase,
    names: Iterable[str] | None = None,
    overlap: Overlap | None = None,
) -> dict[str, PromptPool]:
    """Build the pools exactly as the run trains on them. By default, these are all that it uses.

    A caller that builds them one by one passes `pools_overlap(config)`, which reads all of them.
    """
    algorithm = config.algorithm
    answered = algorithm.answered_pools
    root = RunDir.of(config).path
    overlap = overlap or pools_overlap(config)
    pools: dict[str, PromptPool] = {}
    for name in config.used_pools if names is None else names:
        if defaults_of(root).all_splits and not config.data.pools[name].heldout:
            _warn_of_test_files(config.data.pools[name])
        # A branch that only samples keeps its prompts, however long their answers are.
        only_samples = isinstance(algorithm, DistillationConfig) and name not in answered
        only_samples &= not config.data.pools[name].heldout
        pools |= make_pools(
            data_as_begun(config.data, root),
            tokenizer,
            config.seed,
            [name],
            max_answered=None if only_samples else longest_answered(config),
            answered=answered,
            distilled=algorithm.distilled_pools,
            supervised=() if algorithm.all_branches() else answered,
            with_columns=algorithm.pools_with_columns,
            split_by_columns=algorithm.reset_pools,
            sides_by_id=sides_by_id,
            teacher_columns=config.teacher_columns,
            overlap=overlap,
            trained=algorithm.pools.values(),
            context=partial(_student_context, config),
        )
    return pools


def pools_overlap(config: RunConfig) -> Overlap:
    """Find the rows of a run's pools that share a prompt or an image."""
    data = data_as_begun(config.data, RunDir.of(config).path)
    return run_overlap(config.model_copy(update={"data": data}))


def _student_context(config: RunConfig) -> int:
    return read_spec(resolve_model(config.student.path, files=["config.json"])).max_positions


def student_tokenizer(model: str) -> PreTrainedTokenizerBase:
    """Load the tokenizer that training uses. An adapter's own takes precedence over its base's."""
    directory = locate("model", model, key="student.path", files=TOKENIZER_FILES)
    if home := tokenizer_home(directory):
        return read_tokenizer(home)
    _, base = split_adapter_name(model)
    return read_tokenizer(_without_weights(base or model, "student.path"))


def _without_weights(model: str, key: str) -> Path:
    """Return the directory with a model's config. For an adapter, it is that of the base."""
    directory = locate("model", model, key=key, files=TOKENIZER_FILES)
    if not (directory / ADAPTER_CONFIG).is_file():
        return directory
    _, base = split_adapter_name(model)
    base = base or read_settings(directory / ADAPTER_CONFIG).get("base_model_name_or_path") or ""
    return locate("model", base, key=f"{key}: base model", files=TOKENIZER_FILES)


def with_local_configs(config: RunConfig) -> RunConfig:
    """Point the models whose context length limits the data at directories with their config."""
    algorithm = config.algorithm
    limiting = (
        config.teachers if algorithm.answers_in_context else algorithm.fixed_teachers.values()
    )
    teachers = {name: config.teachers[name] for name in limiting}
    models = {"student": config.student} | {f"teachers.{n}": m for n, m in teachers.items()}
    student, *others = (
        model.model_copy(update={"path": str(_without_weights(model.path, f"{key}.path"))})
        for key, model in models.items()
    )
    all_teachers = config.teachers | dict(zip(teachers, others, strict=True))
    return config.model_copy(update={"student": student, "teachers": all_teachers})


def _warn_of_test_files(pool: PoolConfig) -> None:
    """Name a test file that a run keeps training on, because it began with that file."""
    for source in pool.sources:
        files = files_of(source.location) if isinstance(source, FileSource) else []
        if len(files) < 2:
            continue
        base = os.path.commonpath(files)
        marks = zip(files, splits_of_paths([file.relative_to(base) for file in files]), strict=True)
        tests = [file for file, (split, _) in marks if split in ("validation", "test")]
        if 0 < len(tests) < len(files):
            warn_once(
                f"{tests[0]} seems to be test data, but this run began with it and still trains on "
                "it. To leave it out, start again under a new name."
            )


def pools_directory(run: RunDir) -> Path:
    """Return the directory of the current attempt's pools."""
    return run.pools / f"attempt-{run.num_attempts}"


def share_pools(run: RunDir, pools: Mapping[str, PromptPool]) -> None:
    """Write the pools for the other ranks, in place of those of earlier attempts."""
    shutil.rmtree(run.pools, ignore_errors=True)
    directory = pools_directory(run)
    run.pools.mkdir(mode=0o700, exist_ok=True)
    directory.mkdir(mode=0o700, exist_ok=True)
    for number, pool in enumerate(pools.values()):
        for side in SIDES:
            getattr(pool, side).write(directory / f"{number}-{side}.arrow")
    sync_tree(directory)
    index = [
        {field.name: getattr(pool, field.name) for field in fields(pool) if field.name not in SIDES}
        for pool in pools.values()
    ]
    write_atomic(directory / INDEX, json.dumps(index))


def wait_for_pools(run: RunDir) -> None:
    """Wait until rank 0 has shared the pools, which can take longer than ranks may take to join.

    There is no timeout, because the launcher stops every rank if rank 0 fails.
    """
    index = pools_directory(run) / INDEX
    while not index.exists():
        time.sleep(POLL_S)


def open_pools(run: RunDir) -> dict[str, PromptPool]:
    """Memory-map the shared pools, so that the ranks of a node hold one copy between them."""
    directory = pools_directory(run)
    pools = {}
    for number, values in enumerate(json.loads((directory / INDEX).read_text())):
        name = values["name"]
        tables = {s: PromptTable.open(name, directory / f"{number}-{s}.arrow") for s in SIDES}
        pools[name] = PromptPool(**(values | tables))
    return pools
