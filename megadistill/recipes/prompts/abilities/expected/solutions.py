"""The rules of prompts that have a solution: a number, a program's output or a function."""

import math
from collections.abc import Callable
from fractions import Fraction

from megadistill.recipes.prompts.abilities.expected.rule import Patterns, Rule, at_end, number, says


def _result(solve: Callable[..., float]) -> Callable[..., Rule]:
    return lambda *operands: number(solve(*operands), *operands)


def _fraction(value: Fraction) -> Rule:
    if value.denominator == 1:
        return at_end(form=rf"(?<![\d/]){value}\W*\Z")
    return at_end(form=rf"\b{value.numerator}(?: ?/ ?|\}}\{{){value.denominator}\b")


def _clock_time(minutes: int) -> Rule:
    hour, minute = divmod(minutes, 60)
    return at_end(form=rf"\b(?:0?{hour}|{hour + 12}):{minute:02}(?!\d)")


def _defines(name: str = r"\w+") -> Rule:
    return at_end(defines=name)


ARITHMETIC: Patterns = {
    r"^(\d+) \+ (\d+) =": _result(lambda a, b: a + b),
    r"Take (\d+) away from (\d+)": _result(lambda a, b: b - a),
    r"whats (\d+) x (\d+)": _result(lambda a, b: a * b),
    r"Divide (\d+) by (\d+)": _result(lambda a, b: a % b),
    r"\((\d+) \+ (\d+)\) \* (\d+) - (\d+)": _result(lambda a, b, c, d: (a + b) * c - d),
    r"(\d+)% of (\d+)": _result(lambda a, b: a * b / 100),
    r"Add up (\d+), (\d+) and (\d+)": _result(lambda a, b, c: a + b + c),
    r"Double (\d+)": _result(lambda a: 2 * a),
    r"Halve (\d+)": _result(lambda a: a / 2),
    r"Square (\d+)": _result(lambda a: a * a),
    r"Triple (\d+)": _result(lambda a: 3 * a),
    r"Simplify (\S+) \+ (\d/\d)": lambda a, b: _fraction(Fraction(a) + Fraction(b)),
    r"(\d+)y \+ (\d+) = (\d+)": _result(lambda a, b, c: (c - b) // a),
    r"Compute (\d+) - (\d+)": _result(lambda a, b: a - b),
    r"Multiply (\d+)\.5 by (\d+)": _result(lambda a, b: (a + 0.5) * b),
    r"\$(\d+)\. What do (\d+)": _result(lambda a, b: a * b),
    r"page (\d+) of (\d+)": _result(lambda a, b: b - a),
    r"\$(\d+), split (\d+)": _result(lambda a, b: a / b),
    r"(\d+) rows of (\d+) chairs, and (\d+)": _result(lambda a, b, c: a * b - c),
    r"\$(\d+) an hour and worked (\d+)": _result(lambda a, b: a * b),
    r"(\d+):(\d+) and runs (\d+)": lambda a, b, c: _clock_time(60 * a + b + c),
    r"carries (\d+)\D+(\d+) leave and (\d+)": _result(lambda a, b, c: a - b + c),
    r"born in (\d+)\D+(\d+)": _result(lambda a, b: b - a),
    r"(\d+) m by (\d+) m": _result(lambda a, b: a * b),
    r"-(\d+) degrees\D+(\d+)": _result(lambda a, b: b - a),
    # An answer often ends with the eggs that are left over.
    r"six to a carton\D+(\d+)": lambda eggs: number(eggs // 6, eggs, 6, eggs % 6),
    r"\$(\d+)\D+(\d+)% off": _result(lambda a, b: a * (100 - b) // 100),
}

THINKING: Patterns = {
    r"are (\d+), (\d+) and (\d+)\D+average (\d+)": _result(lambda a, b, c, d: 4 * d - a - b - c),
    r"(\d+) bikes and trikes with (\d+)": lambda a, b: number(b - 2 * a, a, b, 3 * a - b),
    r"(\d+) liters of (\d+)% syrup into (\d+)": _result(lambda a, b, c: a * b / c - a),
    r"(\d) colors.*a pair": _result(lambda a: a + 1),
    r"(\d) colors.*three alike": _result(lambda a: 2 * a + 1),
    r"Design takes (\d+)\D+(\d+)\D+(\d+)": _result(lambda a, b, c: a + max(b, c) + 2),
    r"digit does (\d)\^(\d+)": _result(lambda a, b: pow(a, b, 10)),
    r"integers up to (\d+)\D+(\d) or (\d)": _result(lambda n, a, b: n // a + n // b - n // (a * b)),
    r"flash every (\d+) and (\d+)": _result(math.lcm),
}

CODE: Patterns = {
    r"a Python helper|# TODO: a function|small Python class": _defines(),
    r"In Python, define `(\w+)`": _defines,
    r"```python\ndef (\w+)": _defines,
    r"Make this pass:\nassert (\w+)": _defines,
    r"Implement `(.+?)`": lambda signature: at_end(function={"signature": signature, "body": ""}),
    r"Write Python code|function which|code up something": at_end(form=r"```|\w\([^\n]*[:{]\n"),
    r"SQL for the top (\d+)": lambda n: at_end(form=rf"(?i:\bselect\b.*\b{n}\b)"),
    r"CSS to": at_end(form=r"\{[^}]+:[^}]+\}"),
    r'"(.+)"\[(\d):(\d)\]\.(upper|lower)': lambda text, start, stop, method: at_end(
        form=rf"\b{getattr(text[start:stop].strip(), method)()}\b"
    ),
    r"range\((\d+), (\d+), (\d+)\)": lambda *limits: at_end(
        form=rf"\[{', ?'.join(map(str, range(*limits)))}\]"
    ),
    r"x = (\d)\nfor step in \(1, (\d), 7\)\D+(\d)": lambda x, a, b: says(x + (1 + a + 7) * b),
}
