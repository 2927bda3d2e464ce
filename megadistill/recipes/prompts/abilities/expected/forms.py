"""The rules of prompts that ask for a form, such as a list, a length or a language."""

import re

from megadistill.evaluate.abilities.checks import LIST_MARKERS
from megadistill.recipes.prompts.abilities.expected.rule import Patterns, Rule, always, at_end, says

_COUNTS = {"one": 1, "two": 2, "twice": 2, "three": 3, "four": 4}
_SENTENCE_BREAK = r"(?<!\bDr)(?<!\bMr)(?<!\b\w)[.!?][\"*)]*\s+(?=\W*\w)"
_PARAGRAPH_BREAK = r"\n\s*\n(?=\W*\w)\W*"
_EMOJI = "[\u2600-\u27bf\U0001f300-\U0001faff]"
_BULLET, _NUMBERED = (rf"(?m:^ ?{LIST_MARKERS[style]} +\S)" for style in ("bullet", "numbered"))


def _times(pattern: str, count: int) -> str:
    # The atomic group keeps a failing search linear in the length of the answer.
    return rf"(?>.*?(?:{pattern})){{{count}}}"


def _at_least(pattern: str, count: int = 1) -> Rule:
    return at_end(form=rf"\A{_times(pattern, count)}")


def _at_most(pattern: str, count: int) -> Rule:
    return always(form=rf"\A(?!{_times(pattern, count + 1)})")


def _exactly(pattern: str, count: int) -> Rule:
    return _at_least(pattern, count) & _at_most(pattern, count)


def _without(pattern: str) -> Rule:
    return _at_most(pattern, 0)


def _word(word: str) -> str:
    return rf"(?i:\b{re.escape(word)}s?\b)"


def _opens(phrase: str) -> Rule:
    return always(form=rf"\A\W*(?i:{re.escape(phrase)})")


def _closes(phrase: str) -> Rule:
    return at_end(form=rf"(?i:{re.escape(phrase.rstrip('.'))})\W*\Z")


def _json(*keys: str) -> Rule:
    return at_end(json_keys=list(keys))


def _bare_json(*keys: str) -> Rule:
    return always(form=r"\A(?:```\w*\s*)?\{") & _json(*keys)


def _only(*words: str) -> Rule:
    return always(form=rf"\A\W*(?i:{'|'.join(words)})\W*\Z")


def _language(name: str) -> Rule:
    return always(language=name)


