"""The choices in the report of a recovery by training alone."""

from megadistill.config import RunConfig
from megadistill.config.pipelines import RecoverConfig
from megadistill.pipelines.recover.distillation import DOMAIN_SCALE
from megadistill.pipelines.recover.ranking import START_GAIN, START_KEPT, RecoveryRanking
from megadistill.pipelines.recover.texts import layout_choice
from megadistill.pipelines.recover.training_plan import TrainingPlan
from megadistill.pipelines.report.findings import Candidate, Choice


def method_choices(
    config: RecoverConfig, plan: TrainingPlan, ranking: RecoveryRanking, start: Candidate
) -> list[Choice]:
    """Describe the method, the starting point, the response length and the layout."""
    batch = plan.batch
    if config.method == "camopd":
        method = f"CaMOPD, with {batch.alternating} prompts per step"
        why = "It was requested, and is as in the paper (arXiv:2605.27115)."
        start_reason = "CaMOPD starts from the specialist."
    else:
        method = (
            f"On-policy distillation with the Jensen-Shannon divergence, on {batch.general} "
            f"general and {batch.domain} domain prompts per step"
        )
        why = "The base model teaches on general prompts, and the specialist on domain prompts."
        start_reason = (
            f"It is the closest to the base model that has at least {START_KEPT:.0%} of the "
            f"specialist's domain score and {START_GAIN:.0%} of its gain. It keeps "
            f"{ranking.kept(start):.0%} of the score and regains {ranking.regained(start):.0%} "
            "of the general ability."
        )
        if config.start is not None:
            start_reason = "It was set with `start`."
    length_reason = "It follows from the domain's answers and the amount of work."
    return [
        Choice(setting="Method", value=method, reason=why),
        Choice(setting="Starting point", value=start.label, reason=start_reason),
        Choice(
            setting="Response length",
            value=f"Up to {batch.response_tokens} tokens",
            reason="It was set with `max_tokens`." if config.max_tokens else length_reason,
        ),
        layout_choice(plan.layout),
    ]


def rate_choice(config: RecoverConfig, plan: TrainingPlan, rate: float) -> Choice:
    """Describe the choice of the learning rate."""
    tried = " and ".join(f"{one:.1e}" for one in plan.rates)
    if config.learning_rate is not None:
        reason = "It was set with `learning_rate`."
    elif len(plan.rates) == 1:
        reason = "It follows from the model's size. The budget left no time for trials."
    elif rate < min(plan.rates):
        reason = f"The trials at {tried} all made the model worse, so it is half the lowest."
    else:
        reason = f"It did best on the validation rows in {plan.trial_steps}-step trials at {tried}."
    return Choice(setting="Learning rate", value=f"{rate:.1e}", reason=reason)


def round_choice(number: int, run: RunConfig, student: Candidate) -> Choice:
    """Describe a round of training."""
    reason = f"It starts from: {student.label}."
    if run.algorithm.kind == "mopd" and run.algorithm.all_branches()["domain"].scale > DOMAIN_SCALE:
        reason += (
            " That model was near or below the limit on the domain score, so the domain has more "
            "prompts and more weight, and the learning rate is lower."
        )
    decay = "" if run.optimizer.decay == "constant" else f", {run.optimizer.decay} decay"
    return Choice(setting=f"Round {number}", value=f"{run.steps} steps{decay}", reason=reason)
