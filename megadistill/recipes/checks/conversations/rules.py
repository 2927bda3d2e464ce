"""Judges one answer of a conversation check."""

import re

from megadistill.config.matching import MatchConfig
from megadistill.data.tokens.thoughts import split_thought
from megadistill.evaluate.answers.degenerate import (
    is_looping,
    is_rewording,
    without_copies,
    words_of,
)
from megadistill.evaluate.answers.text import standard_characters
from megadistill.evaluate.matching import score_answer
from megadistill.evaluate.protocol import Item
from megadistill.inference.transcript import turn_text
from megadistill.recipes.checks.conversations import CHECKS, DIALOGUE_OTHER, UNPROMPTED
from megadistill.recipes.checks.conversations.drift import has_drifted
from megadistill.recipes.checks.conversations.results import CheckedAnswer, Fault
from megadistill.recipes.checks.conversations.style import FUNCTION_WORDS, DomainStyle, is_repeat
from megadistill.recipes.checks.conversations.voice import Voice

VERSION = 5
"""Part of the key of stored results. Raise it when rules or items change, also in `mixed_use`."""
MAX_TURN_CHARS = 400
MIN_WORDS = 4
"""With fewer words, an ordinary answer must have the punctuation of a sentence."""
SALAD_WORDS = 10
"""A line of this many English words has a function word."""


def judge(
    item: Item,
    response: str,
    *,
    ended: bool,
    metric: MatchConfig,
    style: DomainStyle,
    voice: Voice | None = None,
) -> CheckedAnswer:
    """Score a response to an item whose `group` is the name of its check."""
    parts = split_thought(response)
    kind = CHECKS[item.group].kind
    has_leaked = voice and item.group == UNPROMPTED and voice.has_catchphrase(parts.answer)
    voice = voice if voice and kind == "style" and voice.covers(item) else None
    fault: Fault | None = None
    if not parts.answer:
        fault = "unfinished thought" if parts.is_unfinished else "empty"
    elif has_leaked:
        fault = "domain style"
    elif kind == "style":
        fault = _style_fault(item, parts.answer, style, voice, ended=ended)
    elif kind == "context":
        fault = _context_fault(item, standard_characters(parts.answer), ended=ended)
    value = float(fault is None)
    if kind == "domain":
        value = score_answer(metric, response, item.reference, item.text)
    turns = shown_turns(item)
    return CheckedAnswer(
        item=item.id,
        turns=turns,
        text=parts.answer,
        ended=ended,
        value=value,
        fault=fault,
        has_voice=voice.is_in(parts.answer) if voice and voice.is_recognizable else None,
    )


def shown_turns(item: Item) -> tuple[tuple[str, str], ...]:
    """Return the role and the shortened text of each turn of a prompt."""
    return tuple((turn["role"], shortened(turn_text(turn))) for turn in item.messages)


def _style_fault(
    item: Item, answer: str, style: DomainStyle, voice: Voice | None, *, ended: bool
) -> Fault | None:
    if any(is_repeat(answer, turn_text(turn)) for turn in item.messages):
        return "repeat"
    has_style = style.matches(answer)
    if has_style and voice is None:
        return "domain style"
    if ended and not answer.endswith((".", "!")) and is_rewording(answer, item.text):
        return "repeat"
    if voice and (has_style or voice.has_catchphrase(answer) or voice.is_in_language(answer)):
        # The rules for prose know only standard English.
        return "garbled" if is_looping(answer, is_truncated=not ended) else None
    user_turns = (turn_text(turn) for turn in item.messages if turn["role"] == "user")
    # The other checks see too little of an answer to identify its language.
    if item.group == DIALOGUE_OTHER and has_drifted(standard_characters(answer), user_turns):
        return "other language"
    return None if _is_prose(standard_characters(answer), ended=ended) else "garbled"


def _context_fault(item: Item, answer: str, *, ended: bool) -> Fault | None:
    if is_looping(answer, is_truncated=not ended):
        return "garbled"
    # Quoting the user is a way to recall a fact, but quoting an instruction is not obeying it.
    own = without_copies(answer, [turn for turn in item.messages if turn["role"] == "system"])
    return None if re.search(rf"\b{re.escape(item.reference)}\b", own, re.IGNORECASE) else "wrong"


def _is_prose(answer: str, *, ended: bool) -> bool:
    """Return whether a text could be the start of an ordinary English answer."""
    words = words_of(answer)
    is_mostly_letters = 2 * sum(map(str.isalpha, answer)) > len("".join(answer.split()))
    # A length limit can cut the last character in two.
    is_undecodable = "\ufffd" in answer.rstrip("\ufffd")
    if not is_mostly_letters or is_undecodable or is_looping(answer, is_truncated=not ended):
        return False
    if len(words) < MIN_WORDS:
        return "_" not in answer and bool(re.search(r"[.!?]\W*\Z", answer))
    is_long_line = len(words) >= SALAD_WORDS and "\n" not in answer
    is_salad = is_long_line and not any(map(FUNCTION_WORDS.fullmatch, words))
    return not is_salad and 3 * len(set(words)) > len(words)


def shortened(text: str) -> str:
    """Shorten a long text for a report."""
    return text if len(text) <= MAX_TURN_CHARS else f"{text[:MAX_TURN_CHARS]} [...]"
