"""Has a model answer all conversation checks in one batch."""

from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING

from megadistill.config.intent import Intent
from megadistill.data.tokens.template import SYSTEM, TOOLS, template_of
from megadistill.evaluate.protocol import Item
from megadistill.evaluate.respondent import Reply, Respondent
from megadistill.inference.call_format import shows_tools
from megadistill.recipes.checks.cases import Case, run_cases
from megadistill.recipes.checks.conversations import CHECKS, FIRST_TURN, UNPROMPTED
from megadistill.recipes.checks.conversations.items import build_items, reference_of
from megadistill.recipes.checks.conversations.results import CheckedAnswer, ConversationScores
from megadistill.recipes.checks.conversations.rules import judge
from megadistill.recipes.checks.conversations.sizes import ANSWER_LIMITS
from megadistill.recipes.checks.conversations.style import DomainStyle
from megadistill.recipes.checks.conversations.voice import Voice
from megadistill.recipes.checks.suite import Suite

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


class ConversationJudge:
    """The rules for a reply in a conversation, with the style and the voice of a suite's rows."""

    def __init__(self, suite: Suite) -> None:
        self.metric = suite.metric
        self.style = DomainStyle.of(map(reference_of, suite.rows[:STYLE_ROWS]))
        self.voice = Voice.of(suite.rows, suite.plan.intent)

    def __call__(self, item: Item, reply: Reply) -> CheckedAnswer:
        return judge(
            item,
            reply.text,
            ended=reply.ended,
            metric=self.metric,
            style=self.style,
            voice=self.voice,
        )


def check_conversations(model: Respondent, suite: Suite) -> ConversationScores:
    """Run the conversation checks that the model's chat template accepts."""
    sizes = suite.plan.sizes
    checks = build_items(
        suite.rows, suite.plan.split, domain_rows=sizes.domain_rows, items=sizes.items
    )
    checks = _as_intended(checks, suite.plan.intent)
    rules = ConversationJudge(suite)
    if voice := rules.voice:
        notes = [IN_SCOPE] if voice.is_recognizable else [IN_SCOPE, UNKNOWN_VOICE]
    else:
        notes = [] if rules.style.is_recognizable else [FREE_PROSE]
    for feature, names in _unsupported(model.tokenizer):
        checks = {name: group for name, group in checks.items() if name not in names}
        notes.append(f"Checks with {feature} are left out where the chat template has none.")
    for name in [name for name in checks if name != FIRST_TURN]:
        if not model.can_read(checks[name]):
            del checks[name]
            notes.append(f"The {CHECKS[name].subject} is left out where a template rejects it.")
    first_turns = checks[FIRST_TURN]
    known = tuple(map(rules, first_turns, suite.first_turn, strict=False))
    cases = {}
    for name, group in checks.items():
        items = first_turns[len(known) :] if name == FIRST_TURN else group
        limit = ANSWER_LIMITS.get(CHECKS[name].kind, sizes.answer_tokens)
        cases[name] = [Case(item, limit, rules) for item in items]
    answers = run_cases(model, cases, sizes.thinking_tokens)
    answers[FIRST_TURN] = known + answers[FIRST_TURN]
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
