"""The command that merges specialists with their base model in closed form."""

import logging
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

from typer import Argument, Option

from megadistill.commands.cli.application import app, command, echo
from megadistill.commands.cli.arguments import AdapterRank
from megadistill.commands.cli.convert import claimed, convert
from megadistill.commands.cli.intent_options import ChangedAbilities, Scope
from megadistill.commands.cli.prompt_options import PromptFormat
from megadistill.config import FitConfig
from megadistill.config.loading import FILES
from megadistill.trainer.planning.hardware import HardwareName

_OVERRIDE = re.compile(r"[a-z_][\w.\[\]]*=.*", re.DOTALL)
_EXAMPLES = [
    "fit my/specialist fitted/ --base org/instruct --domain my.jsonl",
    "fit my/law my/code fitted/ --base BASE --domain law.csv --domain code.jsonl",
    "fit fit.yaml general_weight=0.5",
]


@command(convert, example=[f"convert {line}" for line in _EXAMPLES])
@command(app, example=_EXAMPLES)
def fit(  # noqa: PLR0913 - each is an option
    words: Annotated[
        list[str],
        Argument(
            metavar="SPECIALIST... TARGET [KEY=VALUE]",
            help="Fine-tuned models or adapters and the directory to write, or else a YAML config. "
            "Other settings may follow, such as domain.prompt=FIELD and domain.answer=FIELD.",
        ),
    ],
    base: Annotated[
        str | None, Option(metavar="MODEL", help="The model that they were fine-tuned from.")
    ] = None,
    domain: Annotated[
        list[str] | None,
        Option(
            metavar="FILE",
            help="Prompts from a specialist's domain, with or without answers. Repeat it for each "
            "specialist, in order.",
        ),
    ] = None,
    general: Annotated[
        str | None,
        Option(metavar="FILE", help="Your own general prompts, to use beside the packaged ones."),
    ] = None,
    general_weight: Annotated[
        float | None,
        Option(
            metavar="NUMBER",
            help="The weight of general ability, relative to all domains together. Defaults to 1.",
        ),
    ] = None,
    system_prompt: Annotated[
        list[str] | None,
        Option(
            metavar="TEXT",
            help="A system prompt that you will use. It may be repeated. For the one that a "
            "specialist was trained with, add domain.system_prompt=TEXT.",
        ),
    ] = None,
    prompt_format: PromptFormat = None,
    scope: Scope = None,
    changed_abilities: ChangedAbilities = None,
    tokens: Annotated[
        int | None,
        Option(metavar="N", help="Calibration tokens per model. Wider models get more by default."),
    ] = None,
    answer_tokens: Annotated[
        int | None,
        Option(
            metavar="N", help="Tokens to read of each answer. Defaults to 128, or 1024 on GPUs."
        ),
    ] = None,
    rounds: Annotated[
        int | None,
        Option(
            metavar="N",
            help="The number of fits. Each after the first adds the prompts that the last one gets "
            "wrong. Defaults to 2.",
        ),
    ] = None,
    adapter_rank: AdapterRank = None,
    gpus: Annotated[
        int | None,
        Option(metavar="N", help="GPUs per node, or 0 for the CPU. Defaults to all of them."),
    ] = None,
    seed: Annotated[int | None, Option(metavar="N", help="The random seed. Defaults to 0.")] = None,
    dry_run: Annotated[
        bool, Option("--dry-run", help="Print the modeled time and memory, and fit nothing.")
    ] = False,
    hardware: Annotated[
        HardwareName | None,
        Option(help="The hardware that --dry-run models. Defaults to h100 with GPUs, else cpu."),
    ] = None,
) -> None:
    """Merge specialists with their base model by least squares.

    Each linear layer is solved so that the result acts like a specialist on prompts from its
    domain, and like the base model on all others. Nothing is trained. If it is interrupted, run it
    again to resume. `megadistill fit` and `megadistill convert fit` are the same command.
    """
    from megadistill.commands.api import fitting

    if hardware is not None and not dry_run:
        raise ValueError("--hardware: this option applies only to --dry-run")
    specialists, target, overrides = _split(words)
    settings = {
        "target": target,
        "base": base,
        "general": general and {"kind": "file", "path": general},
        "general_weight": general_weight,
        "tokens": tokens,
        "answer_tokens": answer_tokens,
        "rounds": rounds,
        "system_prompts": system_prompt or None,
        "prompt_format": prompt_format,
        "adapter_rank": adapter_rank,
        "gpus": gpus,
        "scope": scope,
        "changed_abilities": changed_abilities,
        "seed": seed,
    }
    config = fitting.fit_config(specialists, domain or (), settings, overrides)
    if dry_run:
        show_plan(config, hardware)
        if hint := fitting.doubt_about_scope(config):
            echo(f"\nWarning: {hint}")
        return
    logging.basicConfig(format="%(message)s")
    logging.getLogger("megadistill.recipes.fit").setLevel(logging.INFO)
    with claimed(config.target):
        summary = fitting.run(config)
    from megadistill.recipes.fit.ranks import is_first_process

    if is_first_process():
        print(summary.model)
        if summary.adapter is not None:
            print(summary.adapter)


def show_plan(config: FitConfig, hardware: HardwareName | None, price: float | None = None) -> int:
    """Print the estimates of a fit, and return the exit code, which is 1 if it does not fit."""
    from megadistill.commands.api.fitting import local_surveys
    from megadistill.recipes.fit.plan import describe_plan

    surveys = []
    warnings = []
    try:
        surveys = local_surveys(config)
    except ValueError as error:  # A plan needs no rows.
        warnings.append(f"\nWarning: The rows were not measured. {error}")
    text = "\n".join([*describe_plan(config, hardware, price, surveys), *warnings])
    echo(text)
    return int("\nDoes not fit" in text)


def _split(words: Sequence[str]) -> tuple[list[str], str | None, list[str]]:
    """Divide the arguments into the specialists or the config, the target, and the overrides."""
    first, *others = words
    overrides = [
        word
        for word in others
        if word.endswith(FILES) or (_OVERRIDE.fullmatch(word) and not _is_directory(word))
    ]
    paths = [word for word in others if word not in overrides]
    if not paths and not first.endswith(FILES):
        raise ValueError(f"TARGET: missing, expected the directory to write after {first}")
    return [first, *paths[:-1]], paths[-1] if paths else None, overrides


def _is_directory(word: str) -> bool:
    """Return whether a word such as `lr=1e-5/export` names a model, and is not an override."""
    try:
        return Path(word).is_dir()
    except OSError:  # An override can be longer than any file name.
        return False
