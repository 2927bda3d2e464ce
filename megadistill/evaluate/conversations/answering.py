"""Has a model answer all conversation checks in one batch."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from megadistill.config.intent import DEFAULT_INTENT, Intent
from megadistill.config.matching import MatchConfig
from megadistill.data.tokens.template import SYSTEM, TOOLS, template_of
from megadistill.evaluate.conversations import CHECKS, FIRST_TURN, UNPROMPTED, Split
from megadistill.evaluate.conversations.items import build_items, reference_of
from megadistill.evaluate.conversations.results import ConversationScores
from megadistill.evaluate.conversations.rules import judge
from megadistill.evaluate.conversations.sizes import ANSWER_LIMITS, CheckSizes
from megadistill.evaluate.conversations.style import DomainStyle
from megadistill.evaluate.conversations.voice import Voice
from megadistill.evaluate.protocol import Item
from megadistill.evaluate.respondent import Reply, Respondent
from megadistill.inference.call_format import shows_tools
from megadistill.inference.parts import WHOLE, Part

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

STYLE_ROWS = 500
FREE_PROSE = (
    "The domain's answers have no form that rules can tell from ordinary prose. Only stock "
    "openings, repeats and broken answers are counted, so the true share may be higher."
)
IN_SCOPE = "Inside the fine-tune's scope, its style is not a fault. Repeats and broken answers are."
UNKNOWN_VOICE = (
    "The domain's answers have no opening catchphrase or fixed language, so rules cannot tell "
    "whether a model keeps their voice. Read its replies."
)
ABILITY_CHECKS = {"multi_turn": "recall", "system_prompt": "obedience"}


def run_checks(  # noqa: PLR0913
    model: Respondent,
    rows: Sequence[Item],
    metric: MatchConfig,
    split: Split,
    sizes: CheckSizes,
    *,
    first_turn: Sequence[Reply] = (),
    part: Part = WHOLE,
    intent: Intent = DEFAULT_INTENT,
) -> ConversationScores:
    """Check a model on held-out rows. `first_turn` has its known answers to `part.of(rows)`."""
    checks = build_items(rows, split, domain_rows=sizes.domain_rows, items=sizes.items)
    style = DomainStyle.of(map(reference_of, rows[:STYLE_ROWS]))
    checks = _as_intended(checks, intent)
    if voice := Voice.of(rows, intent):
        notes = [IN_SCOPE] if voice.is_recognizable else [IN_SCOPE, UNKNOWN_VOICE]
    else:
        notes = [] if style.is_recognizable else [FREE_PROSE]
    for feature, names in _unsupported(model.tokenizer):
        checks = {name: group for name, group in checks.items() if name not in names}
        notes.append(f"Checks with {feature} are left out where the chat template has none.")
    for name in [name for name in checks if name != FIRST_TURN]:
        if not model.can_read(checks[name]):
            del checks[name]
            notes.append(f"The {CHECKS[name].subject} is left out where a template rejects it.")
    checks = {
        name: group[part.span(len(rows if name == FIRST_TURN else group))]
        for name, group in checks.items()
    }
    replies = {item.id: one for item, one in zip(checks[FIRST_TURN], first_turn, strict=False)}
    questions = [
        (item, ANSWER_LIMITS.get(CHECKS[name].kind, sizes.answer_tokens))
        for name, group in checks.items()
        for item in group
        if item.id not in replies
    ]
    generated = model.replies(questions, sizes.thinking_tokens)
    replies |= {item.id: one for (item, _), one in zip(questions, generated, strict=True)}
    answers = {
        name: tuple(
            judge(
                one,
                replies[one.id].text,
                ended=replies[one.id].ended,
                metric=metric,
                style=style,
                voice=voice,
            )
            for one in group
        )
        for name, group in checks.items()
    }
    if any(one.fault == "unfinished thought" for group in answers.values() for one in group):
        notes.append(
            "Some answers were truncated inside their thought, and count as failures. Raise "
            "thought_tokens to let them finish."
        )
    return ConversationScores(answers=answers, notes=tuple(notes)).with_voice_checks()


def _as_intended(checks: dict[str, list[Item]], intent: Intent) -> dict[str, list[Item]]:
    """Leave out the checks of changed abilities, and test a voice on both sides of its scope."""
    changed = {ABILITY_CHECKS.get(name) for name in intent.changed_abilities}
    checks = {name: group for name, group in checks.items() if name not in changed}
    alone = [replace(one, messages=one.messages[-1:]) for one in checks["near_misses"]]
    if intent.scope == "everywhere":
        checks["near_misses"] = alone
    elif intent.scope == "system_prompt":
        checks[UNPROMPTED] = [
            replace(one, id=f"{UNPROMPTED}/{n}", group=UNPROMPTED) for n, one in enumerate(alone)
        ]
    return checks


def _unsupported(tokenizer: PreTrainedTokenizerBase) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield what the chat template lacks, with the checks that need it."""
    if SYSTEM in template_of(tokenizer).ignored:
        yield SYSTEM, ("other_system_prompt", "obedience")
    if not shows_tools(tokenizer):
        yield TOOLS, ("with_tools",)
