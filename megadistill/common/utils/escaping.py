"""Escapes users' text for each format that we write, so that it is shown and not interpreted.

Only what a format would interpret is escaped, so ordinary names look the same in the raw file.
Control characters become visible escapes such as `\\x1b` in every format.
"""

import html
import json
import re
import shlex
from urllib.parse import quote

_BIDI_CONTROLS = "\u202a-\u202e\u2066-\u2069"
_UNPRINTABLE = re.compile(
    f"[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028\u2029{_BIDI_CONTROLS}\ud800-\udfff\ufffe\uffff]"
)
_MARKDOWN_INLINE = re.compile(
    r"""
      (?P<plain>(?<=[^\W_])_+(?=[^\W_]))  # Underscores inside a word are not emphasis.
    | [\\`*_|~$] | <(?!\s) | &(?=\#?\w+;)
    | \](?=\()                            # A link or an image.
    | :(?=//) | (?<=www)\.                # An autolink, in which escapes would be shown.
    | (?<!\S)\#(?=\#*$)                   # The closing sequence of a heading.
    """,
    re.VERBOSE,
)
_MARKDOWN_BLOCK = re.compile(r"\d+(?=[.)](?:\s|$))|(?=[#>\[]|[-+](?:\s|$)|[-=\s]+$)")
"""Matches up to the character that would start a list, heading, quote, rule or definition."""
_ENTITIES = {"<": "&lt;", "&": "&amp;"}
"""Used instead of backslashes, which parsers older than CommonMark ignore before these two."""
_LATEX = {
    **{character: f"\\{character}" for character in "&%$#_{}"},
    "\\": r"\textbackslash{}",
    "~": r"\textasciitilde{}",
    "^": r"\textasciicircum{}",
    "<": r"\textless{}",
    ">": r"\textgreater{}",
    "|": r"\textbar{}",
    "`": r"\textasciigrave{}",
    '"': r"\texttt{\char34}",  # \textquotedbl is missing from the default font encoding.
    "‖": r"$\|$",
}
_NUMBER = re.compile(r"[-+]?(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?")


def terminal_text(text: str) -> str:
    """Make control characters other than newline and tab visible, as in `\\x1b`."""
    return _UNPRINTABLE.sub(lambda match: ascii(match[0])[1:-1], text)


def single_line(text: str) -> str:
    """Make control characters visible, and replace line breaks and tabs with spaces."""
    return terminal_text(re.sub(r"[\t\r\n]+", " ", text))


def html_text(text: str) -> str:
    """Escape text for an HTML element or a quoted attribute."""
    return html.escape(terminal_text(text.replace("\r\n", "\n")))


def markdown_text(text: str) -> str:
    """Escape text for a table cell, a heading, or the middle of a line of GitHub's Markdown."""
    return _MARKDOWN_INLINE.sub(
        lambda match: match["plain"] or _ENTITIES.get(match[0], f"\\{match[0]}"),
        single_line(text).strip(),
    )


def markdown_paragraph(text: str) -> str:
    """Escape text that starts a Markdown paragraph or list item."""
    line = markdown_text(text)
    marker = _MARKDOWN_BLOCK.match(line)
    return f"{marker[0]}\\{line[marker.end() :]}" if marker else line


def markdown_code(text: str) -> str:
    """Format text as a Markdown code span outside a table."""
    line = single_line(text)
    fence = "`" * (1 + max(map(len, re.findall("`+", line)), default=0))
    return f"{fence} {line} {fence}" if "`" in line else f"`{line}`"


def latex_text(text: str) -> str:
    """Escape text for LaTeX without extra packages. Letters outside ASCII stay UTF-8."""
    escaped = "".join(_LATEX.get(character, character) for character in single_line(text))
    escaped = re.sub(r"([-',])(?=\1)", r"\1{}", escaped)  # Pairs would become ligatures.
    # At the start of a table row, these would be arguments of the `\\` or the rule before it.
    return f"{{}}{escaped}" if escaped.lstrip().startswith(("[", "*")) else escaped


def csv_text(text: str) -> str:
    """Prefix an apostrophe to a cell that a spreadsheet would run as a formula."""
    cell = single_line(text)
    start = cell.strip()
    is_formula = start.startswith(("=", "+", "-", "@")) and len(start) > 1
    return f"'{cell}" if is_formula and not _NUMBER.fullmatch(start) else cell


def file_name(name: str) -> str:
    """Percent-encode a name so that it is one component of a path."""
    return quote(name, safe="", errors="backslashreplace")


def shell_word(value: object) -> str:
    """Quote a path or a name for a command that the user may paste into a shell."""
    return shlex.quote(str(value))


def yaml_value(value: object) -> str:
    """Format a JSON-serializable value as one line that YAML 1.1 and 1.2 read back unchanged."""
    # ASCII-only JSON would write some characters as surrogate pairs, which YAML does not recombine.
    text = json.dumps(value, ensure_ascii=False)
    return _UNPRINTABLE.sub(lambda match: f"\\u{ord(match[0]):04x}", text)
