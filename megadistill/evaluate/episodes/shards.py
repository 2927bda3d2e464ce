"""The shards that play a benchmark's episodes and gather their scores.

Each row and sample has the same seed for all systems. An episode that reaches a length limit keeps
the reward that it has earned, and one without a reward is missing.
"""

from contextlib import closing
from pathlib import Path

from megadistill.config.inference import ServedConfig
from megadistill.evaluate.episodes.checks import check_player
from megadistill.evaluate.episodes.local import play_locally
from megadistill.evaluate.episodes.remote import play_remotely
from megadistill.evaluate.episodes.transcripts import COLUMNS, PlayArguments
from megadistill.evaluate.scoring import SCORES, ScoreArguments
from megadistill.inference.blocks import KEY, Blocks, RowNamer, read_blocks, write_rows
from megadistill.inference.environments.pool import EnvironmentPool
from megadistill.inference.serving import open_models
from megadistill.launch.workflow.shards import FAILED, shard_function


@shard_function("evaluate.episodes.shards:play")
def play(directory: Path, arguments: PlayArguments) -> None:
    """Play and score the episodes that are not in `directory` yet."""
    draws = arguments.draws()
    key_of = RowNamer(arguments)
    labels = []
    for draw in draws:
        key = key_of(draw.item.key_fields(), draw.sample)
        labels.append({"item": draw.item.id, "sample": draw.sample, KEY: key})
    blocks = Blocks(directory, COLUMNS, labels, size=arguments.block)
    if not blocks.missing():
        return
    model = arguments.model.config
    name = arguments.benchmark
    pool = EnvironmentPool(arguments.environment, f"benchmarks.{name}.environment")
    with closing(pool), blocks:
        has_tools = bool(pool.wait_until_ready().tools)
        if isinstance(model, ServedConfig):
            check_player(name, arguments.system, model, has_tools=has_tools)
        if isinstance(model, ServedConfig) and not model.options:
            play_locally(arguments, model, pool, draws, blocks)
        else:
            with open_models({arguments.system: model}, gpu=arguments.gpu, logs=directory) as chats:
                play_remotely(arguments, chats[arguments.system], pool, draws, blocks)


@shard_function("evaluate.episodes.shards:gather")
def gather(directory: Path, arguments: ScoreArguments) -> None:
    """Merge a system's episodes, which already have their scores, into a file."""
    rows = read_blocks(arguments.answers.outputs)
    write_rows(directory / SCORES, rows, COLUMNS)
    if any(row[KEY] is None for row in rows):  # Run again after these episodes are retried.
        (directory / FAILED).touch()
    else:
        (directory / FAILED).unlink(missing_ok=True)
