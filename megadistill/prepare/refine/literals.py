"""Finds the code, links, formulas and names of an answer, which a rewrite must keep exactly."""

import re
from dataclasses import dataclass

from markdown_it import MarkdownIt

from megadistill.prepare.documents.sentences import is_finished

# Indented text is as often prose as code, so `_BARE_CODE` decides.
_MARKDOWN = MarkdownIt("commonmark", {"html": False}).disable(["code", "reference"])
_CALCULATION = re.compile(r"<<[^<>\n=]*=[^<>\n]*>>")
"""GSM8K's note for a calculator, which repeats the arithmetic before it."""
_REST = r"[^\s<>\"`\]\u3000-\u303f\uff00-\uff65]"
_LINK = re.compile(
    rf"""
    (?<=\]\(){_REST}+                                                  # A Markdown link's target.
  | (?<![\w.+-])(?:
        [a-z][a-z\d+]*+://{_REST}+
      | (?:[\w.+-]++@[\w-]++|[\w-]{{2,}}+)(?:\.[a-z][\w-]+)+(?:[/?\#:]{_REST}*)?  # Also file names.
      | (?:[~.]{{0,2}}/[a-z.]|[A-Z]:\\){_REST}+                        # A path.
    )
    """,
    re.VERBOSE | re.ASCII,
)
_BARE_CODE = re.compile(r"[;{}]$|\w\(|^[ \t]+\S|\b[A-Z]{3,}\b(?s:.{1,200})\b[A-Z]{3,}\b", re.M)
"""Matches unfenced code, but not headings or list items, which also lack final punctuation."""
_OPERATOR = r"(?:[<>=!]=|[-+*/^=<>\u2260\u2264\u2265])"
_SYMBOL = re.compile(
    rf"(?<![\w.])[\w.]++(?:(?: {_OPERATOR} |{_OPERATOR})[\w.]++)+"
    r"|[<>\u2264\u2265]=? ?\d+|(?<![\w-])--?[a-z][\w-]*|\w++",
    re.ASCII,
)
_IS_SYMBOL = re.compile(r"[+*^=<>\u2260\u2264\u2265]|^-|[A-Za-z]_*\d|[^\W_]_[^\W_]")
"""An operator, an option such as `--force`, or a name such as `B12` or `max_size`."""
_WORD_PAIR = re.compile(r"\b(?=(\w+)(,?) ([^\W\d_]{3,}))")
MIN_FIRST_NAME = 4
"""A shorter word before a name is more likely the `The` or `For` that opens a sentence."""


@dataclass(frozen=True, slots=True)
class Parts:
    """The parts of a Markdown text, in order."""

    paragraphs: list[str]
    """Everything outside fences, including headings and list items, without their markers."""
    blocks: list[str]
    """The code in fences."""
    spans: list[str]
    """The code in backticks."""


def parts_of(text: str) -> Parts:
    """Split a text into prose and code."""
    tokens = _MARKDOWN.parse(text)
    inlines = [token for token in tokens if token.type == "inline"]
    return Parts(
        paragraphs=[_CALCULATION.sub("", token.content).replace("**", "") for token in inlines],
        blocks=[token.content.strip() for token in tokens if token.type == "fence"],
        spans=[
            child.content
            for token in inlines
            for child in token.children or ()
            if child.type == "code_inline"
        ],
    )


def changed_literal(text: str, answer: str, question: str, *, is_judged: bool) -> str | None:
    """Return the reason for rejecting `text` if it loses, changes or invents code or a link.

    It may repeat the question's. Without judges, formulas, unmarked code and names count too.
    """
    new, old = parts_of(text), parts_of(answer)
    shared = [[one for one in a.blocks if one in b.blocks] for a, b in ((new, old), (old, new))]
    if (
        shared[0] != shared[1]
        or not _has_code(text, new, old, is_judged=is_judged)
        or not _has_code(f"{answer}\n{question}", old, new, is_judged=is_judged)
    ):
        return "other_code"
    if not _links(answer) <= _links(text) <= _links(answer) | _links(question):
        return "other_link"
    if is_judged:
        return None
    if not _symbols(old) <= _symbols(new) <= _symbols(old) | _symbols(parts_of(question)):
        return "other_code"
    # The entailment model takes one person for another if they share a surname.
    lost, added = _missing_names(old, text), _missing_names(new, answer)
    is_asked = all(name in question.casefold() for name in lost | added)
    return None if is_asked and not (lost and added) else "other_name"


def _has_code(text: str, parts: Parts, other: Parts, *, is_judged: bool) -> bool:
    """Return whether a text has all the code of `other`, whether or not it marks it as code."""
    code = [*other.blocks, *other.spans]
    if not is_judged:
        code += [
            paragraph
            for paragraph in other.paragraphs
            if _BARE_CODE.search(paragraph) and not any(map(is_finished, paragraph.splitlines()))
        ]
    whole = "\n".join([text, *parts.blocks, *parts.paragraphs])
    return all(re.search(rf"(?a)(?<![\w-]){re.escape(one)}(?![\w-])", whole) for one in code)


def _missing_names(parts: Parts, other: str) -> set[str]:
    """Return the words that `other` lacks, and whose capital is not just that of a sentence."""
    names = set()
    for before, comma, word in _WORD_PAIR.findall("\n".join(parts.paragraphs)):
        if word[0].isupper():
            names.add(word.casefold())
            if before[0].isupper() and not comma and len(before) >= MIN_FIRST_NAME:
                names.add(before.casefold())
    other = other.casefold()
    return {name for name in names if name not in other}


def _links(text: str) -> set[str]:
    return {link.rstrip(".,;:!?)*'") for link in _LINK.findall(text)}


def _symbols(parts: Parts) -> set[str]:
    text = _LINK.sub(" ", "\n".join([*parts.paragraphs, *parts.blocks]))
    symbols = filter(_IS_SYMBOL.search, _SYMBOL.findall(text))
    return {symbol.replace(" ", "").rstrip(".") for symbol in symbols}
