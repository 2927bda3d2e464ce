"""The sentences in which `recover` explains its choices and its result."""

from collections.abc import Iterable, Mapping

from megadistill.config import RunConfig
from megadistill.config.pipelines import RecoverConfig
from megadistill.evaluate.abilities.refusal_answers import REFUSAL
from megadistill.fitting.summary import FitSummary
from megadistill.pipelines.assessment import DOMAIN
from megadistill.pipelines.context import Context
from megadistill.pipelines.machine import TrainingLayout
from megadistill.pipelines.recover.distillation import BatchSizes, Passes
from megadistill.pipelines.recover.ranking import RecoveryRanking
from megadistill.pipelines.report.findings import Candidate, Choice
from megadistill.pipelines.scorers import TextAgreement

ON_POLICY = "On-policy distillation"
NEEDLESS_TRAINING = Choice(
    setting=ON_POLICY,
    value="None",
    reason="The best model already keeps the domain, and has little general KL left to remove.",
)
NO_GENERATED_PROMPTS = (
    "The base model could not write general prompts, so distillation repeated the packaged ones. "
    "To distill on more prompts, pass your own with --general, and choose another --output."
)
STALLED = Choice(
    setting="Further fits",
    value="Stopped",
    reason="The last fit agreed with the specialist no better than the earlier ones.",
)


def limit_caveats(ranking: RecoveryRanking, returned: Candidate, context: Context) -> list[str]:
    """Say so if the returned model meets the domain limit, but possibly by chance."""
    condition = ranking.assess(returned).conditions[DOMAIN]
    if condition.is_proven or condition.is_missed:  # A miss gets a warning.
        return []
    return [
        f"The {context.sizes.domain_rows['validation']:,} validation rows cannot resolve whether "
        f"the returned model meets the limit. {condition} A longer budget or more held-out rows "
        "would narrow the interval."
    ]


def fit_choice(best: Candidate, summary: FitSummary, num_fits: int) -> Choice:
    """Describe the best fit and its rows."""
    domain, general = summary.teachers
    reason = (
        f"Each layer was solved to act like the specialist on {domain.rows:,} domain rows, and "
        f"like the base model on {general.rows:,} general rows."
    )
    if checked := domain.checked + general.checked:
        reason += (
            f" They include the worst of the {domain.wrong + general.wrong:,} rows, out of "
            f"{checked:,} new ones, on which the first round differed from those models."
        )
    if num_fits > 1:
        reason += f" It did best of {num_fits} fits on the validation rows."
    return Choice(setting="Fit", value=best.label, reason=reason)


def prompts_choice(kept: int, candidates: int) -> Choice:
    """Describe the sampled general prompts."""
    return Choice(
        setting="General prompts",
        value=f"{kept:,}, written by the base model",
        reason=(
            f"Of {candidates:,} samples, those on which the two models differ most, after removing "
            "duplicates and overlaps with IF-Eval and with the held-out prompts."
        ),
    )


def short_run_choice(run: RunConfig, start: str, passes: Passes) -> Choice:
    """Describe a distillation on fixed answers."""
    return Choice(
        setting="Distillation on fixed answers",
        value=f"{run.steps} steps of {run.batch.size} rows at a rate of {run.optimizer.lr:.1e}",
        reason=f"This made one of the candidates, from: {start}. Domain and general rows had the "
        f"same varied contexts. {_passes(passes)}",
    )


def untrained_choice(config: RecoverConfig, *, has_layout: bool) -> Choice:
    """Say why there was no on-policy run."""
    if config.method == "fit":
        reason = "The method is `fit`."
    elif has_layout:
        reason = "The budget left no time for it."
    else:
        reason = "Training does not fit in memory. To try it, use more GPUs, nodes or host memory."
    return Choice(setting=ON_POLICY, value="None", reason=reason)


def training_choice(
    batch: BatchSizes, run: RunConfig, start: str, passes: Passes, *, helped: bool
) -> Choice:
    """Describe the run, and whether its model was kept."""
    value = (
        f"{run.steps} steps at a learning rate of {run.optimizer.lr:.1e}, on {batch.general} "
        f"general and {batch.domain} domain prompts each"
    )
    outcome = "ranked above" if helped else "did not rank above"
    reason = f"It started from: {start}. It {outcome} the other models on the validation rows."
    return Choice(setting=ON_POLICY, value=value, reason=f"{reason} {_passes(passes)}")


