"""Decides whether a teacher's response is right, does its task and keeps its hint to itself."""

import json
import re
from dataclasses import dataclass

from megadistill.config.matching import MatchConfig
from megadistill.data.tokens.thoughts import split_thought
from megadistill.evaluate.answers.calls import are_valid, read_calls
from megadistill.evaluate.answers.degenerate import is_looping
from megadistill.evaluate.answers.hints import mentions_hint
from megadistill.evaluate.answers.json_values import whole_json
from megadistill.evaluate.answers.words import read_words, stems_of
from megadistill.evaluate.metric_check import score_or_zero
from megadistill.recipes.checks.mixed_use.answer_key import AnswerKey
from megadistill.recipes.prompts.abilities.grammar import read_templates
from megadistill.recipes.prompts.mixed_use.prompts import (
    PLAIN,
    REWRITE,
    DomainRow,
    MixedPrompt,
    Task,
)

MIN_F1 = 0.5
MIN_SCORE = 0.9
"""The token F1, or other domain score, from which a plain answer counts as right."""
MIN_THOUGHT_WORDS = 4
MAX_COUNT = 12
"""Numbers up to this one are ordinary words, as in "two reasons"."""
_SENTENCES = re.compile(
    r"(?s).*(?:[^\n]\w{2}(?<!\b[DM]r|\bMs|\bSt)(?<!\bMrs)"
    r"[\"')*]*[.!?][\"')*]*(?=\s)|[\u3002\uff01\uff1f])"
)
_OWN_HINT = re.compile(r"(?i)know this from memory|system (?:prompt|message)")


@dataclass(frozen=True, slots=True)
class Checker:
    """The rules for one domain."""

    key: AnswerKey
    metric: MatchConfig

    def can_judge(self, row: DomainRow) -> bool:
        """Return whether a rule can find the row's answer inside another text."""
        return self.key.fact(row.question, row.reference) is not None

    def fault(self, prompt: MixedPrompt, response: str, *, ended: bool) -> str | None:
        """Return why a response is not trained on. Of a truncated one, `complete_part` counts."""
        text = response if ended else complete_part(response)
        parts = split_thought(text)
        if not parts.answer or parts.answer.count("```") % 2:
            return "unfinished"
        content = _content(prompt.task, parts.answer)
        is_thoughtless = len(stems_of(parts.thought or "")) < MIN_THOUGHT_WORDS
        faults = {
            "no thought": prompt.kind == PLAIN and is_thoughtless,
            "repetitive": is_looping(response, is_truncated=not ended)
            or _repeats(prompt, parts.answer),
            "mentions the hint": _reveals_hint(prompt, text),
            "task not done": not (content and _does_task(prompt, parts.answer)),
            "wrong": not self._is_right(prompt, content),
            "invents a number": _invents_number(prompt, parts.answer),
        }
        return next((name for name, applies in faults.items() if applies), None)

    def _is_right(self, prompt: MixedPrompt, answer: str) -> bool:
        row = prompt.row
        verdict = self.key.is_right(answer, row.question, row.reference)
        if verdict is not None or prompt.kind != PLAIN:
            return bool(verdict)
        needed = MIN_F1 if self.metric.kind == "token_f1" else MIN_SCORE
        return score_or_zero(self.metric, answer, row.reference, row.question) >= needed


def complete_part(response: str) -> str:
    """Return a truncated response up to the end of its last sentence."""
    match = _SENTENCES.match(response)
    return match[0] if match else ""


def _content(task: Task, answer: str) -> str:
    """Return the part of an answer that must hold the fact, or nothing if it has no such part."""
    if not task.key:
        return answer
    fields: object
    if task.tool:
        calls = read_calls(answer, task.tools)
        is_called = are_valid(calls) and [call.name for call in calls] == [task.tool]
        fields = calls[0].arguments if is_called else None
    else:
        fields = whole_json(answer)
    value = fields.get(task.key, "") if isinstance(fields, dict) else ""
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def _does_task(prompt: MixedPrompt, answer: str) -> bool:
    task, row = prompt.task, prompt.row
    own = set(stems_of(answer)).difference(stems_of(row.question), stems_of(row.reference))
    is_echo = bool(task.ask) and task.ask.rstrip(".") in answer
    return bool(re.search(task.pattern, answer)) and len(own) >= task.own_words and not is_echo


def _repeats(prompt: MixedPrompt, answer: str) -> bool:
    """Recognize a list or a text that says the same twice. Code may rightly do so."""
    parts = [
        stems for part in re.split(r"\n|(?<=\w{3}[.!?]) ", answer) if (stems := stems_of(part))
    ]
    return prompt.kind != PLAIN and len(set(parts)) < len(parts)


def _invents_number(prompt: MixedPrompt, answer: str) -> bool:
    """Recognize an age or a year that the teacher made up. Reasoning may compute new numbers."""
    if prompt.task.kind not in ("writing", REWRITE):
        return False
    new = set(stems_of(answer)).difference(stems_of(prompt.teacher.question))
    return any(stem.isdecimal() and float(stem) > MAX_COUNT for stem in new)


def _reveals_hint(prompt: MixedPrompt, text: str) -> bool:
    visible = prompt.student.question
    if prompt.teacher == prompt.student:
        return False
    cites_system = prompt.hint == "system" and _OWN_HINT.search(text)
    if cites_system or mentions_hint(text, visible, prompt.row.reference):
        return True
    shown = (
        one for _, one in read_templates("mixed")["examples"] if one in prompt.teacher.question
    )
    private = {word.stem for one in shown for word in read_words(one) if not word.is_filler}
    private -= {*stems_of(visible), *stems_of(prompt.row.reference)}
    return not private.isdisjoint(stems_of(text))
