"""Arguments and options that several commands share."""

from typing import Annotated

from typer import Argument, Option

Source = Annotated[str, Argument(metavar="CONFIG", help="A YAML config file.")]
RunOrSource = Annotated[
    str, Argument(metavar="CONFIG", help="A YAML config file, or a run directory.")
]
Overrides = Annotated[
    list[str] | None,
    Argument(
        metavar="KEY=VALUE",
        help="Config overrides, such as batch.size=64, or YAML files to merge into the config.",
    ),
]
Run = Annotated[str, Argument(metavar="RUN", help="A run directory, such as runs/camopd_medical.")]
WorkDirectory = Annotated[
    str,
    Argument(
        metavar="DIR", help="The directory of a run, campaign, study, evaluation or refinement."
    ),
]
Wait = Annotated[bool, Option("--wait", help="Wait for the submitted Slurm jobs to end.")]
Local = Annotated[bool, Option("--local", help="Run on this machine instead of under Slurm.")]
AdapterRank = Annotated[
    int | None,
    Option(
        metavar="R",
        help="Also write a LoRA adapter of this rank, at most 512, that PEFT loads and vLLM serves "
        "on the base model.",
    ),
]
Seed = Annotated[int | None, Option(metavar="N", help="The random seed. Defaults to 0.")]
Nodes = Annotated[
    int | None, Option(min=1, metavar="N", help="Run under Slurm on this many nodes.")
]
Gpus = Annotated[
    int | None,
    Option(
        min=0,
        max=64,
        metavar="N",
        help="GPUs per node, or 0 for CPUs. On this machine, the default is all of its GPUs.",
    ),
]
Cluster = Annotated[
    str | None, Option(metavar="FILE", help="Run under Slurm with this site profile.")
]
Base = Annotated[
    str | None,
    Option(
        metavar="MODEL",
        help="The model that it was fine-tuned from. Defaults to the one that its adapter config "
        "or model card names.",
    ),
]
Metric = Annotated[
    str | None,
    Option(
        metavar="RULE",
        help="How answers are scored: exact_match, token_f1, numeric, regex, json_fields, "
        "label_set, multiple_choice, math_result, verdict, tool_calls, sql, code, entities, "
        "tag_sequence, chrf, edits, per_row, or your own function as package.module:name. By "
        "default, it is chosen from the reference answers.",
    ),
]
Pattern = Annotated[
    str | None,
    Option(metavar="REGEX", help="The part of an answer to compare. It implies --metric regex."),
]
FINE_TUNE_HELP = "The fine-tuned model or adapter, or an output directory or config to resume."
