"""The choices and caveats in the report of `specialize`."""

import os
from collections.abc import Iterator, Mapping
from operator import attrgetter
from pathlib import Path
from statistics import fmean

from megadistill.config import RunConfig
from megadistill.config.data import FileSource
from megadistill.config.pipelines import SpecializeConfig
from megadistill.data.records import Record
from megadistill.data.sources import source_records
from megadistill.data.tokens.controls import UnreadableTextError
from megadistill.data.tokens.direct_answers import direct_text, thinking_off
from megadistill.data.tokens.tokenizer import chat_options, generation_ids, load_tokenizer
from megadistill.fitting.summary import FitSummary
from megadistill.pipelines.context import Context
from megadistill.pipelines.outcome import best_model_setting
from megadistill.pipelines.report.findings import Candidate, Choice
from megadistill.pipelines.specialize.plan import RUNS, Method, SpecializationPlan, row_limit
from megadistill.pipelines.specialize.refining import Refined, RewriterChoice

SHARED_SETTINGS = ("steps", "batch.size", "optimizer.lr")
INSPECTED_ROWS = 16
OTHER_MODE = (
    "Answers without a thought are trained with thinking off, which teaches no empty thought. The "
    "model is scored with thinking on, where it may show less of what it learned, and plain SFT "
    "can still stop its thinking. If you will use it with thinking off, choose another --output "
    "and add enable_thinking=false."
)
NO_TIME_FOR_RAFT = "RAFT was left out to end on time."
NO_ROOM_FOR_RAFT = "RAFT is left out, because it does not fit in memory. Raise --gpus or --nodes."


def refinement_choice(rewriter: RewriterChoice, refined: Refined | None) -> Choice:
    """Describe the refinement, or why there was none."""
    if refined is None:
        value = "Skipped; RAFT trains on the original answers"
        return Choice(setting="Refinement", value=value, reason=rewriter.reason)
    reason = f"{rewriter.reason} An answer stays as it is unless its rewrite passes the filter."
    if not refined.is_fused:
        reason += " The paper's fusion step, which needs a strong model and judges, is left out."
    value = f"{refined.num_changed:,} of {refined.num_rows:,} answers rewritten"
    return Choice(setting="Refinement", value=value, reason=reason)


def training_choices(
    config: SpecializeConfig,
    plan: SpecializationPlan,
    method: Method,
    run: RunConfig,
    *,
    steps: int,
    rows: int,
) -> Iterator[Choice]:
    """Describe a run from its file, which was written with `steps` and may have been edited."""
    name = method.upper()

    def reason(key: str, default: str, *, is_edited: bool) -> str:
        if is_edited:
            return f"It was edited in configs/{method}.yaml."
        return default if getattr(config, key) is None else f"It was set with `{key}`."

    amount = "Up to a cap: one epoch, three of a small file, or ten of facts."
    if config.minutes is not None:
        amount = "Within the time budget: one epoch, three of a small file, or ten of facts."
    yield Choice(
        setting=f"Training of {name}",
        value=f"{run.steps:,} steps of {run.batch.size} examples, from {rows:,} rows",
        reason=f"{reason('steps', amount, is_edited=run.steps != steps)} The run sees "
        f"{run.steps * run.batch.size:,} examples.",
    )
    has_adapters = plan.layouts[method].has_adapters
    by_size = "It follows from the model's size: 1e-4 up to 135M, and the paper's 5e-6 from 3B on."
    yield Choice(
        setting=f"Learning rate of {name}",
        value=f"{run.optimizer.lr:.1e}",
        reason=reason(
            "learning_rate",
            by_size + has_adapters * " Adapters get ten times as much.",
            is_edited=run.optimizer.lr != plan.rate(method, config),
        ),
    )
    sizes = {key: getattr(run.parallel, key) for key in ("tp", "pp", "cp", "dp")}
    parallel = ", ".join(f"{key} {size}" for key, size in sizes.items() if size is not None)
    layout = f"Trainers: {parallel}"
    if method == "raft":
        assert run.rollout is not None
        layout += f". Engines: {run.rollout.engines}"
        yield Choice(
            setting="Response length",
            value=f"Up to {run.rollout.max_tokens} tokens",
            reason=reason(
                "max_tokens",
                "It follows from the length of the answers, with a cap that is lower on CPUs.",
                is_edited=run.rollout.max_tokens != plan.response_tokens,
            ),
        )
    yield Choice(
        setting=f"Layout of {name}",
        value=layout,
        reason="It has the shortest modeled step among the layouts that fit in memory."
        + has_adapters * " It trains LoRA adapters, since no other fits.",
    )


def fit_choice(fit: Candidate, sft: Candidate, summary: FitSummary) -> Choice:
    """Describe the best fit and its rows."""
    domain, general = summary.teachers
    reason = (
        f'Each layer was solved to act like "{sft.label}" on {domain.rows:,} domain rows, and like '
        f"the base model on {general.rows:,} general rows."
    )
    return Choice(setting="Fit", value=fit.label, reason=reason)


