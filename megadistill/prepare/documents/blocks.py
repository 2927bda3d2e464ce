"""Parses Markdown or plain text into a flat list of blocks, with markdown-it."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache
from itertools import pairwise, zip_longest
from typing import Literal

from markdown_it import MarkdownIt
from markdown_it.rules_block import StateBlock, reference
from markdown_it.token import Token
from markdown_it.tree import SyntaxTreeNode

from megadistill.config.notices import warn_once
from megadistill.prepare.documents.html_display import remove_hidden
from megadistill.prepare.documents.html_pages import parse_html, script_sign, to_markdown
from megadistill.prepare.documents.sentences import is_finished
from megadistill.prepare.documents.visibility import without_invisible

MAX_HEADING_BYTES = 200
"""A longer heading is read as a paragraph, since it is usually one with a rule below it."""

_HTML = re.compile(
    r"<!--|</?(?:[abipu]|blockquote|body|br|center|code|d[dlt]|details|div|em|fig(?:ure|caption)"
    r"|font|h[1-6r]|html|img|kbd|li|mark|[ou]l|picture|pre|script|section|small|span|strong|style"
    r"|su[bp]|summary|svg|table)(?=[\s/>])",
    re.IGNORECASE,
)
"""Other words in angle brackets are kept, because they may be placeholders or XML."""
_MARKUP = re.compile(r"(<style.*?</style>|<!--.*?-->|</?[a-z][^<>]*>)", re.IGNORECASE | re.DOTALL)
_STRUCK = re.compile(r"<(del|s|strike)(?:\s[^<>]*)?>", re.IGNORECASE)
_TABLE_START = re.compile(r"(?:<\w[^<>]*>\s*)*<table[\s>]", re.IGNORECASE)
_TYPED_MARKER = re.compile(
    r"(?:[•◦▪■●○‣·・➢\uf0b7\uf0a7]|(?:\(?(?:[a-z]|[ivx]{2,4})\)|\(\d{1,2}\)|[a-h]\.|\u2013)(?=\s)"
    r"|[(\uff08]?[一二三四五六七八九十]{1,3}[)\uff09、]|\uff08?\d{1,2}[\uff09、]|[①-⑳])\s*"
)
"""The list markers that Markdown does not know."""
_CLAUSE_NUMBER = re.compile(r"\d{1,2}(?:(?:\.\d{1,2})+\.? |\.(?!\d))")
"""A marker only after a colon or another item, since a wrapped line may also start like this."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Block:
    """A heading, a paragraph, a code block, a table, or a rule or comment between them."""

    kind: Literal["heading", "prose", "code", "table", "break"]
    text: str = ""
    level: int = 0
    """A heading's level."""
    depth: int = 0
    """The number of lists that it is in."""
    marker: str = ""
    """The bullet or number, with its space, if it opens a list item."""
    rows: Sequence[Sequence[str]] = ()
    """A table's cells. The first row is the header."""


def parse_blocks(text: str, *, is_markdown: bool, renumber: bool = False) -> list[Block]:
    """List a text's blocks, without images, comments, struck text and HTML tags.

    With `renumber`, a list whose items all have the same number is counted up, as a renderer does.
    """
    parser = _parser(is_markdown)
    tokens = parser.parse(text)
    _keep_extra_cells(tokens, text.split("\n"), parser)
    for token in (inline for before, inline in pairwise(tokens) if before.type == "paragraph_open"):
        tags = (child.content for child in token.children or [] if child.type == "html_inline")
        if any(map(_TABLE_START.match, tags)) and "</table>" in token.content.lower():
            token.type = "html_block"
            token.children = None
    _blank_hidden([leaf for token in tokens for leaf in token.children or [token]])
    for token in tokens:
        if (children := token.children) is not None:
            token.content = _inline_text(_without_struck(children) if is_markdown else children)
            token.children = None
    tree = SyntaxTreeNode(tokens)
    if renumber:
        _renumber(tree)
    return list(_blocks(tree))


@cache
def _parser(is_markdown: bool) -> MarkdownIt:
    # Asterisks and underscores stay as they are, since they may be part of a formula or a name.
    parser = MarkdownIt("js-default", {"html": True})
    parser.disable(["emphasis", "text_join"])
    parser.block.ruler.at("reference", _link_definition)
    parser.block.ruler.before("table", "html_table", _html_table, {"alt": ["paragraph"]})
    parser.validateLink = lambda url: True  # type: ignore[method-assign]
    return parser if is_markdown else parser.disable(["code", "escape", "strikethrough"])


