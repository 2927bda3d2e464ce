"""The shards that average the weights of two models, or check that this is possible."""

from pathlib import Path

from megadistill.common.utils.atomic import write_atomic
from megadistill.launch.workflow.shards import Runtime, ShardArguments, shard_function
from megadistill.models.resolve import resolve_model

PROBLEM = "problem.txt"


class AverageArguments(ShardArguments):
    """Two models and the first one's share of their average."""

    first: str
    """The model whose config, tokenizer and dtypes the average has."""
    second: str
    share: float
    target: Runtime[Path]


@shard_function("pipelines.averages:average")
def average(directory: Path, arguments: AverageArguments) -> None:
    """Write the average to `target`, or record why there cannot be one."""
    from megadistill.models.convert.merging import merge_linear  # noqa: PLC0415 - it imports torch

    if arguments.target.exists():  # It is written atomically.
        return
    models = [resolve_model(name) for name in (arguments.first, arguments.second)]
    weights = [arguments.share, 1 - arguments.share]
    try:
        merge_linear(models, arguments.target, weights, first_tokenizer=True)
    except ValueError as error:
        write_atomic(directory / PROBLEM, str(error))


class PairArguments(ShardArguments):
    """Two models."""

    first: str
    second: str


@shard_function("pipelines.averages:check_pair")
def check_pair(directory: Path, arguments: PairArguments) -> None:
    """Check that two models can be merged, and record the reason if not."""
    from megadistill.models.convert.merging import open_compatible  # noqa: PLC0415 - it imports torch

    models = [resolve_model(name) for name in (arguments.first, arguments.second)]
    try:
        open_compatible(models)
    except ValueError as error:
        write_atomic(directory / PROBLEM, str(error))


def problem_of(directory: Path) -> str | None:
    """Return why a finished shard found that the models cannot be merged, or None."""
    file = directory / PROBLEM
    return file.read_text(encoding="utf-8") if file.exists() else None
