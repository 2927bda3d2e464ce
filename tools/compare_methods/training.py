"""Makes the model of one method, at one rate and with one seed."""

import json
import os
import shutil
from pathlib import Path
from typing import Any

import megadistill
from megadistill.commands.verify.results import processor_name
from megadistill.common.utils.atomic import write_atomic
from megadistill.config.core_yaml import write_yaml
from megadistill.config.loading import apply_overrides
from megadistill.launch.rundir import RunDir
from megadistill.launch.workflow.commands import CommandArguments, fill, run_command
from megadistill.launch.workflow.shards import Runtime, ShardArguments, Upstream
from megadistill.recipes.pipeline.evaluation.history import earlier_seconds
from megadistill.recipes.pipeline.inputs.record import stored_workspace
from tools.compare_methods.config import is_pipeline
from tools.compare_methods.results import RESULT, Result

WORK = "work"


class TrainArguments(ShardArguments):
    """A method's config, and the values of its placeholders."""

    tree: dict[str, Any]
    base: str
    specialist: str
    rows: Upstream
    seed: int
    rates: list[float]
    tuned: Runtime[Path]
    """The result of the first seed, which decides between several `rates`."""
    gpus: Runtime[int]


def train(directory: Path, arguments: TrainArguments) -> None:
    """Run or resume the method, and describe its model (shard function)."""
    if not arguments.gpus:  # A pipeline would use every core, and a run only one.
        os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    rate = arguments.rates[0] if len(arguments.rates) == 1 else Result.read(arguments.tuned).rate
    assert rate is not None
    tree = filled(arguments, rate, directory)
    file = directory / "config.yaml"
    write_atomic(file, write_yaml(tree))
    work = directory / WORK
    if is_pipeline(tree):
        command = megadistill.recover if "specialist" in tree else megadistill.specialize
        outcome = command(file, gpus=arguments.gpus, local=True)
        assert outcome is not None
        model = outcome.model_dir
        if model is None or outcome.failures:
            raise ValueError(" ".join(outcome.failures) or outcome.verdict)
        runs = [RunDir(path) for path in work.glob("runs/*")]
        minutes = earlier_seconds(stored_workspace(work)) / 60
        is_withheld = not outcome.passed
    else:
        run_command(directory, CommandArguments(words=("train", str(file))))
        runs = [RunDir(work)]
        model = runs[0].export
        ended = runs[0].read_result()
        assert ended is not None
        minutes = ended.seconds / 60
        is_withheld = False
    steps = sum(run.read_progress().step for run in runs)
    result = Result(
        model=str(model),
        rate=rate,
        minutes=round(minutes, 1),
        processor=processor_name(),
        steps=steps,
        is_withheld=is_withheld,
    )
    result.write(directory / RESULT)
    for run in runs:
        shutil.rmtree(run.path / "checkpoints", ignore_errors=True)


def filled(arguments: TrainArguments, rate: float, directory: Path) -> dict[str, Any]:
    """Complete a method's config, so that it works in `directory`."""
    paths = {
        "{base}": arguments.base,
        "{specialist}": arguments.specialist,
        "{rows}": str(arguments.rows.outputs[0] / str(arguments.seed)),
    }
    escaped = {name: json.dumps(path)[1:-1] for name, path in paths.items()}
    tree = json.loads(fill(json.dumps(arguments.tree), escaped))
    settings: dict[str, Any] = {"seed": arguments.seed, "cluster.gpus_per_node": arguments.gpus}
    if is_pipeline(tree):
        settings |= {"output": str(directory / WORK), "learning_rate": rate}
    else:
        settings |= {"runs_dir": str(directory), "name": WORK, "optimizer.lr": rate}
    return apply_overrides(tree, settings)
