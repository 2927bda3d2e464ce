"""Commands that run benchmarks and compare their results."""

from pathlib import Path
from typing import Annotated

from typer import Argument, Option

from megadistill.commands.cli.application import command, command_group, echo
from megadistill.commands.cli.arguments import Overrides, Source, Wait
from megadistill.config import EvaluateConfig, RecipeEvalConfig, load

evaluation = command_group(
    "eval",
    "Run benchmarks and compare models.\n\n`eval CONFIG` is short for `eval run CONFIG`.",
    example="eval configs/eval/embedded.yaml",
    implied=True,
)


@command(evaluation, example="eval run configs/eval/embedded.yaml cluster=null")
def run(
    config: Source,
    overrides: Overrides = None,
    wait: Wait = False,
    download_only: Annotated[
        bool,
        Option("--download-only", help="Only download the benchmarks into the Hugging Face cache."),
    ] = False,
) -> None:
    """Run benchmarks and write a table of scores.

    If the config has a `cluster` section, the work is submitted to Slurm. Otherwise it runs on this
    machine. Rerunning skips completed shards.
    """
    from megadistill.evaluate.pipeline import download_benchmarks, run_evaluation

    settings = load(EvaluateConfig, config, overrides or ())
    if download_only:
        print(*download_benchmarks(settings), sep="\n")
    else:
        print(run_evaluation(settings, wait=wait))


@command(evaluation, example="eval recipe runs/recover_mine/configs/evaluate.yaml probes=120")
def recipe(config: Source, overrides: Overrides = None, wait: Wait = False) -> None:
    """Test the models of `recover` or `specialize`, and write its model and report.

    They answer held-out domain rows, general prompts and conversations. If the config has a
    `cluster` section, the work is submitted to Slurm. Rerunning skips completed shards. The exit
    code is 0 whatever the verdict.
    """
    from megadistill.recipes.pipeline.evaluation.stage import evaluate_recipe

    echo(evaluate_recipe(load(RecipeEvalConfig, config, overrides or ()), wait=wait))


@command(evaluation, example="eval compare base=RUN/results/a mine=RUN/results/b,RUN2/results/b")
def compare(
    systems: Annotated[
        list[str],
        Argument(
            metavar="[NAME=]DIR[,DIR...]",
            help="The results of each system (RUN/results/SYSTEM), with one directory per seed. "
            "The first system is the baseline.",
        ),
    ],
    output: Annotated[str, Option(metavar="DIR", help="Where to write the tables.")] = "report",
    confidence: Annotated[
        float,
        Option(min=0.51, max=0.999, metavar="LEVEL", help="The level of the confidence intervals."),
    ] = 0.95,
    max_missing_fraction: Annotated[
        float,
        Option(
            "--max-missing-fraction",
            min=0,
            max=1,
            metavar="FRACTION",
            help="Report a benchmark's score only if at most this fraction of its answers have no "
            "score.",
        ),
    ] = 0.05,
) -> None:
    """Compare the results of one or more evaluations."""
    from megadistill.evaluate.compare import parse_systems, write_tables
    from megadistill.evaluate.results import Rules

    rules = Rules(confidence, max_missing_fraction)
    print(write_tables(parse_systems(systems), Path(output), rules))
