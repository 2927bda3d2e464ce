"""Run every preflight check of a training run and report all problems together."""

import logging
import os
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator
from functools import partial

from megadistill.commands.api.inputs import ConfigSource, load_run, source_name
from megadistill.common.utils.extensions import extension_problems
from megadistill.config import ConfigError, EvaluateConfig, RunConfig, parse
from megadistill.config.loading import FILES, Overrides
from megadistill.config.variables import names_in, split
from megadistill.config.work import WorkConfig
from megadistill.data.overlap import Overlap, run_overlap, run_records
from megadistill.data.records import trainable_turns, uses_all_turns
from megadistill.data.sources import check_pool
from megadistill.data.split import Splitter
from megadistill.inference.backend.long_tail_checks import sampling_warnings
from megadistill.launch.allowed_paths import check_run_roots
from megadistill.launch.layout import layout
from megadistill.launch.run_inputs import inputs_of
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.node import gpus_per_node
from megadistill.launch.runtime.node_context import NodeContext
from megadistill.launch.workflow.commands import fill
from megadistill.migrations.files.stored_reading import data_as_begun, run_as_begun
from megadistill.trainer.planning.gpus import local_gpu, requested_gpu
from megadistill.trainer.preflight import (
    check_heldout_sizes,
    heldout_sections,
    machine_problems,
    memory_warnings,
    setting_problems,
)

log = logging.getLogger(__name__)

Check = Callable[[], object]
"""A function that raises `ValueError` if it finds a problem."""


def check_run(
    source: ConfigSource,
    overrides: Overrides = (),
    context: NodeContext | None = None,
    *,
    models: bool = True,
    prompts: bool = False,
) -> None:
    """Check that a run can start, without creating or submitting it.

    The config's keys are validated first. If they are valid, the process layout, custom import
    paths, models, data and disk space are checked. For a finished run, only the keys and the layout
    are.

    Args:
        source: A `RunConfig`, a YAML file or a run directory.
        overrides: Changes to the config, as for `submit`.
        context: The nodes to run on. By default, those that the `cluster` section requests.
        models: Whether to check models, data and disk space.
        prompts: Whether to also tokenize every prompt, as the trainer will.

    Raises:
        ConfigError: Lists every problem with its config key.
    """
    config, run = load_run(source, overrides)
    config = run_as_begun(config, run.path)
    if models and context is None and (names := _job_variables_in_paths(config)):
        log.warning(
            "Warning: only the job knows $%s, so the models and data cannot be checked here.",
            names[0],
        )
        models = False
    problems = collect_problems(
        [
            partial(check_run_roots, config, run.path),
            partial(check_on_export, config),
            partial(check_layout, config, context),
        ]
    )
    is_done = run.has_done(config)
    if not is_done:
        problems += custom_problems(config, models=models)
        for warning in sampling_warnings(config):
            log.warning("Warning: %s", warning)
    if not models:
        problems += setting_problems(config)
    elif not is_done:
        problems += machine_problems(config)
        gpu = (local_gpu if context and config.on_gpu else requested_gpu)(config.cluster)
        for warning in memory_warnings(config, gpu.hardware.memory):
            log.warning("Warning: %s", warning)
        # Reading all of the data is slow, so do it only once everything else has passed.
        config = run.as_begun(config)
        config = config.model_copy(update={"data": data_as_begun(config.data, run.path)})
        if prompts:
            problems = problems or collect_problems([partial(_check_tokenizers, config)])
        problems = problems or collect_problems(_pool_checks(config, rendered=prompts))
    if problems:
        raise ConfigError.listing(source_name(source), run.with_move_advice(config, problems))


def _job_variables_in_paths(config: RunConfig) -> list[str]:
    """List the variables in model and data paths that only Slurm or the job script defines."""
    names = (name for one in inputs_of(config).values() for name in names_in(split(one.path)))
    unknown = (name for name in names if name not in os.environ)
    return [n for n in unknown if n.startswith("SLURM") or n in config.cluster.environment]


def collect_problems(checks: Iterable[Check]) -> list[str]:
    """Run each check in turn, and return the messages of those that fail."""
    problems: list[str] = []
    for check in checks:
        try:
            check()
        except ConfigError as error:
            problems += error.problems or [str(error)]
        except ValueError as error:
            problems.append(str(error))
    return problems


def check_layout(config: RunConfig, context: NodeContext | None = None) -> None:
    """Raise `ValueError` unless the processes fit on the nodes of `context`, or of `cluster`."""
    nodes = context.num_nodes if context else config.cluster.nodes
    second_component = context.second_component if context else 0
    layout(config, nodes, gpus_per_node(config), second_component=second_component)


def check_on_export(config: RunConfig) -> None:
    """Raise `ValueError` if `checkpoint.on_export` is not a valid command line."""
    if (work := config.checkpoint.on_export) is None:
        return
    config_file = [] if work.config is None else [work.config_name]
    # Only the command itself knows its options, so ask it in a process of its own.
    command = [sys.executable, "-m", "megadistill", "check-words", "checkpoint.on_export", "--"]
    command += [work.command, *config_file, *work.args]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode == 2:
        raise ValueError(f"\n{result.stderr}".rpartition("\nmegadistill: ")[2].strip())
    if result.returncode:
        raise RuntimeError(f"checkpoint.on_export could not be checked:\n{result.stderr}")


