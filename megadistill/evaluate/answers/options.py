"""Finds the options in a multiple-choice prompt, and the one that an answer chooses."""

import re
from collections.abc import Mapping

from megadistill.data.rows.choices import LETTERS
from megadistill.data.rows.letters import option_named
from megadistill.evaluate.answers.json_values import whole_value
from megadistill.evaluate.answers.numbers import ANNOUNCEMENT, tagged_answer
from megadistill.evaluate.benchmarks.letters import MAX_CHARACTERS, final_letter

MAX_LEAD_IN = 25
"""Number of characters that a bare choice may add to its option, as in `The answer is (B)`."""
_OPTION = re.compile(r"^[ \t]*\(?([A-Ja-j])[.):][ \t]+(.*)", re.MULTILINE)
_ANNOUNCED = re.compile(rf"(?:{ANNOUNCEMENT})[\s*]*", re.IGNORECASE)
_SEVERAL = re.compile(r"\W*[A-J](?:[^\w.):]+[A-J])+\W*")
"""A list of letters, such as `A; C` or `["A", "C"]`."""
_LETTER = re.compile(r"\(?[A-Za-z][.)]?")


def options_in(prompt: str) -> dict[str, str]:
    """Map each letter in a prompt's last list of options to the first line of its text."""
    options: dict[str, str] = {}
    current: dict[str, str] = {}
    for label, text in _OPTION.findall(prompt):
        letter = label.upper()
        if letter == "A":
            current = {letter: text.strip()}
        elif LETTERS.index(letter) == len(current):
            current[letter] = text.strip()
            options = current
    return options


def chosen_option(text: str, options: Mapping[str, str]) -> str | None:
    """Return the letter of the option that a text announces, or names on its first or last line."""
    text = tagged_answer(text) or text
    if _SEVERAL.fullmatch(text) and text not in options.values():
        return None
    lines = [line for line in text.splitlines() if line.strip()]
    # Listing the options chooses neither the first nor the last of them.
    first = [] if options_in("\n".join(lines[:2])) else lines[:1]
    last = [] if options_in(text) else lines[-1:]
    announced = [part.partition("\n")[0] for part in _ANNOUNCED.split(text)[1:][-1:]]
    letters = (_named(line, options) for line in (*announced, *first, *last))
    return final_letter(text, options) or next(filter(None, letters), None)


def _named(line: str, options: Mapping[str, str]) -> str | None:
    line = line.strip()[:MAX_CHARACTERS]
    letter = option_named(line, options)
    if letter is None and (_LETTER.fullmatch(line) or _OPTION.match(line)):
        return option_named(line[:2].upper() + line[2:], options)
    return letter


def is_bare_choice(reference: str, prompt: str) -> bool:
    """Return whether a prompt has options, and its reference is only a letter or one of them."""
    options = options_in(prompt)
    if not options or (whole_value(reference) is not None and reference not in options.values()):
        return False
    if (letter := chosen_option(reference, options)) is None:
        return _LETTER.fullmatch(reference) is not None
    return reference in prompt or len(reference) <= len(options[letter]) + MAX_LEAD_IN
