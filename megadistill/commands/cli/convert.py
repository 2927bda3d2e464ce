"""Commands that convert, merge and prune checkpoints."""

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

from typer import Argument, Option

from megadistill.commands.cli.application import command, command_group

convert = command_group(
    "convert",
    "Convert, merge or prune model checkpoints.",
    example="convert hf runs/camopd_medical out/",
)

Target = Annotated[
    str, Argument(metavar="TARGET", help="The directory to write. It must not exist yet.")
]
MaxFileGb = Annotated[float, Option(metavar="GB", help="The maximum size of each output file.")]
Force = Annotated[
    bool, Option("--force", help="Write the result even if the models do not belong together.")
]


def claim_target(target: str) -> str:
    """Return `target`. In a campaign stage, first clear what that stage wrote there earlier.

    A stage runs again if it was killed before its completion was recorded, or if its inputs have
    changed. A marker file tells its own earlier output from a directory that belongs to the user.
    Only the files that `claimed` has listed in the marker are deleted. Any others are set aside.
    """
    from megadistill.common.utils.json_files import read_json
    from megadistill.common.utils.user_files import discard, unchanged_since

    path = Path(target).absolute()
    if (marker := _marker_of(path)) is None:
        return target
    if marker.exists() and not path.is_symlink():
        recorded = read_json(marker) if marker.stat().st_size else None
        discard(path, unchanged_since(path, recorded or {}))
    elif not os.path.lexists(path):
        marker.touch()
    return target


@contextmanager
def claimed(target: str) -> Iterator[str]:
    """Yield `claim_target(target)`. In a campaign stage, then record what the block wrote."""
    from megadistill.common.utils.atomic import write_atomic
    from megadistill.common.utils.user_files import stamps

    yield claim_target(target)
    path = Path(target).absolute()
    if (marker := _marker_of(path)) is not None and marker.exists():
        write_atomic(marker, json.dumps(stamps(path)))


def _marker_of(path: Path) -> Path | None:
    """Return the current stage's marker file for `path`, or None outside a stage."""
    from megadistill.common.utils.hashing import content_hash
    from megadistill.launch.workflow.shards import OUTPUT

    output = os.environ.get(OUTPUT)
    return Path(output).parents[2] / f"made-{content_hash(str(path))}" if output else None


@command(convert, example="convert megatron Qwen/Qwen3-8B ckpt/")
def megatron(
    source: Annotated[
        str, Argument(metavar="SOURCE", help="A Hugging Face model directory or Hub name.")
    ],
    target: Target,
    max_file_gb: MaxFileGb = 5,
) -> None:
    """Convert a Hugging Face model to a Megatron checkpoint.

    The result is a distributed checkpoint. The model does not have to fit in memory.
    """
    from megadistill.models.convert.conversion import hf_to_megatron

    with claimed(target) as directory:
        print(hf_to_megatron(source, directory, max_file_bytes=max_file_gb * 1e9))


@command(
    convert,
    example=(
        "convert hf runs/camopd_medical out/",
        "convert hf runs/camopd_medical/checkpoints/step-000110 out/",
        "convert hf ckpt/ out/ --model Qwen/Qwen3-8B",
    ),
)
def hf(
    source: Annotated[
        str,
        Argument(
            metavar="SOURCE",
            help="A run's directory, one of its checkpoints, or a Megatron or FSDP checkpoint.",
        ),
    ],
    target: Target,
    model: Annotated[
        str | None,
        Option(
            "--model",
            metavar="MODEL",
            help="The model that training started from. It is needed only if that model has "
            "moved, or if another trainer wrote the checkpoint.",
        ),
    ] = None,
    max_file_gb: MaxFileGb = 5,
    force: Force = False,
) -> None:
    """Convert a run or a checkpoint to a Hugging Face model.

    A finished run gives its result, which is its last or its best step. An unfinished run gives its
    latest complete checkpoint, even while it trains. LoRA adapters are merged into the model, which
    does not have to fit in memory.
    """
    from megadistill.models.convert.conversion import megatron_to_hf

    max_bytes = max_file_gb * 1e9
    with claimed(target) as directory:
        print(
            megatron_to_hf(source, directory, model=model, max_shard_bytes=max_bytes, force=force)
        )


@command(convert, example="convert adapter runs/lora/export merged/")
def adapter(
    source: Annotated[
        str, Argument(metavar="SOURCE", help="A PEFT adapter directory or Hub name.")
    ],
    target: Target,
    base: Annotated[
        str | None,
        Option(
            "--base",
            "--model",
            metavar="MODEL",
            help="The model to merge into, such as the unquantized base of a QLoRA adapter. By "
            "default, the one that the adapter's config names.",
        ),
    ] = None,
    force: Force = False,
) -> None:
    """Merge a LoRA adapter into its base model.

    The base model does not have to fit in memory.
    """
    from megadistill.models.convert.peft_files import merge_adapter

    with claimed(target) as directory:
        print(merge_adapter(source, directory, base, force=force))


@command(convert, example="convert fapm runs/sft/export pruned/ --model Qwen/Qwen3-8B --keep 0.1")
def fapm(
    source: Annotated[str, Argument(metavar="SOURCE", help="The fine-tuned model.")],
    target: Target,
    model: Annotated[str, Option("--model", metavar="MODEL", help="The model before fine-tuning.")],
    keep: Annotated[
        float, Option(metavar="FRACTION", help="The fraction of weight changes to keep.")
    ] = 0.1,
    force: Force = False,
) -> None:
    """Prune a fine-tuned model's weight changes with FAPM.

    FAPM keeps the changes that contribute least to catastrophic forgetting, and reverts the rest.
    """
    from megadistill.models.convert.pruning import prune_change

    with claimed(target) as directory:
        print(prune_change(source, model, directory, keep, force=force))


@command(convert, example="convert merge runs/a/export runs/b/export merged/ --model BASE")
def merge(  # noqa: PLR0913 - one for each option
    sources: Annotated[
        list[str], Argument(metavar="SOURCE", help="Two or more models of the same architecture.")
    ],
    target: Target,
    weight: Annotated[
        list[float] | None,
        Option(
            metavar="NUMBER",
            help="A model's weight in the average. Repeat it for each model, in order. By default "
            "all weights are equal.",
        ),
    ] = None,
    model: Annotated[
        str | None,
        Option(
            "--model",
            metavar="MODEL",
            help="The base model that all were fine-tuned from. Selects TIES instead of averaging.",
        ),
    ] = None,
    keep: Annotated[
        float | None,
        Option(
            metavar="FRACTION",
            help="For TIES, the fraction of each model's changes to keep. Defaults to 0.2.",
        ),
    ] = None,
    scale: Annotated[
        float | None,
        Option(
            metavar="NUMBER",
            help="For TIES, the factor (lambda) on the merged change. Defaults to 1.",
        ),
    ] = None,
    force: Force = False,
) -> None:
    """Merge several models by weighted averaging or with TIES."""
    from megadistill.models.convert.merging import merge_linear, merge_ties

    ties = {name: value for name, value in (("keep", keep), ("scale", scale)) if value is not None}
    if model is None and ties:
        raise ValueError(
            f"--{next(iter(ties))}: this option applies only to a TIES merge. Pass the base model "
            "with --model."
        )
    if model is None:
        with claimed(target) as directory:
            print(merge_linear(sources, directory, weight, force=force))
    elif weight:
        raise ValueError(
            "--weight: cannot be combined with --model, which selects TIES. Pass only one of them."
        )
    else:
        with claimed(target) as directory:
            print(merge_ties(sources, model, directory, force=force, **ties))
