"""Commands that write a first config and estimate what a run will need."""

from pathlib import Path
from typing import Annotated, Literal

from typer import Argument, Option

from megadistill.commands.cli.application import app, command
from megadistill.commands.cli.arguments import Overrides, RunOrSource
from megadistill.commands.cli.fitting import show_plan
from megadistill.common.utils.own_process import import_tokenizers_only
from megadistill.config import RunConfig, kind_of, load
from megadistill.trainer.planning.hardware import HardwareName

Kind = Literal["camopd", "mopd", "raft", "sft", "anchored", "replayed"]
Budget = Annotated[
    float | None,
    Option(min=0, metavar="GPU_HOURS", help="Also show what fits in this many GPU-hours."),
]


@command(app, example="plan configs/camopd/medical.yaml --hardware h200 --price 2.5")
def plan(  # noqa: PLR0913 - each is an option
    config: RunOrSource,
    overrides: Overrides = None,
    hardware: Annotated[
        HardwareName | None,
        Option(
            metavar="NAME",
            help="The hardware to model: h100, h200, a100, a100-40gb, l40s, a40, rtx4090, l4 or "
            "cpu. By default, GPUs follow from cluster.gpu_type, or else are H100s.",
        ),
    ] = None,
    prompt_tokens: Annotated[
        int | None,
        Option(
            min=1,
            metavar="N",
            help="The mean prompt length. By default it is measured, if the data is available.",
        ),
    ] = None,
    response_tokens: Annotated[
        int | None,
        Option(
            min=1,
            metavar="N",
            help="The mean response length before rollout.max_tokens cuts it. By default it is "
            "taken from the run's rollouts or the data's answers, or else assumed.",
        ),
    ] = None,
    price: Annotated[
        float | None, Option(min=0, metavar="AMOUNT", help="The price of one GPU-hour.")
    ] = None,
    rates: Annotated[
        str | None,
        Option(
            metavar="FILE",
            help="The verify.json of a GPU node. Its GPU and measured rates replace the assumed "
            "ones.",
        ),
    ] = None,
    budget: Budget = None,
) -> int:
    """Estimate a run's memory, time and cost.

    The figures come from an analytical model, and nothing is trained. On GPUs, other numbers of
    GPUs are compared too. For a run directory, the estimates use the run's response lengths, and
    are shown next to its measurements. CONFIG may also describe a fit.

    The exit code is 1 if the config does not fit in memory, or a model does not support
    its layout or its token limits.
    """
    kind = "run" if Path(config).is_dir() else kind_of(config)
    if kind not in ("run", "fit"):
        raise ValueError(
            f"{config}: found a config of `{kind}`, but `plan` estimates only a run or a fit. To "
            "validate it, use `megadistill config check`."
        )
    if kind == "fit":
        from megadistill.commands.api.fitting import fit_config

        if prompt_tokens or response_tokens:
            option = "--prompt-tokens" if prompt_tokens else "--response-tokens"
            raise ValueError(f"{option}: does not apply to a fit. Set `tokens` instead.")
        if rates is not None:
            raise ValueError("--rates: does not apply to a fit, whose speed `verify` does not time")
        if budget is not None:
            raise ValueError("--budget: does not apply to a fit")
        return show_plan(fit_config([config], (), {}, overrides or ()), hardware, price)
    from megadistill.commands.cli.working_directory import in_working_directory
    from megadistill.launch.rundir import RunDir
    from megadistill.trainer.planning import plan as planning
    from megadistill.trainer.planning.costs import check_budget

    run = RunDir(Path(config).absolute()) if Path(config).is_dir() else None
    settings = load(RunConfig, run.config_file if run else config, overrides or ())
    if not settings.data.needs_torch:
        import_tokenizers_only()
    report = None if rates is None else Path(rates).absolute()
    with in_working_directory(run, settings):
        job = planning.make_job(
            settings,
            hardware,
            prompt_tokens=prompt_tokens,
            response_tokens=response_tokens,
            rates=report,
            earlier=run or RunDir.of(settings),
        )
    check_budget(job, budget)
    return 0 if planning.show_plan(job, price, run, budget) else 1


@command(
    app, example="new camopd --student my/specialist --general org/base --domain-prompts my.jsonl"
)
def new(  # noqa: PLR0913 - each is an option
    kind: Annotated[
        Kind,
        Argument(metavar="KIND", help="The method: camopd, mopd, replayed, raft, anchored or sft."),
    ],
    student: Annotated[
        str,
        Option(
            metavar="MODEL",
            help="The model to train: your fine-tuned model for camopd, mopd and replayed, or a "
            "base model for raft, anchored and sft.",
        ),
    ],
    domain_prompts: Annotated[
        list[str],
        Option(
            metavar="FILE",
            help="Your domain's prompts, with answers for raft, anchored and sft. Repeat it for "
            "more files.",
        ),
    ],
    general: Annotated[
        str | None,
        Option(
            metavar="MODEL",
            help="The model whose general ability to preserve. camopd, mopd and replayed need the "
            "student's base model here. For raft and anchored, it defaults to the student. Not "
            "used by sft.",
        ),
    ] = None,
    general_prompts: Annotated[
        list[str] | None,
        Option(
            metavar="FILE",
            help="General-purpose prompts. Repeat it for more files. The default is a small set "
            "that is model-written and unreviewed.",
        ),
    ] = None,
    nodes: Annotated[int, Option(min=1, metavar="N", help="The number of nodes.")] = 1,
    gpus: Annotated[
        int, Option(min=0, max=64, metavar="N", help="GPUs per node, or 0 to train on CPU.")
    ] = 0,
    hardware: Annotated[
        HardwareName | None,
        Option(metavar="NAME", help="The GPU type, as for `plan`. Defaults to h100."),
    ] = None,
    campaign: Annotated[
        bool,
        Option(
            "--campaign",
            help="For raft, write a campaign that refines the answers, trains RAFT and SFT, and "
            "compares both with the student.",
        ),
    ] = False,
    fuser: Annotated[
        str | None,
        Option(
            metavar="MODEL",
            help="With --campaign, a strong model that merges each answer with its rewrite and "
            "judges the result. Without one, the rewrites are used as they are.",
        ),
    ] = None,
    budget: Budget = None,
) -> None:
    """Generate a config for your own model, data and hardware.

    This prints a commented YAML config whose parallel layout is estimated to fit in memory.
    A run's last comments give its cost, and the cheapest and the fastest number of GPUs.
    Redirect it to a file, and pass that file to `train` or `submit`, or to `campaign submit`.
    """
    from megadistill.trainer.planning.new import NewRunOptions, new_run

    wishes = NewRunOptions(
        kind=kind,
        student=student,
        general=general,
        domain_prompts=domain_prompts,
        general_prompts=general_prompts or (),
        nodes=nodes,
        gpus=gpus,
        hardware=hardware,
        budget=budget,
    )
    if campaign and budget is not None:
        raise ValueError("--budget: applies to a single run. Remove it or --campaign.")
    if campaign:
        from megadistill.trainer.planning.new_campaign import new_campaign

        print(new_campaign(wishes, fuser), end="")
    elif fuser is not None:
        raise ValueError("--fuser: only a campaign refines answers. Add --campaign.")
    else:
        print(new_run(wishes), end="")
