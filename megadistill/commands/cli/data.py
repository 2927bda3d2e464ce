"""Commands that build and inspect training data."""

import logging
import os
from pathlib import Path
from typing import Annotated, Any

from typer import Argument, Option

from megadistill.commands.cli.application import app, command, command_group, echo
from megadistill.commands.cli.arguments import Overrides, RunOrSource, Source, Wait
from megadistill.common.utils.own_process import import_tokenizers_only
from megadistill.config import (
    MixtureConfig,
    PrepareConfig,
    RefineConfig,
    load,
    parse,
    read_tree,
    resolve_path,
)
from megadistill.config.documents import QuestionsConfig
from megadistill.config.loading import FILES, apply_overrides
from megadistill.config.notices import label_warnings
from megadistill.config.prompts import PromptsConfig

data = command_group(
    "data",
    "Show a run's training data, or generate prompts and answers.",
    example="data show configs/embedded/sft_medical.yaml",
)


@command(data, example="data show my.yaml --pool domain --count 5")
def show(
    config: RunOrSource,
    overrides: Overrides = None,
    pool: Annotated[str | None, Option(metavar="NAME", help="Show only this pool.")] = None,
    count: Annotated[int, Option(min=0, metavar="N", help="Examples to show per pool.")] = 3,
    full: Annotated[bool, Option("--full", help="Do not shorten long passages.")] = False,
) -> None:
    """Print training examples with their trained tokens highlighted, and length statistics.

    The statistics include the number of examples that were dropped, by reason. Only the student's
    tokenizer and config are needed, not its weights. For a branch with an environment, a run
    directory shows its latest trajectories, and a config shows placeholder turns.
    """
    from megadistill.commands.api.inputs import load_run
    from megadistill.commands.cli.show_data import show_data
    from megadistill.commands.cli.working_directory import in_working_directory

    settings, run = load_run(config, overrides or ())
    label_warnings()
    stored = run if Path(config).is_dir() else None
    with in_working_directory(stored, settings):
        if not settings.data.needs_torch:
            import_tokenizers_only()
        show_data(run.as_begun(settings), pool, count, full=full, run=stored)


@command(
    data,
    example=[
        "data generate Qwen/Qwen3-8B --against runs/sft/export --count 500",
        "data generate configs/prompts/general.yaml temperature=1",
    ],
)
def generate(
    source: Annotated[
        str,
        Argument(
            metavar="MODEL_OR_CONFIG",
            help="An instruction-tuned model, a YAML config file, or a directory to resume.",
        ),
    ],
    overrides: Overrides = None,
    against: Annotated[
        str | None,
        Option(metavar="MODEL", help="Keep the prompts on which this model differs most."),
    ] = None,
    count: Annotated[
        int | None, Option(min=1, metavar="N", help="Prompts to keep. The default is 1000.")
    ] = None,
    output: Annotated[
        str | None,
        Option(metavar="DIR", help="Where to write prompts.jsonl. The default is runs/prompts."),
    ] = None,
    wait: Wait = False,
) -> None:
    """Sample user prompts from a model itself (Magpie).

    The model is given only the part of its chat template that precedes a user message. Duplicates
    and prompts that overlap IF-Eval are removed. If the config has a `cluster` section, the work is
    submitted to Slurm. Otherwise it runs on this machine. Rerunning skips completed shards.
    """
    from megadistill.prepare.magpie import run_sampling

    options = {"against.path": against, "count": count, **_output_settings(output, "prompts")}
    tree = apply_overrides(_model_tree(source, "prompts"), overrides or ())
    tree = apply_overrides(tree, {k: value for k, value in options.items() if value is not None})
    echo(run_sampling(parse(PromptsConfig, tree, source), wait=wait))


@command(
    data,
    example="data answer Qwen/Qwen3-8B runs/prompts/prompts.jsonl --output data/answers.jsonl",
)
def answer(  # noqa: PLR0913 - one per option
    model: Annotated[str, Argument(metavar="MODEL", help="The model that answers.")],
    prompts: Annotated[str, Argument(metavar="PROMPTS", help="A data file with prompts.")],
    *,
    output: Annotated[str, Option(metavar="FILE", help="The .jsonl file to create.")],
    count: Annotated[
        int | None, Option(min=1, metavar="N", help="Answer only the first N prompts.")
    ] = None,
    max_tokens: Annotated[
        int,
        Option(min=1, metavar="N", help="Tokens per answer. With the default, thoughts get more."),
    ] = 1024,
    temperature: Annotated[float, Option(min=0, metavar="T", help="0 is greedy.")] = 1.0,
    thinking: Annotated[
        bool | None, Option("--thinking/--no-thinking", help="Set the template's enable_thinking.")
    ] = None,
    seed: Annotated[int, Option(min=0, metavar="N", help="Random seed.")] = 0,
    tp: Annotated[int, Option(min=1, metavar="N", help="GPUs to split the model over.")] = 1,
) -> None:
    """Store a model's answers to a file of prompts, to train on as fixed answers.

    This runs vLLM on this machine, on GPUs if it has any. Answers that reach the token limit are
    marked, so that a KL loss trains on them and cross-entropy skips them.
    """
    import torch

    from megadistill.config.inference import EngineConfig
    from megadistill.inference.requests import SamplingParams
    from megadistill.prepare.answering import write_answers

    num_gpus = torch.cuda.device_count()
    if tp > max(num_gpus, 1):
        raise ValueError(f"--tp: found {tp}, but this machine has {num_gpus} GPUs")
    summary = write_answers(
        model,
        prompts,
        Path(resolve_path(output)),
        SamplingParams(temperature=temperature, max_tokens=max_tokens),
        limits=EngineConfig(tp=tp, threads=len(os.sched_getaffinity(0))),
        gpu=num_gpus > 0,
        count=count,
        thinking=thinking,
        seed=seed,
    )
    echo(summary)


