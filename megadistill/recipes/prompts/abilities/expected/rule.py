"""The checks of one prompt, for complete and for truncated answers."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

Checks = Mapping[str, Any]
"""The name of a check -> its argument, as in `evaluate.abilities.tasks.Task.checks`."""


@dataclass(frozen=True, slots=True)
class Rule:
    """The checks of an answer, besides those for loops, copies of the prompt and refusals."""

    checks: Checks = field(default_factory=dict)
    prefix_checks: Checks = field(default_factory=dict)
    """The checks that a truncated answer must pass."""

    def __and__(self, other: Rule) -> Rule:
        return Rule(
            _merged(self.checks, other.checks), _merged(self.prefix_checks, other.prefix_checks)
        )


Patterns = dict[str, Rule | Callable[..., Rule]]
"""A regular expression for a prompt -> its rule, or a function from its groups to its rule.
Groups of digits are passed as integers.
"""


def always(**checks: Any) -> Rule:
    """Require checks that the beginning of an answer can already fail."""
    return Rule(checks, checks)


def at_end(**checks: Any) -> Rule:
    """Require checks that only a complete answer can fail."""
    return Rule(checks)


def says(*values: object) -> Rule:
    """Require the first value rather than the others."""
    return at_end(says=list(values))


def number(result: float, *given: int) -> Rule:
    """Require a final number. The answer may repeat the `given` numbers after it."""
    return at_end(number={"result": result, "given": list(map(str, given))})


def _merged(first: Checks, second: Checks) -> Checks:
    merged = {**first, **second}
    if "form" in first and "form" in second:
        merged["form"] = rf"\A(?=.*?(?:{first['form']}))(?=.*?(?:{second['form']}))"
    return merged
