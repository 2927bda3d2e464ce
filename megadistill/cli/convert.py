"""Verbs that make checkpoints of checkpoints, and publish them."""

import os
import shutil
from pathlib import Path
from typing import Annotated

from typer import Argument, Option

from megadistill.cli.verbs import app, family, verb

convert = family(
    "convert",
    "Hugging Face to Megatron and back; merging; FAPM's pruning.",
    example="convert megatron Qwen/Qwen3-8B ckpt/",
)

Target = Annotated[str, Argument(metavar="TARGET", help="directory to write; must not exist")]
MaxFileGb = Annotated[float, Option(metavar="GB", help="Size of one file.")]


def own(target: str) -> str:
    """The target; in a campaign's stage without what that has made there before.

    The stage is called again when it was killed before that was noted, or when what it needs is another.
    """
    from megadistill.launch.workflow.shards import OUTPUT
    from megadistill.support.hashing import content_hash

    if output := os.environ.get(OUTPUT):
        place = Path(target).absolute()
        mark = Path(output).parents[2] / f"made-{content_hash(str(place))}"
        if mark.exists():
            shutil.rmtree(place, ignore_errors=True)
        elif not place.exists():
            mark.touch()
    return target


@verb(convert, example="convert megatron Qwen/Qwen3-8B ckpt/")
def megatron(
    source: Annotated[str, Argument(help="Hugging Face directory, or name on the hub")],
    target: Target,
    max_file_gb: MaxFileGb = 5,
) -> None:
    """Hugging Face to Megatron's distributed checkpoint, in bounded memory."""
    from megadistill.convert.conversion import hf_to_megatron

    print(hf_to_megatron(source, own(target), max_file_bytes=max_file_gb * 1e9))


@verb(convert, example="convert hf ckpt/ out/ --model Qwen/Qwen3-8B")
def hf(
    source: Annotated[str, Argument(help="Megatron checkpoint")],
    target: Target,
    model: Annotated[
        str | None, Option(help="Gives configuration and tokenizer, if the source has none.")
    ] = None,
    max_file_gb: MaxFileGb = 5,
) -> None:
    """Megatron's distributed checkpoint to Hugging Face, in bounded memory."""
    from megadistill.convert.conversion import megatron_to_hf

    print(megatron_to_hf(source, own(target), model=model, max_shard_bytes=max_file_gb * 1e9))


@verb(convert, example="convert adapter runs/lora/export merged/")
def adapter(
    source: Annotated[str, Argument(help="directory of the peft library, or name on the hub")],
    target: Target,
) -> None:
    """An adapter (LoRA) merged into the base that it names, in bounded memory."""
    from megadistill.convert.peft_files import merge_adapter

    print(merge_adapter(source, own(target)))


@verb(convert, example="convert fapm runs/sft/export pruned/ --model Qwen/Qwen3-8B --keep 0.1")
def fapm(
    source: Annotated[str, Argument(help="the tuned model")],
    target: Target,
    model: Annotated[str, Option(help="The model before tuning.")],
    keep: Annotated[float, Option(help="Share of the changes that stay.")] = 0.1,
) -> None:
    """FAPM: the part of a tuned model's changes that is least to blame for forgetting."""
    from megadistill.convert.pruning import prune_change

    print(prune_change(source, model, own(target), keep))


@verb(convert, example="convert merge runs/a/export runs/b/export merged/ --model BASE")
def merge(
    sources: Annotated[list[str], Argument(help="the models, at least two")],
    target: Target,
    weight: Annotated[
        list[float] | None, Option(help="Of each model in turn; without it all count alike.")
    ] = None,
    model: Annotated[
        str | None, Option(help="What all were tuned from: TIES instead of the weighted mean.")
    ] = None,
    keep: Annotated[
        float | None,
        Option(help="TIES: share of each model's changes that stays, 0.2 if not given."),
    ] = None,
    scale: Annotated[
        float | None,
        Option(help="TIES: lambda, which multiplies the merged change, 1 if not given."),
    ] = None,
) -> None:
    """One model out of several of one shape: the weighted mean, or TIES against a base."""
    from megadistill.convert.merging import merge_linear, merge_ties

    ties = {name: value for name, value in (("keep", keep), ("scale", scale)) if value is not None}
    if model is None and ties:
        raise ValueError(
            f"--{next(iter(ties))}: found it without --model, expected TIES's base, too"
        )
    if model is None:
        print(merge_linear(sources, own(target), weight))
    elif weight:
        raise ValueError("--weight: found it beside --model, expected one of them: TIES has none")
    else:
        print(merge_ties(sources, model, own(target), **ties))


@verb(app, example="push runs/camopd_medical/export my-org/my-model --private --dry-run")
def push(
    model: Annotated[str, Argument(metavar="EXPORT", help="a model's directory, e.g. RUN/export")],
    name: Annotated[str, Argument(metavar="ORG/NAME", help="what it is to be called on the hub")],
    private: Annotated[bool, Option("--private", help="For your organisation alone.")] = False,
    dry_run: Annotated[bool, Option("--dry-run", help="Only list what would be uploaded.")] = False,
) -> None:
    """Upload a model to the Hugging Face hub, with its card, README.md: read that first."""
    from megadistill.convert.pushing import push_model

    print("\n".join(push_model(Path(model), name, private=private, dry_run=dry_run)))
