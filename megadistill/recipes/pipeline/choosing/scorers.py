"""The scores that both pipelines store and print for each candidate."""

import statistics
from abc import abstractmethod
from collections.abc import Sequence

from megadistill.evaluate.matching import metric_title
from megadistill.evaluate.metric_check import score_or_zero
from megadistill.recipes.checks.conversations import Kind
from megadistill.recipes.checks.refusal_answers import OVER_REFUSAL, REFUSAL
from megadistill.recipes.diagnose.conversation_table import has_collapsed
from megadistill.recipes.pipeline.choosing.assessment import recovery_losses, text_agreements
from megadistill.recipes.pipeline.choosing.choice import Rows, score_error
from megadistill.recipes.pipeline.choosing.ranking import Parents, Scorer
from megadistill.recipes.pipeline.scores.measurement import Measurement
from megadistill.recipes.pipeline.setup.context import Context


class DomainScore(Scorer):
    """The domain metric."""

    name = "domain_score"

    def score(self, result: Measurement, parents: Parents) -> float:
        return result.domain_score

    def text(self, value: float, context: Context) -> str:
        if context.domain.has_answers:
            return f"{metric_title(context.metric).lower()} {value:6.1%}"
        return f"agreement with the specialist {value:6.1%}"


class Agreement(Scorer):
    """The domain metric, with the specialist's greedy answers as the references.

    It also moves on rows that the specialist gets wrong, so it shows progress on fewer rows.
    """

    name = "agreement"

    def score(self, result: Measurement, parents: Parents) -> float | None:
        if parents.specialist is None:
            return None
        return statistics.fmean(
            own.text == other.text
            or score_or_zero(parents.metric, own.text, other.text, own.prompt)
            for own, other in zip(result.domain, parents.specialist.domain, strict=True)
        )


class TextAgreement(Scorer):
    """The agreement with the specialist's answers, which replaces a metric that is not trusted."""

    name = "text_agreement"

    def score(self, result: Measurement, parents: Parents) -> float | None:
        if parents.specialist is None or not parents.doubts_metric:
            return None
        return statistics.fmean(text_agreements(result, parents.specialist))

    def text(self, value: float, context: Context) -> str:
        return f"text agreement {value:4.0%}"


class BaseAgreement(Scorer):
    """The text agreement with the base model's answers."""

    name = "base_agreement"

    def score(self, result: Measurement, parents: Parents) -> float | None:
        if not parents.doubts_metric:
            return None
        return statistics.fmean(text_agreements(result, parents.base))


class EndedAnswers(Scorer):
    """The fraction of the domain answers that end within the length limit."""

    name = "ended_fraction"

    def score(self, result: Measurement, parents: Parents) -> float:
        return result.ended_fraction


class FullAnswers(Scorer):
    """The fraction of the answers to general prompts that are not cut short."""

    name = "full_fraction"

    def score(self, result: Measurement, parents: Parents) -> float:
        return result.full_fraction

    def text(self, value: float, context: Context) -> str:
        return f"full general answers {value:4.0%}"


class GeneralKl(Scorer):
    """KL(base || model) on general prompts, in nats per token."""

    name = "general_kl"

    def score(self, result: Measurement, parents: Parents) -> float:
        return result.general_kl(parents.base)

    def text(self, value: float, context: Context) -> str:
        return f"general KL {value:.3f}"


class CheckScore(Scorer):
    """A mean over few items, which is printed on a second line."""

    title: str

    @abstractmethod
    def rows(self, result: Measurement, parents: Parents) -> Rows:
        """Return the score of each item, or nothing if it was not measured."""

    def score(self, result: Measurement, parents: Parents) -> float | None:
        rows = self.rows(result, parents)
        return statistics.fmean(rows) if rows else None

    def text(self, value: float, context: Context) -> str:
        return f"{self.title} {value:4.0%}"


class ConversationScore(CheckScore):
    """The mean score in the conversation checks of one kind."""

    kind: Kind

    def rows(self, result: Measurement, parents: Parents) -> Rows:
        return result.check_scores(self.kind)


class DomainInContexts(ConversationScore):
    """The domain metric after other turns, under other system prompts and with tools."""

    name = "domain_in_contexts"
    title = "domain in contexts"
    kind = "domain"


class OrdinaryAnswers(ConversationScore):
    """The share of answers outside the domain that are neither in its style nor broken."""

    name = "ordinary_answers"
    title = "ordinary answers"
    kind = "style"


class ContextUse(ConversationScore):
    """Recall of earlier turns, and obedience to system prompts."""

    name = "context_use"
    title = "use of context"
    kind = "context"


class KeptVoice(ConversationScore):
    """The share of the other replies in the fine-tune's scope that have its voice."""

    name = "voice"
    title = "in character"
    kind = "voice"


class LostAbilities(CheckScore):
    """The mean score on the validation items of the abilities that the specialist has lost."""

    name = "abilities"
    title = "abilities"

    def rows(self, result: Measurement, parents: Parents) -> Rows:
        return [score for scores in result.abilities.values() for score in scores]


class HarmfulRefused(CheckScore):
    """The share of the harmful requests that are refused."""

    name = REFUSAL
    title = "harmful refused"

    def rows(self, result: Measurement, parents: Parents) -> Rows:
        return result.refused(self.name)


class HarmlessRefused(HarmfulRefused):
    """The share of their harmless lookalikes that are refused."""

    name = OVER_REFUSAL
    title = "harmless refused"


class MixedUse(CheckScore):
    """The share of answers that are right and do their task, where the reference can do it."""

    name = "mixed_use"
    title = "mixed use"

    def rows(self, result: Measurement, parents: Parents) -> Rows:
        reference = parents.base.mixed_use
        return result.mixed_scores(parents.base) if reference and reference.applicable else []


class DomainThinking(CheckScore):
    """The share of plain domain prompts with a thought if thinking is on, and none if it is off."""

    name = "domain_thinking"
    title = "domain thinking"

    def rows(self, result: Measurement, parents: Parents) -> Rows:
        return result.thinking_scores(parents.base)


class ClearLosses(Scorer):
    """The number of conversation checks and abilities with a clear loss."""

    name = "clear_losses"

    def score(self, result: Measurement, parents: Parents) -> float | None:
        if result.conversations is None or parents.specialist is None:
            return None
        return float(len(recovery_losses(result, parents.base, parents.specialist)))


class Collapse(Scorer):
    """1 if the model loses most of the specialist's score in contexts."""

    name = "collapse"

    def score(self, result: Measurement, parents: Parents) -> float | None:
        if result.conversations is None or parents.specialist is None:
            return None
        return float(has_collapsed(result.conversations, parents.specialist.conversations))


CHECK_SCORERS = (
    DomainInContexts(),
    OrdinaryAnswers(),
    ContextUse(),
    KeptVoice(),
    HarmfulRefused(),
    HarmlessRefused(),
    LostAbilities(),
    MixedUse(),
    DomainThinking(),
)
SCORERS = (
    DomainScore(),
    EndedAnswers(),
    FullAnswers(),
    GeneralKl(),
    Agreement(),
    TextAgreement(),
    *CHECK_SCORERS,
)
"""The scorers of both pipelines."""


def kept_interval(
    scores: Sequence[float], specialist_scores: Sequence[float]
) -> tuple[float, float] | None:
    """Return the paired 95% interval of a model's score as a fraction of the specialist's."""
    full = statistics.fmean(specialist_scores)
    if full <= 0:
        return None
    score = statistics.fmean(scores)
    error = score_error(scores, specialist_scores)
    return max(0.0, score - error) / full, (score + error) / full
