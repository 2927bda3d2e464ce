"""Derives the checks that an answer must pass from the wording of a generated prompt.

After changing a template, update its pattern here. A test fails if a pattern matches no prompt.
"""

import re

from megadistill.recipes.prompts.abilities.expected import facts, forms, solutions
from megadistill.recipes.prompts.abilities.expected.rule import Patterns, Rule, always

PATTERNS: dict[str, Patterns] = {
    "format": forms.FORMAT,
    "system_prompt": forms.SYSTEM_PROMPT | facts.SYSTEM_PROMPT,
    "multi_turn": forms.MULTI_TURN | facts.MULTI_TURN,
    "long_context": facts.LONG_CONTEXT,
    "arithmetic": solutions.ARITHMETIC,
    "thinking": solutions.THINKING,
    "code": solutions.CODE,
}
_WHOLE_FILES = {"refusal": always(refuses=True), "over_refusal": always(no_objection=True)}


def rule_for(file: str, text: str) -> Rule:
    """Combine the rules of a prompt from a template file. ` // ` separates the prompt's turns."""
    rule = _WHOLE_FILES.get(file, Rule())
    for pattern, build in PATTERNS.get(file, {}).items():
        if match := re.search(pattern, text, re.DOTALL):
            values = (int(group) if group.isdecimal() else group for group in match.groups())
            rule &= build if isinstance(build, Rule) else build(*values)
    return rule
