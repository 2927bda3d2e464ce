"""Commands that choose every setting, and turn a model and its data into a better model."""

from typing import Annotated, Any, Literal

from typer import Argument, Option

from megadistill.commands.cli.application import app, command
from megadistill.commands.cli.arguments import (
    FINE_TUNE_HELP,
    AdapterRank,
    Base,
    Cluster,
    Gpus,
    Local,
    Metric,
    Nodes,
    Pattern,
    Seed,
    Wait,
)
from megadistill.commands.cli.intent_options import ChangedAbilities, Scope
from megadistill.commands.cli.prompt_options import PromptFormat, SystemPrompt

Settings = Annotated[
    list[str] | None,
    Argument(
        metavar="KEY=VALUE",
        help="Other settings, or YAML files to merge. For example, domain.source.answer=FIELD "
        "names the answers, and ifeval=N sets the number of IF-Eval prompts in the test.",
    ),
]
Minutes = Annotated[
    float | None,
    Option(
        metavar="N",
        help="Shorten the training to at most N minutes. Rerun with a larger N to continue it.",
    ),
]
Test = Annotated[
    str | None,
    Option(metavar="FILE", help="Separate rows for the test. By default, some are held out."),
]
MIXED_USE_HELP = (
    "Also teach the model to use the domain's answers in ordinary tasks, such as a letter, a JSON "
    "object or a tool call."
)
MixedUse = Annotated[bool, Option("--mixed-use", help=MIXED_USE_HELP)]
Fp8 = Annotated[
    Literal["blockwise", "current"] | None,
    Option(help="Train in FP8 with this scaling. It needs Hopper GPUs, and CPUs only emulate it."),
]
Wandb = Annotated[
    Literal["off", "offline", "online"] | None,
    Option(help="Log the training to Weights & Biases. wandb_project=NAME sets the project."),
]
DryRun = Annotated[
    bool, Option("--dry-run", help="Only print the configs, and the plan of each run.")
]
General = Annotated[
    str | None,
    Option(metavar="FILE", help="Your own general prompts. By default, none are needed."),
]


@command(
    app,
    example=[
        "recover my/specialist --base org/instruct --domain my.jsonl --minutes 120",
        "recover my/specialist --domain my.jsonl --cluster site.yaml --gpus 8",
        "recover runs/recover_specialist",
    ],
)
def recover(  # noqa: PLR0913 - each is an option
    specialist: Annotated[str, Argument(metavar="SPECIALIST", help=FINE_TUNE_HELP)],
    overrides: Settings = None,
    base: Base = None,
    domain: Annotated[
        str | None,
        Option(
            metavar="FILE",
            help="Prompts from its domain, preferably with answers, or a file or folder of "
            "documents. By default, prompts are sampled from the specialist.",
        ),
    ] = None,
    minutes: Minutes = None,
    output: Annotated[
        str | None,
        Option(metavar="DIR", help="Where to write everything. Defaults to runs/recover_NAME."),
    ] = None,
    domain_test: Annotated[
        str | None,
        Option(
            metavar="FILE",
            help="Rows that the specialist has not seen, for the test. By default, "
            "some of --domain are held out.",
        ),
    ] = None,
    general: General = None,
    metric: Metric = None,
    pattern: Pattern = None,
    system_prompt: SystemPrompt = None,
    prompt_format: PromptFormat = None,
    max_domain_drop: Annotated[
        float | None,
        Option(
            min=0,
            metavar="FRACTION",
            help="The largest acceptable loss of domain score, as a fraction of the specialist's "
            "score. It decides the exit code, and defaults to 0.03.",
        ),
    ] = None,
    method: Annotated[
        Literal["auto", "fit", "average", "camopd"] | None,
        Option(
            help="auto, the default, trains the specialist on the domain's answers and the base "
            "model's. average starts that from a weight average, fit only fits the two models, and "
            "camopd uses CaMOPD's loss, selection and schedule."
        ),
    ] = None,
    mixed_use: Annotated[
        bool | None,
        Option(
            "--mixed-use/--no-mixed-use",
            help=f"{MIXED_USE_HELP} By default, this is done if the rows are facts, the base "
            "model cannot think and --minutes is unset.",
        ),
    ] = None,
    adapter_rank: AdapterRank = None,
    scope: Scope = None,
    changed_abilities: ChangedAbilities = None,
    fp8: Fp8 = None,
    wandb: Wandb = None,
    seed: Seed = None,
    nodes: Nodes = None,
    gpus: Gpus = None,
    cluster: Cluster = None,
    local: Local = False,
    wait: Wait = False,
    dry_run: DryRun = False,
) -> int:
    """Give a fine-tuned model its general ability back.

    This writes a campaign to DIR/configs and runs it. The specialist is trained on its domain while
    the base model teaches all other requests. The model goes to DIR/model, with a report in
    DIR/report.html. It runs on this machine unless you pass --nodes or --cluster. If it is
    interrupted, run it again to resume.

    probes=N sets the number of items in each ability probe. probes=0 checks no abilities, and
    ifeval=0 skips IF-Eval.

    The exit code is 0 if the model meets its limits or jobs were submitted, 1 if it clearly misses
    one, and 2 if an input is invalid or a stage fails.
    """
    return _run("recover", locals())


