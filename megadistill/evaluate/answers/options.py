"""Finds the options in a multiple-choice prompt, and the one that an answer chooses.

The choice follows the last `Final answer:` or box, or else the last `answer is`. Failing that, it
is on the first or the last line, or in a phrase such as `B is correct`.
"""

import re
from collections.abc import Mapping

from megadistill.data.rows.choices import LETTERS
from megadistill.data.rows.letters import option_named
from megadistill.evaluate.answers.json_values import whole_value
from megadistill.evaluate.answers.numbers import ANNOUNCEMENT, tagged_answer
from megadistill.evaluate.benchmarks.letters import MAX_CANDIDATES, MAX_CHARACTERS, final_letter

MAX_LEAD_IN = 25
"""Number of characters that a bare choice may add to its option, as in `The answer is (B)`."""
_OPTION = re.compile(r"^[ \t]*\(?([A-Ja-j])[.):][ \t]+(.*)", re.MULTILINE)
_ANNOUNCED = re.compile(
    rf"""(?:{ANNOUNCEMENT}|\banswer(?:_\w+)?["*]+ ?:|^[#* ]*answer[* ]*$)[\s*"]*""",
    re.IGNORECASE | re.MULTILINE,
)
_MENTIONED = re.compile(
    r"(?i:\bans(?:wer)?\b|\b(?:correct|right|best) (?:option|choice)|\u6545\u9009"
    r"|(?<!not )(?<!n't )(?<!never )\b(?:choose|pick|go with)"
    r"|\b(?:most|best|closest|correct)\b[^.\n]{0,80}?(?= is\b| would be))"
    r"(?i: is| would be| will be| must be)?[\s:=.*-]*(?i:option |choice )?"
    r"(?=[(\[]?[A-J]\b(?!\)? is (?:not|wrong|incorrect)))"
    # After other words, the letter is part of a name or a list: `vitamin D`, `neither B nor C`.
    r"|(?i:(?<![a-z] )|\b(?:option|choice|so|thus|hence|therefore|but|only|that|think) )"
    r"(?=\b[A-J]\)? is (?:the )?(?:correct|right|best|answer)\b)"
    r"|\bis:?\s+(?=\*\*\(?[A-J][.)] )"
)
"""Less formal ways to state a letter, as in `The most likely cause is (B)` or `B is correct`."""
_REJECTED = re.compile(
    r"\W*(?:Option )?[A-J]\b\W*(?:(?!because|since)[^.,;]){0,80}?\b(?:is|seems) "
    r"(?:wrong|incorrect|unlikely|not (?:correct|right|the answer))"
)
_REMARK = re.compile(r"\W*(?:[A-J]\W+is\b|A[.)] .*\bB[.)] )")
"""A line that starts with a remark on an option, as `A is weak, so ...` and `A. No. B. Yes.` do."""
_BULLET = re.compile(r"^[-*# \t]*(?:Option )?|\*", re.MULTILINE)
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
    """Return the letter of the option that a text states, or names on its first or last line."""
    if tagged := tagged_answer(text):
        return _chosen(tagged, options) or final_letter(text, options)
    return _chosen(text, options)


def lines_after(marker: re.Pattern[str], text: str) -> list[str]:
    """List the rest of the line after each marker, starting with the last."""
    ends = [match.end() for match in marker.finditer(text)][-MAX_CANDIDATES:]
    return [text[end : end + MAX_CHARACTERS].partition("\n")[0] for end in reversed(ends)]


def _chosen(text: str, options: Mapping[str, str]) -> str | None:
    if _SEVERAL.fullmatch(text) and text not in options.values():
        return None
    if letter := final_letter(text, options):
        return letter
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    # Going through the options chooses neither the first nor the last of them.
    opens_list = options_in(_BULLET.sub("", "\n".join(lines[:2])))
    ends_list = options_in(_BULLET.sub("", text)) and _OPTION.match(_BULLET.sub("", lines[-1]))
    edges = [*([] if opens_list else lines[:1]), *([] if ends_list else lines[-1:])]
    edges = [line for line in edges if _may_choose(line, options)]
    labels = [line for line in edges if not _REMARK.match(line)]
    text = text.replace("\uff1a", ":")
    candidates = (*lines_after(_ANNOUNCED, text), *labels, *lines_after(_MENTIONED, text), *edges)
    return next(filter(None, (_named(line, options) for line in candidates)), None)


def _may_choose(line: str, options: Mapping[str, str]) -> bool:
    """Rule out lines such as `A is wrong`, and `(a) First, ...` about a part of the question."""
    label = _OPTION.match(line)
    if label and label[1].islower() and (option := options.get(label[1].upper())):
        return label[2].strip("* ").casefold().startswith(option.rstrip(".").casefold())
    return not _REJECTED.match(line)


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