def _blank_hidden(tokens: Sequence[Token]) -> None:
    """Blank the text that HTML hides. Its tags and style sheets may reach across blocks."""
    if not any(token.type.startswith("html") for token in tokens):
        return
    # Texts and tags alternate in each list. A page with a marker for each text shows which remain.
    pieces = [
        _MARKUP.split(token.content) if token.type.startswith("html") else [token.content]
        for token in tokens
    ]
    page = ["<body>"]
    for number, (token, parts) in enumerate(zip(tokens, pieces, strict=True)):
        page.append({1: f"<{token.tag}>", -1: f"</{token.tag}>"}.get(token.nesting, ""))
        page += [part if n % 2 else f"\ue000{number}.{n}\ue000" for n, part in enumerate(parts)]
    soup = parse_html("".join(page))
    remove_hidden(soup, soup)
    shown = set(str(soup).split("\ue000"))
    hidden = []
    for number, (token, parts) in enumerate(zip(tokens, pieces, strict=True)):
        for n in range(0, len(parts), 2):
            if parts[n].strip() and f"{number}.{n}" not in shown:
                hidden.append(parts[n].strip())
                parts[n] = ""
        token.content = "".join(parts)
    if hidden:
        warn_once(
            f"A document's HTML hides {max(hidden, key=len)[:80]!r}, which is left out. To keep "
            "it, make it visible."
        )


def _link_definition(state: StateBlock, start: int, end: int, silent: bool) -> bool:
    """Skip a link's definition, but not a footnote of one word, which has the same form."""
    is_footnote = state.src.startswith("[^", state.bMarks[start] + state.tShift[start])
    return not is_footnote and reference(state, start, end, silent)


def _keep_extra_cells(tokens: Sequence[Token], lines: Sequence[str], parser: MarkdownIt) -> None:
    """Add the cells that a row has beyond its header to its last cell. Markdown drops them."""
    cells: list[Token] = []
    line = ""
    for token in tokens:
        if token.type == "tr_open" and token.map:
            cells = []
            line = lines[token.map[0]].lstrip("> \t").removeprefix("|")
        elif token.type == "th_open":  # The header's line may start with a list's marker.
            line = ""
        elif token.type == "inline":
            cells.append(token)
        elif token.type == "tr_close":
            for text in re.split(r"(?<!\\)\|", line)[len(cells) :]:
                extra = parser.parseInline(text.strip())[0].children or []
                if _inline_text(_without_struck(extra)):
                    bar = Token("text", "", 0, content=" | ")
                    cells[-1].children = [*(cells[-1].children or []), bar, *extra]


def _renumber(tree: SyntaxTreeNode) -> None:
    for node in tree.walk():
        if node.type == "ordered_list" and len({item.info for item in node.children}) == 1:
            for number, item in enumerate(node.children, start=int(node[0].info)):
                assert item.nester_tokens is not None
                item.nester_tokens.opening.info = str(number)


def _html_table(state: StateBlock, start: int, end: int, silent: bool) -> bool:
    """Read an HTML table as one block. CommonMark would end it at its first blank line."""
    position = state.bMarks[start] + state.tShift[start]
    if state.is_code_block(start) or not _TABLE_START.match(state.src, position):
        return False
    num_open = 0
    for number in range(start, end):
        line = state.src[state.bMarks[number] : state.eMarks[number]].lower()
        num_open += line.count("<table") - line.count("</table")
        if num_open <= 0 and "</table" in line:
            if not silent:
                state.line = number + 1
                token = state.push("html_block", "", 0)
                token.content = state.getLines(start, state.line, state.blkIndent, True)
            return True
    return False


def _blocks(node: SyntaxTreeNode) -> Iterator[Block]:
    match node.type:
        case "heading" if 0 < len(node[0].content.encode()) <= MAX_HEADING_BYTES:
            text = re.sub(r"\A\*\*([^*]+)\*\*\Z", r"\1", " ".join(node[0].content.split()))
            yield Block(kind="heading", text=text, level=int(node.tag[1]))
        case "inline" | "html_block":
            yield from _text_blocks(node)
        case "fence" | "code_block" if node.content.strip():
            fence = node.markup or "```"
            yield Block(kind="code", text=f"{fence}{node.info}\n{node.content.rstrip()}\n{fence}")
        case "table":
            rows = [row.children for part in node.children for row in part.children]
            cells = [[" ".join(cell[0].content.split()) for cell in row] for row in rows]
            yield Block(kind="table", rows=cells)
        case "hr":
            yield Block(kind="break")
        case "list_item":
            yield from _item_blocks(node)
        case _:
            for child in node.children:
                yield from _blocks(child)