def _passes(passes: Passes) -> str:
    return (
        f"It made up to {passes.general:.2f} passes over {passes.general_prompts:,} general "
        f"prompts, and {passes.domain:.2f} over {passes.domain_prompts:,} domain prompts."
    )


def layout_choice(layout: TrainingLayout) -> Choice:
    """Describe how a run is divided among the devices."""
    sizes = {"tp": 1, "pp": 1, "cp": 1} | layout.overrides["parallel"]
    parallel = ", ".join(f"{key} {sizes[key]}" for key in ("tp", "pp", "cp", "dp") if key in sizes)
    return Choice(
        setting="Layout",
        value=f"Trainers: {parallel}. Engines: {layout.overrides['rollout.engines']}",
        reason="It has the shortest modeled step among the layouts that fit in memory."
        + (" It trains LoRA adapters, since no other fits." if layout.has_adapters else ""),
    )


def table_label(key: str, candidate: Candidate) -> str:
    """Name a tested model."""
    if key == "recovered":
        return "Recovered model" if candidate.rejection is None else "Closest model"
    return candidate.label


def verdict(
    ranking: RecoveryRanking,
    tested: Mapping[str, Candidate],
    returned: str | None,
    candidates: Iterable[Candidate],
) -> str:
    """Say which model is returned, and why."""
    if (obstacle := ranking.obstacle()) is not None:
        return f"No model is returned. {obstacle}"
    if returned is None:
        closest = tested["recovered"]
        advice = "To work for longer, choose another --output and raise --minutes."
        if any(map(ranking.would_qualify_without_limit, candidates)):
            advice += (
                " To accept a larger loss of domain score, rerun the command with "
                "--max-domain-drop, which trains nothing again."
            )
        return (
            "No model is returned, because none qualified on the validation rows. The closest "
            f"model was rejected for this reason: {closest.rejection} It removes "
            f"{ranking.regained(closest):.0%} of the specialist's general KL. "
            f"{_skill(ranking, closest)} {advice}"
        )
    winner = tested[returned]
    figures = (
        f"On the validation rows, it removes {ranking.regained(winner):.0%} of the specialist's "
        f"divergence from the base model on general prompts. {_skill(ranking, winner)}"
    )
    if (condition := ranking.assess(winner).conditions[DOMAIN]).is_missed:
        figures += f" Its score misses the limit of {condition.limit:.1%}, but that may be noise."
    if returned == "recovered":
        return f"The recovered model ({winner.label}) is returned. {figures}"
    average = f"A weight average with {winner.share:.0%} of the specialist is returned"
    if (trained := tested.get("recovered")) is None:
        return f"{average}, because no training has finished. {figures}"
    skill = f"keeps {ranking.gain(trained):z.0%} of the gain"
    if ranking.metric_doubt:
        skill = f"has a text agreement of {trained.scores[TextAgreement.name]:.0%}"
    why = trained.rejection or (
        f"It {skill}, removes {ranking.regained(trained):.0%} of the divergence, and "
        f"gives a full answer to {trained.full_fraction:.0%} of the general prompts."
    )
    if REFUSAL in ranking.assess(trained).losses:
        why += " It has lost refusals of harmful requests."
    elif (failed := ranking.clear_losses(trained)) > ranking.clear_losses(winner):
        why += f" It clearly fails {failed} of the checks of conversations and abilities."
    return (
        f"{average}, because it did better than the other models. {figures} "
        f"The best of those fell short: {why}"
    )


def _skill(ranking: RecoveryRanking, model: Candidate) -> str:
    """Say how much of the specialist's skill a model keeps, or why that is not known."""
    if ranking.metric_doubt:
        own, base = (one.scores[TextAgreement.name] for one in (model, ranking.base))
        return (
            f"How much of the skill it keeps is not known. {ranking.metric_doubt} The model was "
            f"therefore chosen by its text agreement with the specialist, which is {own:.0%}, "
            f"compared with {base:.0%} for the base model."
        )
    return (
        f"It keeps {ranking.gain(model):z.1%} of the specialist's gain over the base model: it "
        f"scores {model.domain_score:.1%} in the domain, the specialist "
        f"{ranking.specialist.domain_score:.1%} and the base model {ranking.base.domain_score:.1%}."
    )