def custom_problems(config: RunConfig, *, models: bool = False) -> list[str]:
    """Return the problems of a run's `kind: custom` sections, environments and work on exports.

    With `models`, the environments are also checked against the student's chat template.
    """
    problems = extension_problems(config, pools=config.used_pools)
    problems += _environment_problems(config, models=models)
    if (work := config.checkpoint.on_export) is not None:
        problems += [f"checkpoint.on_export: {line}" for line in work_custom_problems(work)]
    return problems


def work_custom_problems(work: WorkConfig) -> list[str]:
    """Return the problems of the `kind: custom` sections in the config of a command."""
    if work.config is None or work.command not in ("train", "eval"):
        return []
    try:
        settings = work.read_config(work_overrides(work))
        if work.command == "train":
            config = parse(RunConfig, settings)
            problems = extension_problems(config, pools=config.used_pools)
            return problems + _environment_problems(config, models=False)
        return extension_problems(parse(EvaluateConfig, settings))
    except ConfigError:  # it may name a file that earlier work has yet to write
        return []


def work_overrides(work: WorkConfig) -> list[str]:
    """Return the config overrides among a command's arguments, with placeholders filled in."""
    values = {"{shard}": "0", "{shards}": str(work.array), "{export}": "export", "{step}": "0"}
    words = [fill(word, values) for word in work.args if not word.startswith("-")]
    return [word for word in words if "=" in word or word.endswith(FILES)]


def _environment_problems(config: RunConfig, *, models: bool) -> list[str]:
    if not (branches := config.algorithm.environments):
        return []
    from megadistill.commands.api.environment_checks import check_branch  # noqa: PLC0415 - imports torch

    return collect_problems(partial(check_branch, config, name, models=models) for name in branches)


def _check_tokenizers(config: RunConfig) -> None:
    """Load and compare the tokenizers as the trainer will. This imports transformers."""
    from megadistill.trainer.startup import common_tokenizer  # noqa: PLC0415

    common_tokenizer(config)


def _record_checks(config: RunConfig) -> Iterator[Check]:
    """Yield checks that read each pool once, and count held-out prompts as if none were dropped."""
    # A run that has trained has passed this check, with the split that it began with.
    is_new = not RunDir.of(config).whole_checkpoints()
    counted = {section.pool for section in heldout_sections(config).values() if is_new}
    sizes: dict[str, int] = {}

    overlap = run_overlap(config) if counted else Overlap()

    def read(name: str) -> None:
        if name in counted:
            sizes[name] = _count_heldout(config, name, overlap)
        if not sizes.get(name):
            check_pool(
                config.data.pools[name],
                name,
                columns=name in config.algorithm.pools_with_columns,
                teacher_columns=config.teacher_columns.get(name, ()),
                keeps_unfinished=name in config.algorithm.distilled_pools,
            )

    yield from (partial(read, name) for name in config.used_pools)
    if counted and counted == sizes.keys():
        yield partial(check_heldout_sizes, config, sizes)


def _count_heldout(config: RunConfig, name: str, overlap: Overlap) -> int:
    """Return an upper bound on a pool's held-out prompts, without tokenizing them."""
    pool = config.data.pools[name]
    by_columns = name in config.algorithm.reset_pools
    splitter = Splitter(config.data, overlap.sides.get(name), by_columns=by_columns, pool=name)
    needs_answers = name in config.algorithm.answered_pools
    count = 0
    for record in run_records(config, name):
        if splitter.holds_out(record, record.messages):
            uses_all = uses_all_turns(record, pool.turns, needs_answers=needs_answers)
            count += 1 + (len(trainable_turns(record.messages)) if uses_all else 0)
    return count


def _pool_checks(config: RunConfig, *, rendered: bool) -> Iterator[Check]:
    """Yield checks that read each pool or, if `rendered`, apply the student's chat template."""
    names = config.used_pools
    if not rendered:
        yield from _record_checks(config)
        return
    # These import torch and transformers.
    from megadistill.data.pools import PromptPool  # noqa: PLC0415
    from megadistill.models.tokenizers import load_tokenizer  # noqa: PLC0415
    from megadistill.trainer.pools import read_pools  # noqa: PLC0415
    from megadistill.trainer.startup import check_pools  # noqa: PLC0415
    from megadistill.trainer.template_check import check_templates  # noqa: PLC0415

    tokenizer = load_tokenizer(config.student.path)
    overlap = run_overlap(config)
    pools: dict[str, PromptPool] = {}

    def build_pool(name: str) -> None:
        pools.update(read_pools(config, tokenizer, [name], overlap))

    yield from (partial(build_pool, name) for name in names)
    if len(pools) == len(names):
        yield partial(check_pools, pools, config)
        yield partial(check_templates, config, tokenizer, pools)