@command(
    data,
    example=[
        "data questions Qwen/Qwen3-8B --documents manuals/",
        "data questions Qwen/Qwen3-8B --documents wiki.parquet column=body --dry-run",
    ],
)
def questions(
    source: Annotated[
        str,
        Argument(
            metavar="MODEL_OR_CONFIG",
            help="An instruction-tuned model, a YAML config file, or a directory to resume.",
        ),
    ],
    overrides: Overrides = None,
    documents: Annotated[
        str | None,
        Option(metavar="PATH", help="Documents, such as Markdown or PDF, or rows of text."),
    ] = None,
    output: Annotated[
        str | None,
        Option(metavar="DIR", help="Where to write the rows. The default is runs/questions."),
    ] = None,
    dry_run: Annotated[
        bool, Option("--dry-run", help="Only count the questions, and show the first passages.")
    ] = False,
    wait: Wait = False,
) -> None:
    """Turn documents into questions and answers.

    The model writes questions about each passage and answers them from it. The rows that pass the
    filters go to DIR/questions.jsonl, with their passages for a teacher. If the config has a
    `cluster` section, the work is submitted to Slurm. Rerunning skips completed questions.
    """
    from megadistill.prepare.documents.pipeline import preview_questions, run_questions

    options = _output_settings(output, "questions")
    if documents is not None:
        path = Path(resolve_path(documents)).absolute()
        options |= {"source.kind": "file", "source.path": str(path)}
    tree = apply_overrides(_model_tree(source, "questions"), options)
    tree = apply_overrides(tree, overrides or ())
    if "source" not in tree:
        raise ValueError("--documents: missing, expected a folder or a file")
    config = parse(QuestionsConfig, tree, source)
    label_warnings()
    echo(preview_questions(config) if dry_run else run_questions(config, wait=wait))


@command(data, example="data mixture runs/recover_mine/configs/rows.yaml name=more contexts=400")
def mixture(config: Source, overrides: Overrides = None, wait: Wait = False) -> None:
    """Write the rows on which `recover` and `specialize` train.

    Some of the domain's rows are held out in DIR/test.jsonl, and the others go to DIR/domain.jsonl,
    in varied contexts. DIR/general.jsonl has other requests in the same contexts, with the base
    model's answers. If the config has a `cluster` section, the work is submitted to Slurm.
    Rerunning skips completed shards.
    """
    from megadistill.recipes.pipeline.mixture.stage import run_mixture

    echo(run_mixture(load(MixtureConfig, config, overrides or ()), wait=wait))


def _output_settings(output: str | None, name: str) -> dict[str, object]:
    if output is None:
        return {}
    directory = Path(resolve_path(output)).resolve()
    if directory.suffix == ".jsonl":
        raise ValueError(f"--output: found {output!r}, expected a directory for {name}.jsonl")
    return {"runs_dir": str(directory.parent), "name": directory.name}


def _model_tree(source: str, name: str) -> dict[str, Any]:
    """Read the settings in a config file or an output directory, or make them for a model."""
    path = Path(source)
    if source.endswith(FILES) or path.is_file():
        return read_tree(path)
    if (path / "config.yaml").is_file() and not (path / "config.json").exists():
        return read_tree(path / "config.yaml")
    return {"name": name, "model": {"path": source}}


@command(app, example="prepare configs/prepare/nemotron_10k.yaml --download-only")
def prepare(
    config: Source,
    overrides: Overrides = None,
    download_only: Annotated[
        bool,
        Option("--download-only", help="Only download the inputs, to run offline later."),
    ] = False,
) -> None:
    """Build training sets from published datasets."""
    from megadistill.launch.allowed_paths import check_root
    from megadistill.prepare.pipeline import run_preparation

    settings = load(PrepareConfig, config, overrides or ())
    check_root("output_dir", Path(resolve_path(settings.output_dir)))
    logging.basicConfig(format="%(message)s")
    logging.getLogger("megadistill.prepare").setLevel(logging.INFO)
    echo(run_preparation(settings, download_only=download_only))


@command(app, example="refine configs/embedded/raft_refine.yaml")
def refine(config: Source, overrides: Overrides = None, wait: Wait = False) -> None:
    """Rewrite, filter and fuse answers (stage 1 of RAFT).

    If the config has a `cluster` section, the work is submitted to Slurm. Otherwise it runs on this
    machine. Rerunning skips completed shards.
    """
    from megadistill.prepare.refine.pipeline import run_refinement

    echo(run_refinement(load(RefineConfig, config, overrides or ()), wait=wait))
