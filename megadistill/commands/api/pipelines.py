"""`recover` and `specialize`, which turn a model and its data into a better model and a report."""

import os
from collections.abc import Sequence
from typing import Literal

from megadistill.config.intent import ScopeName
from megadistill.config.loading import Overrides
from megadistill.config.pipelines import (
    Fp8Scaling,
    PipelineConfig,
    RecoverConfig,
    SpecializeConfig,
    WandbMode,
)
from megadistill.migrations.directories.pipelines import current_record, open_pipeline
from megadistill.recipes.pipeline.inputs.request import (
    ClusterOptions,
    PathLike,
    PipelineRequest,
    file_source,
    metric_settings,
    pipeline_config,
)
from megadistill.recipes.pipeline.report.outcome import Outcome as Outcome
from megadistill.recipes.pipeline.running import (
    checked_record,
    run_pipeline,
    stored_outcome,
)


def recover(  # noqa: PLR0913 - each is an option of the command
    specialist: PathLike,
    *,
    base: PathLike | None = None,
    domain: PathLike | None = None,
    minutes: float | None = None,
    output: PathLike | None = None,
    domain_test: PathLike | None = None,
    general: PathLike | None = None,
    metric: str | None = None,
    pattern: str | None = None,
    system_prompt: str | None = None,
    prompt_format: PathLike | None = None,
    max_domain_drop: float | None = None,
    method: Literal["auto", "fit", "average", "camopd"] | None = None,
    mixed_use: bool | None = None,
    adapter_rank: int | None = None,
    scope: ScopeName | None = None,
    changed_abilities: Sequence[str] | None = None,
    fp8: Fp8Scaling | None = None,
    wandb: WandbMode | None = None,
    seed: int | None = None,
    nodes: int | None = None,
    gpus: int | None = None,
    cluster: PathLike | None = None,
    local: bool = False,
    wait: bool = False,
    dry_run: bool = False,
    overrides: Overrides = (),
) -> Outcome | None:
    """Give a fine-tuned model its general ability back, like `megadistill recover`.

    Calling it again resumes the work, or returns the stored outcome. Call it from the main thread.

    Args:
        specialist: The fine-tuned model or adapter. It may also be a YAML config, or the output
            directory of an earlier call.
        base: The model that it was fine-tuned from. By default, the one that its adapter config or
            model card names.
        domain: A file of prompts from its domain, preferably with answers, or the documents that it
            has learned. By default, prompts are sampled from the specialist.
        minutes: A time limit for the training. A later call with a larger one continues it.
        output: The directory of all results. The default is `runs/recover_NAME`.
        domain_test: Rows that the specialist has not seen, for the test.
        general: A file of your own general prompts. None are needed.
        metric: How answers are scored: a rule, or your own function as `package.module:name`. By
            default, it is chosen from the reference answers.
        pattern: The regular expression of the metric `regex`, which it implies.
        system_prompt: The system prompt of the domain rows that have none. By default, the one that
            the specialist's trainer recorded.
        prompt_format: The format that the specialist was trained on: a name such as `alpaca`, a
            text with `{prompt}`, or a Jinja file. By default, it follows from its trainer's files
            and the domain rows.
        max_domain_drop: The largest acceptable loss of domain score, as a fraction of the
            specialist's score. It decides `passed`. The default is 0.03.
        method: `auto`, the default, trains the specialist on the domain's answers and the base
            model's. `average` starts that from a weight average, `fit` only fits the two models,
            and `camopd` uses CaMOPD's loss, selection and schedule.
        mixed_use: Also teach the model to use the domain's answers in ordinary tasks. By default,
            that is done if the rows are facts, the base model cannot think and `minutes` is unset.
        adapter_rank: Also write and test a PEFT LoRA adapter of this rank, in `output/adapter`.
        scope: The replies that the fine-tune is meant to change: those to its kind of `requests`,
            which is the default, all under its `system_prompt`, or their voice `everywhere`.
        changed_abilities: The abilities that were changed on purpose, such as `thinking`.
        fp8: Train in FP8, with `blockwise` or `current` scaling. CPUs only emulate it.
        wandb: Log the training to Weights & Biases, `online` or `offline`.
        seed: The random seed of sampling and training.
        nodes: Run under Slurm on this many nodes.
        gpus: GPUs per node. On this machine, the default is all of them.
        cluster: A site profile. It implies Slurm.
        local: Run on this machine, even if the settings ask for Slurm.
        wait: Wait for the Slurm jobs to end.
        dry_run: Only print the configs and the plan of each run, and return None.
        overrides: Other settings, as a dict of dotted keys or a list of `KEY=VALUE` strings and
            YAML files.

    Returns:
        The outcome, whose `passed` is False if the model misses a limit. None if the work continues
        in Slurm jobs.

    Raises:
        ValueError: An input is invalid or differs from the stored work's, or a stage failed.
    """
    settings = {
        "base": base,
        "domain.source": file_source(domain),
        "domain.test": file_source(domain_test),
        "domain.metric": metric_settings(metric, pattern),
        "general": file_source(general),
        "minutes": minutes,
        "output": output,
        "system_prompt": system_prompt,
        "prompt_format": prompt_format,
        "max_domain_drop": max_domain_drop,
        "adapter_rank": adapter_rank,
        "method": method,
        "mixed_use.enabled": mixed_use,
        "scope": scope,
        "changed_abilities": changed_abilities,
        "fp8": fp8,
        "wandb": wandb,
        "seed": seed,
    }
    placement = ClusterOptions(nodes=nodes, gpus=gpus, profile=cluster, local=local)
    request = PipelineRequest(
        target=specialist, settings=settings, placement=placement, overrides=overrides
    )
    if dry_run:
        from megadistill.recipes.pipeline.dry_run import print_plan  # noqa: PLC0415 - slow to import

        print_plan(RecoverConfig, request)
        return None
    return _run(pipeline_config(RecoverConfig, request), wait=wait)


