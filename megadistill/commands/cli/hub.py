"""Commands that download models from the Hugging Face Hub and upload them to it."""

from pathlib import Path
from typing import Annotated

from typer import Argument, Option

from megadistill.commands.cli.application import app, command, echo

SMALL_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac"
"""The model of the CPU-scale examples, pinned to a revision."""
SMALL_ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
"""The sentence encoder of the CPU-scale refinements."""


@command(app, example=["download", "download Qwen/Qwen3-8B"])
def download(
    names: Annotated[
        list[str] | None,
        Argument(
            metavar="MODEL",
            help="Hub names (ORG/NAME or ORG/NAME@REVISION) or directories. By default, the "
            "three small models that the CPU-scale examples use.",
        ),
    ] = None,
) -> None:
    """Download models into the Hugging Face cache.

    This prints each model's directory. Run it before `train` or `submit`, on a machine that has
    network access and shares HF_HOME with the compute nodes.
    """
    from megadistill.config.documents import DEFAULT_CHECKER
    from megadistill.models.resolve import resolve_model

    for name in names or (SMALL_MODEL, SMALL_ENCODER, DEFAULT_CHECKER):
        print(resolve_model(name))


@command(app, example="push runs/camopd_medical/export my-org/my-model --dry-run")
def push(
    model: Annotated[
        str, Argument(metavar="EXPORT", help="A model directory, such as RUN/export.")
    ],
    name: Annotated[str, Argument(metavar="ORG/NAME", help="The repository to upload to.")],
    private: Annotated[
        bool,
        Option(
            "--private/--public",
            help="Without --public, a new repository is private, and a public one is refused.",
        ),
    ] = True,
    dry_run: Annotated[
        bool, Option("--dry-run", help="List the files without uploading them.")
    ] = False,
) -> None:
    """Upload a model to the Hugging Face Hub.

    Only the model's own files are uploaded. They include the model card, README.md, so review that
    file first. A model can reveal the rows that it was trained on.
    """
    from megadistill.models.convert.pushing import push_model

    echo("\n".join(push_model(Path(model), name, private=private, dry_run=dry_run)))