def _item_blocks(item: SyntaxTreeNode) -> Iterator[Block]:
    marker = f"{item.info}{item.markup} "
    blocks = [block for child in item.children for block in _blocks(child)]
    if not blocks and item.info:  # A number such as "1998." on its own line.
        yield Block(kind="prose", text=marker.strip())
    if blocks and blocks[0].marker and not item.info and item[0].type == "paragraph":
        yield blocks.pop(0)  # A label such as "(a)" takes the place of the bullet.
        marker = ""
    for block in blocks:
        kind = "prose" if block.kind == "heading" else block.kind
        yield replace(block, kind=kind, depth=block.depth + 1, marker=marker + block.marker)
        marker = ""


def _text_blocks(node: SyntaxTreeNode) -> list[Block]:
    if node.type == "html_block" and _HTML.search(node.content):
        markdown = to_markdown(node.content)
        return parse_blocks(markdown, is_markdown=True) or [Block(kind="break")]
    return list(_paragraphs([line.strip() for line in node.content.split("\n") if line.strip()]))


def _paragraphs(lines: Sequence[str]) -> Iterator[Block]:
    """Split a paragraph at typed list items, and into the bare lines that follow a colon."""
    last_stop = max((n for n, line in enumerate(lines) if is_finished(line)), default=-1)
    parts: list[tuple[str, list[str]]] = []
    is_list = False
    for number, line in enumerate(lines):
        has_colon = line.endswith((":", "\uff1a"))
        marker = _TYPED_MARKER.match(line)
        if parts and (lines[number - 1][-1] in ":\uff1a" or _CLAUSE_NUMBER.match(parts[-1][0])):
            marker = marker or _CLAUSE_NUMBER.match(line)
        if marker and line[marker.end() :]:
            parts.append((marker[0], [line[marker.end() :]]))
            is_list = False
        elif is_list and not has_colon:
            parts.append(("- ", [line]))
        elif not parts or (parts[-1][0] and has_colon and not line[0].islower()):
            parts.append(("", [line]))
        else:
            parts[-1][1].append(line)
        is_list = is_list or (has_colon and number > last_stop)
    for bullet, part in parts:
        yield Block(kind="prose", text="\n".join(part), marker=bullet, depth=int(bool(bullet)))


def _without_struck(tokens: Sequence[Token]) -> list[Token]:
    kept: list[Token] = []
    starts: dict[str, int] = {}
    for token in tokens:
        tag = token.content.lower() if token.type == "html_inline" else ""
        closing = "</s>" if token.type == "s_close" else tag
        if closing in starts:
            del kept[starts.pop(closing) :]
            continue
        if opening := _STRUCK.match("<s>" if token.type == "s_open" else tag):
            starts.setdefault(f"</{opening[1]}>", len(kept))
        kept.append(token)
    return kept


def _inline_text(tokens: Sequence[Token]) -> str:
    parts: list[str] = []
    start = 0
    for token, following in zip_longest(tokens, tokens[1:]):
        if token.type == "html_inline" and token.content.lower() == "<sub>" and following:
            parts.append(script_sign("sub", "".join(parts[-1:]), following.content))
        if token.type == "link_open":
            start = len(parts)
        parts.append(_token_text(token))
        if token.type == "link_close":
            label = "".join(parts[start:]).strip()
            target = str(tokens[start].attrs["href"])
            if label and target.startswith("http") and not label.startswith("http"):
                parts[-1] = f" ({target})"
    text = re.sub(r"<svg\b.*?</svg>", "", "".join(parts), flags=re.DOTALL)
    return without_invisible(text).strip()  # An entity may have spelled such a character.


def _token_text(token: Token) -> str:
    match token.type:
        case "image":
            return ""
        case "softbreak" | "hardbreak":
            return "\n"
        case "code_inline":
            return f"{token.markup}{token.content}{token.markup}"
        case "html_inline" if tag := _HTML.match(token.content):
            replacements = {"<br": "\n", "<li": "\n", "<p": "\n", "<sup": "^"}
            return token.content if "svg" in tag[0] else replacements.get(tag[0].lower(), "")
        case "text_special" if token.info == "escape" and token.content in "\\(){}[],;":
            return token.markup  # It is more often LaTeX or a path.
        case _:
            return token.content