def skipped_fit_choice(sft: Candidate) -> Choice:
    """Say why the best SFT model was not fitted."""
    reason = "No SFT checkpoint qualifies, so a fit would have nothing to keep."
    if sft.rejection is None:
        reason = f"With a general KL of {sft.general_kl:z.3f}, SFT has lost nothing measurable."
    return Choice(setting="Fit", value="Skipped", reason=reason)


def checkpoint_choice(method: str, candidate: Candidate, root: Path) -> Choice:
    """Say which of a method's models was tested, and where it is."""
    among = "those that qualify" if candidate.rejection is None else "the method's models"
    why = "does best on the validation rows"
    if method in ("fit", "mixed") and candidate.rejection is None:
        why = "best combines the domain and general ability on the validation rows,"
    return Choice(
        setting=best_model_setting(method),
        value=os.path.relpath(candidate.path, root),
        reason=f"It {why} among {among}. The path is relative to the output directory.",
    )


def plan_caveats(
    config: SpecializeConfig, context: Context, plan: SpecializationPlan
) -> Iterator[str]:
    """Yield the warnings that are known before any training."""
    yield from length_caveats(context, plan)
    if "raft" in RUNS[config.method] and "raft" not in plan.layouts:
        yield NO_ROOM_FOR_RAFT
    if validates_in_another_mode(context):
        yield OTHER_MODE


def length_caveats(context: Context, plan: SpecializationPlan) -> Iterator[str]:
    """Yield what the length limits leave out."""
    prompts = context.domain.prompt_tokens
    answers = context.domain.answer_tokens
    limit = row_limit(context.machine, plan.response_tokens)
    if prompts.longest > plan.sizes.prompt_tokens or prompts.longest + answers.longest > limit:
        yield (
            "Some rows may be too long to train on. A prompt may have "
            f"{plan.sizes.prompt_tokens:,} tokens, and {limit:,} with its answer. The runs' logs "
            "count the rows that they drop."
        )
    if context.domain.knowledge and plan.steps * plan.batch_size < context.domain.train.count:
        yield (
            f"Training sees at most {plan.steps * plan.batch_size:,} of the "
            f"{context.domain.train.count:,} rows, and cannot teach the facts of the others, on "
            "which the models are also scored. Raise `steps`."
        )
    if not measures_whole_answers(context):
        yield (
            f"Only the first {plan.sizes.answer_tokens:,} tokens of each answer are scored, and "
            "many references are longer. Whether a model ends its answers was not checked."
        )


def validates_in_another_mode(context: Context) -> bool:
    """Return whether most answers are trained with thinking off, but scored with thinking on."""
    if context.is_legacy:
        return False
    config = context.workspace.config
    tokenizer = load_tokenizer(config.base)

    def is_switched(row: Record) -> bool:
        if direct_text(row.conversation[-1]) is None:
            return False
        scored = chat_options(row, config.enable_thinking, config.date)
        try:
            trained_ids = generation_ids(row.messages, tokenizer, thinking_off(scored))
            return trained_ids != generation_ids(row.messages, tokenizer, scored)
        except UnreadableTextError:  # A template may refuse to turn thinking off.
            return False

    source = FileSource(path=str(context.domain.validation.path), limit=INSPECTED_ROWS)
    return fmean(map(is_switched, source_records(source))) > 0.5


def measures_whole_answers(context: Context) -> bool:
    """Return whether nearly all references fit in the length limit of a measured answer."""
    return context.sizes.answer_tokens >= context.domain.answer_tokens.p95


def comparison_caveats(runs: Mapping[Method, RunConfig], plan: SpecializationPlan) -> Iterator[str]:
    """Yield the ways in which the two runs differ, apart from their loss."""
    if len(runs) < 2:
        return
    differences = []
    for key in SHARED_SETTINGS:
        raft, sft = (attrgetter(key)(runs[method]) for method in ("raft", "sft"))
        if raft != sft:
            differences.append(f"`{key}` is {raft} for RAFT and {sft} for SFT")
    if differences:
        text = f"The runs differ in more than their loss: {', and '.join(differences)}."
        if plan.smaller_raft is not None:
            text += " RAFT's steps cost more, so it gets fewer. Set `steps` to give both the same."
        yield text


def refinement_caveats(refined: Refined | None) -> Iterator[str]:
    """Yield what the refinement means for the results."""
    if refined is None:
        return
    if refined.num_changed:
        yield (
            "The domain score compares with the original answers, but RAFT trained on rewritten "
            "ones. That favors models that were trained on the original wording."
        )
    else:
        yield (
            "No rewrite passed the checks, so RAFT trained on the original answers. The reasons "
            "are in runs/refine/summary.json."
        )