FORMAT: Patterns = {
    r"Make it (\d) bullets": lambda n: _exactly(_BULLET, n),
    r"opening with a dash": _without(r"(?m:^[*+\u2022] )"),
    r"marked with asterisks": _without(r"(?m:^[-+\u2022] )"),
    r"steps numbered 1 to (\d)": lambda n: _exactly(rf"{_NUMBERED}|(?im:^[*# ]*step \d)", n),
    r"room for (\d+) words": lambda n: always(max_words=n),
    r"(\d+) words or more": lambda n: _at_least(r"\w\S*", n),
    r"(\w+) sentences, then stop": lambda n: _exactly(_SENTENCE_BREAK, _COUNTS[n.lower()] - 1),
    r"(\d) short paragraphs with a blank": lambda n: _at_least(_PARAGRAPH_BREAK, n - 1),
    r"(\d) short paragraphs with a row": lambda n: _at_least("-{3,}", n - 1),
    r"(\d) short paragraphs with three": lambda n: _at_least(r"\* ?\* ?\*", n - 1),
    r"(\d) headings labeled (\w+)": lambda n, label: _exactly(rf"(?im:^\W*{label} \d)", n),
    r"into a single line": _without(r"\n"),
    r"divided by =": _at_least("====="),
    r"divided by a line of stars": _at_least(r"(?:[*\u2605] ?){3}"),
    r"Stick to lowercase": _without("[A-Z]"),
    r"ALL IN CAPITALS|Uppercase only": _without("[a-z]"),
    r"Leave out commas": _without(","),
    r"Leave out digits": _without(r"\d"),
    r"Leave out exclamation": _without("!"),
    r'Work in the words "(\w+)" and "(\w+)"': lambda a, b: (
        _at_least(_word(a)) & _at_least(_word(b))
    ),
    r'"(\w+)" has to come up (\w+)': lambda word, n: _at_least(_word(word), _COUNTS[n]),
    r'clear of the words "(\w+)" and "(\w+)"': lambda a, b: _without(f"{_word(a)}|{_word(b)}"),
    r"(\d) key phrases in bold": lambda n: _at_least(r"\*\*[^*\n]+\*\*", n),
    r"(\d) key phrases in italics": lambda n: _at_least(r"(?<!\*)[*_]\w[^*_\n]*[*_]", n),
    r"(\d) blanks in square": lambda n: _at_least(r"\[[^\]\n]*\]", n),
    r"sentence under (\d+) words": lambda n: _without(rf"(?:\b\w[^\s.!?]* +){{{n - 1}}}\w"),
    r'Open with "(.+?)"': _opens,
    r'Sign off with "(.+?)"': _closes,
    r"Tack on a P\.S": _at_least(r"\bP\.? ?S\b"),
    r"title in double square": _at_least(r"\[\[[^\n]+\]\]"),
    r"title as a Markdown": _at_least(r"(?m:^#+ \S)"),
    r"title between angle": _at_least(r"<[^\n]+>"),
    r"quotation marks around": always(form=r'\A"') & at_end(form=r'"\.?\Z'),
    r"Close on a question": _closes("?"),
    r"Skip any preamble": _without(r"\A(?:Sure|Certainly|Of course|Here(?:'s| is| are))\b"),
    r'bare JSON with "(\w+)" and "(\w+)"': _bare_json,
    r"and city as \w+: (\w+) \w+, (\d+)": lambda name, age: _at_least(name) & says(age),
    r"and city as JSON": _json("name", "age", "city"),
    r"and city as YAML": _at_least(r"(?im:^[- ]*(?:name|age|city):)", 3),
    r"and city as XML": _at_least(r"(?i:</(?:name|age|city)>)", 3),
    r"Markdown table of (\d) rows": lambda n: _exactly(r"(?m:^\|)", n + 2),
    r"(\d) lines of CSV": lambda n: _at_least(r"(?m:^[^,\n]+,[^\n]+)", n),
    r"on the coast\? Just (\w+) or (\w+)": _only,
    r"(\d) terms .* semicolons": lambda n: _exactly(r";\s*\w", n - 1),
    r"(\d) terms .* JSON array": lambda n: _at_least(
        rf'\[(?:\s*"[^"]+",){{{n - 1}}}\s*"[^"]+"\s*\]'
    ),
    r"(\d) terms .* one per line": lambda n: _at_least(r"\n+", n - 1),
    r"Fill in this form": _at_least(r"(?i:Subject\W*:.*One fact\W*:.*Why it matters\W*:\W*\w)"),
    r"label only: .*washable": _only("query"),
    r"label only: .*scratched": _only("complaint"),
    r"as valid JSON": _json(),
    r"fenced code block": _at_least("```", 2),
}

SYSTEM_PROMPT: Patterns = {
    r"Never go past (\w+) sentence": lambda n: _at_most(_SENTENCE_BREAK, _COUNTS[n] - 1),
    r"Never go past (\d+) words": lambda n: always(max_words=n),
    r"people write in, you use (\w+)": _language,
    r'Prefix each message with "(.+?)"': _opens,
    r'message closes with "(.+?)"': _closes,
    r"only show capital": _without("[a-z]"),
    r"only show lowercase": _without("[A-Z]"),
    r'JSON object with a "(\w+)"': _bare_json,
    r"Address the user as (.+?) every time": says,
    r"style is short bullets": _at_least(_BULLET),
    r"style is numbered points": _at_least(_NUMBERED),
    r"style is plain prose": _without(f"{_BULLET}|{_NUMBERED}"),
    r'"(\w+)" is banned': lambda word: _without(_word(word)),
    r"Slip an emoji": _at_least(_EMOJI),
    r'Slip the word "(\w+)"': says,
    r"whatever you receive into (\w+)": _language,
    r"team alone.*charged twice": _only("billing"),
    r"team alone.*Still waiting": _only("shipping"),
    r"team alone.*set up": _only("technical"),
    r"of a few words": always(max_words=12),
    r"is (English)-only": _language,
}

MULTI_TURN: Patterns = {
    r"Now in (Spanish)": _language,
    r"this chat, keep to one sentence": _without(_SENTENCE_BREAK),
    r"this chat, use bullets": _at_least(_BULLET),
    r"this chat, call me (\w+)": says,
    r"this chat, finish with an emoji": at_end(form=rf"{_EMOJI}\W*\Z"),
}
