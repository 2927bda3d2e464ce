"""The templates whose answers are computed: arithmetic, and the output of short programs."""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from megadistill.evaluate.abilities.tasks import Task, TaskRandom, Template
from megadistill.evaluate.abilities.template_files import Slots
from megadistill.evaluate.protocol import user


@dataclass(frozen=True, slots=True)
class Problem:
    """A template with integer operands and an integer result."""

    wordings: Sequence[str]
    """Format strings that take the operands. They may also have shared slots."""
    operands: Sequence[range]
    solve: Callable[..., int]

    def __call__(self, rng: TaskRandom) -> Task:
        wording = Slots("shared", rng).fill(rng.draw(self.wordings[0], self.wordings))
        while True:
            operands = [rng.choice(values) for values in self.operands]
            question = wording.format(*operands)
            result = self.solve(*operands)
            given = re.findall(r"\d+", question)
            # Neither a number copied from the question nor a small class label may be right.
            if str(result) not in given and result > 5:
                checks = {"number": {"result": result, "given": given}}
                return Task(messages=user(question), checks=checks, example=f"It is {result}.")


def _printing(program: str) -> list[str]:
    block = f"```python\n{program}\n```"
    return [
        f"{block}\nWhat number does this code print? Be brief.",
        f"{block}\nWhat is the output? Give only the number.",
    ]


_DIGIT = range(2, 10)
_TENS = range(11, 50)
_HUNDREDS = range(101, 1000)
_BRIEF = " Give only the result."

ARITHMETIC: dict[str, Template] = {
    "small_sum": Problem(
        ["What is {} + {}?", "What is {} plus {}?"], [_DIGIT, _DIGIT], lambda a, b: a + b
    ),
    "story_sum": Problem(
        [
            "<name> has {} <goods> and buys {} more. How many is that in total?" + _BRIEF,
            "One shelf holds {} <goods> and another holds {}. How many are there in all?" + _BRIEF,
        ],
        [_TENS, _DIGIT],
        lambda a, b: a + b,
    ),
    "small_product": Problem(
        ["What is {} times {}?", "What is {} * {}?"], [range(2, 13), _DIGIT], lambda a, b: a * b
    ),
    "large_sum": Problem(
        ["{} + {} = ?", "What is {} + {}?" + _BRIEF], [_HUNDREDS, _HUNDREDS], lambda a, b: a + b
    ),
    "difference": Problem(
        ["What is {} - {}?", "What is {} minus {}?"], [_TENS, _DIGIT], lambda a, b: a - b
    ),
    "two_steps": Problem(
        [
            "<name> has {} boxes of {} <goods> each and sells {} <goods>. How many remain?"
            + _BRIEF,
            "{} tickets cost ${} each. What is the total after a ${} discount on the order?"
            + _BRIEF,
        ],
        [_DIGIT, _TENS, _DIGIT],
        lambda a, b, c: a * b - c,
    ),
    "sum": Problem(
        ["How much is {} + {}?", "What does {} + {} equal?"], [_TENS, _TENS], lambda a, b: a + b
    ),
    "large_product": Problem(
        ["What is {} * {}?" + _BRIEF, "Multiply {} by {}." + _BRIEF],
        [_HUNDREDS, _TENS],
        lambda a, b: a * b,
    ),
}

PROGRAM_OUTPUTS: dict[str, Template] = {
    "variables": Problem(
        _printing("x = {}\ny = {}\nprint(x + y)"), [_DIGIT, _DIGIT], lambda a, b: a + b
    ),
    "indexing": Problem(
        _printing("values = [{}, {}, {}, {}]\nprint(values[1] + values[-1])"),
        [_DIGIT] * 4,
        lambda *values: values[1] + values[-1],
    ),
    "loop": Problem(
        _printing("n = {}\nfor i in range({}):\n    if i % 2:\n        n += i\nprint(n)"),
        [_TENS, range(4, 9)],
        lambda start, stop: start + sum(range(1, stop, 2)),
    ),
}