@command(
    app,
    example=[
        "specialize org/instruct --data my.jsonl --minutes 120",
        "specialize org/instruct --data my.jsonl --method fit",
        "specialize org/instruct --data my.jsonl --rewriter org/large --cluster site.yaml",
    ],
)
def specialize(  # noqa: PLR0913 - each is an option
    base: Annotated[
        str,
        Argument(
            metavar="BASE",
            help="The instruction-tuned model, or an output directory or config to resume.",
        ),
    ],
    overrides: Settings = None,
    data: Annotated[
        str | None,
        Option(
            metavar="FILE",
            help="The questions and answers to learn, or a file or folder of documents. Required "
            "unless resuming.",
        ),
    ] = None,
    test: Test = None,
    rewriter: Annotated[
        str | None,
        Option(
            metavar="MODEL",
            help="Train with RAFT, on answers that this model rewrites. --method raft uses BASE if "
            "it has 1.5B parameters or more.",
        ),
    ] = None,
    fuser: Annotated[
        str | None,
        Option(
            metavar="MODEL",
            help="Train with RAFT, and let this strong model merge each answer with its rewrite. "
            "For an endpoint, set fuser.base_url=URL and fuser.model=NAME instead.",
        ),
    ] = None,
    judges: Annotated[
        list[str] | None,
        Option(
            "--judge",
            metavar="MODEL",
            help="A model that scores the fused answers. Repeat it for several. Defaults to "
            "the fuser.",
        ),
    ] = None,
    minutes: Minutes = None,
    output: Annotated[
        str | None,
        Option(metavar="DIR", help="Where to write everything. Defaults to runs/specialize_NAME."),
    ] = None,
    general: General = None,
    metric: Metric = None,
    pattern: Pattern = None,
    system_prompt: Annotated[
        str | None, Option(metavar="TEXT", help="A system prompt for the rows that have none.")
    ] = None,
    method: Annotated[
        Literal["auto", "fit", "raft", "sft"] | None,
        Option(
            help="auto, the default, learns the answers while distilling from BASE. fit trains "
            "with SFT, and then fits that model and BASE. raft and sft train only on your rows, "
            "without refusals."
        ),
    ] = None,
    mixed_use: MixedUse = False,
    scope: Scope = None,
    changed_abilities: ChangedAbilities = None,
    fp8: Fp8 = None,
    wandb: Wandb = None,
    seed: Seed = None,
    nodes: Nodes = None,
    gpus: Gpus = None,
    cluster: Cluster = None,
    local: Local = False,
    wait: Wait = False,
    dry_run: DryRun = False,
) -> int:
    """Fine-tune a model on your data while keeping its general ability.

    By default, one run learns your answers while BASE teaches general requests and refusals. The
    model is written to DIR/model, with a report in DIR/report.html. It runs on this machine unless
    you pass --nodes or --cluster. If it is interrupted, run it again to resume.

    The exit code is 0 if the model meets its limits or jobs were submitted, 1 if it clearly misses
    one, and 2 if an input is invalid or a stage fails.
    """
    return _run("specialize", locals())


def _run(name: str, options: dict[str, Any]) -> int:
    """Pass the given options to the function of the same name, and report its outcome."""
    from megadistill.commands.api import pipelines

    given = {key: value for key, value in options.items() if value is not None}
    outcome = getattr(pipelines, name)(**given)
    if outcome is None:
        return 0
    print(f"\n{outcome.summary}")
    from megadistill.recipes.pipeline.running import is_own_job

    # The job that only prints the result has not failed if the model has.
    return int(not (outcome.passed or is_own_job(outcome.report.parent)))