def specialize(  # noqa: PLR0913 - each is an option of the command
    base: PathLike,
    *,
    data: PathLike | None = None,
    test: PathLike | None = None,
    rewriter: PathLike | None = None,
    fuser: PathLike | None = None,
    judges: Sequence[PathLike] = (),
    minutes: float | None = None,
    output: PathLike | None = None,
    general: PathLike | None = None,
    metric: str | None = None,
    pattern: str | None = None,
    system_prompt: str | None = None,
    method: Literal["auto", "fit", "raft", "sft"] | None = None,
    mixed_use: bool = False,
    scope: ScopeName | None = None,
    changed_abilities: Sequence[str] | None = None,
    fp8: Fp8Scaling | None = None,
    wandb: WandbMode | None = None,
    seed: int | None = None,
    nodes: int | None = None,
    gpus: int | None = None,
    cluster: PathLike | None = None,
    local: bool = False,
    wait: bool = False,
    dry_run: bool = False,
    overrides: Overrides = (),
) -> Outcome | None:
    """Fine-tune a model while keeping its general ability, like `megadistill specialize`.

    The arguments that are not listed here, the result and the errors are those of `recover`.

    Args:
        base: The instruction-tuned model. It may also be a YAML config, or the output directory of
            an earlier call.
        data: A file of questions and answers, or documents: a text column, or a folder of text and
            Markdown files. It is required unless `base` is such a config or directory.
        test: A separate file for the test.
        rewriter: The model that rewrites the answers in the base model's style. It selects RAFT.
        fuser: The strong model that merges each answer with its rewrite. It selects RAFT too.
        judges: The models that score the fused answers. The default is the fuser.
        output: The directory of all results. The default is `runs/specialize_NAME`.
        method: `auto`, the default, learns the answers while distilling from the base model. `fit`
            trains with SFT, and then fits that model and the base model. `raft` and `sft` train
            only on the domain, without refusals.
    """
    named = [judges] if isinstance(judges, str | os.PathLike) else judges
    settings = {
        "domain.source": file_source(data),
        "domain.test": file_source(test),
        "domain.metric": metric_settings(metric, pattern),
        "system_prompt": system_prompt,
        "rewriter": None if rewriter is None else os.fspath(rewriter),
        "fuser": fuser,
        "judges": [os.fspath(judge) for judge in named] or None,
        "general": file_source(general),
        "minutes": minutes,
        "output": output,
        "method": method,
        "mixed_use.enabled": mixed_use or None,
        "scope": scope,
        "changed_abilities": changed_abilities,
        "fp8": fp8,
        "wandb": wandb,
        "seed": seed,
    }
    placement = ClusterOptions(nodes=nodes, gpus=gpus, profile=cluster, local=local)
    request = PipelineRequest(
        target=base, settings=settings, placement=placement, overrides=overrides
    )
    if dry_run:
        from megadistill.recipes.pipeline.dry_run import print_plan  # noqa: PLC0415 - slow to import

        print_plan(SpecializeConfig, request)
        return None
    return _run(pipeline_config(SpecializeConfig, request), wait=wait)


def _run(config: PipelineConfig, *, wait: bool) -> Outcome | None:
    """Return the stored outcome, or else open the output directory and do the remaining work."""
    if (record := checked_record(config)) is not None:
        record = current_record(config, record)
        if (outcome := stored_outcome(config, record)) is not None:
            return outcome
        open_pipeline(config, record)
    return run_pipeline(config, wait=wait)
