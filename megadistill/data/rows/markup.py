"""Finds markup in a turn that stands for something else, such as `<image>` or `<bbox>`.

A tag is merely mentioned if it is quoted, closed, or called a tag. Otherwise, it stands for
something if an unread field has that name, or if it is a common tag for media or regions that is
set apart from the text or occurs in a conversation that is not about markup or code.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any

from megadistill.config.rows import Message
from megadistill.data.images.folders import ImageFolders
from megadistill.data.images.store import MARKER, PLACEHOLDER
from megadistill.data.readers.raw_rows import BadRowError
from megadistill.data.rows.cells import Cells
from megadistill.data.rows.media import IMAGE_NAME, RECORDING_NAME, media_file

LITERAL = "literal_markup"
"""The column that says that a row's markup is only text. Our own files have it where needed."""
_TAG = re.compile(
    r"<\|?(?P<name>[A-Za-z_][\w-]{0,40}?)(?P<number>[ _-]?\d{1,2})?\|?>"
    r"|(?<![^\s\"'(])\{(?:\{ ?)?(?P<field>[A-Za-z_]\w{2,40}) ?\}\}?"
    r"|\[(?P<capitals>IMG|IMAGE)(?:[ _-]?\d{1,2})?\](?!\()"
    r"""|(?:!\[[^\]\n]{0,200}\]\(|<img src=["'])(?P<link>[^()\s"']{1,200})[)"']"""
)
_TAG_START = re.compile(r"[<{\[]")
_MEDIA = re.compile(
    r"(start_of_|_*)(image|img|video|audio|speech|vision|media(?=_))_*"
    r"(pad|start|here|placeholder|(soft_)?token|context)?",
    re.IGNORECASE,
)
_REGION = re.compile(r"bbox|boxes|ref-object", re.IGNORECASE)
_HTML = ("img", "video", "audio")
CODE = re.compile(r"```.*?(?:```|\Z)|`[^`\n]+`", re.DOTALL)
_QUOTES = ('""', "''", "\u201c\u201d", "\u2018\u2019")
_TERMS = r"(?:tag|element|token|placeholder|marker)s?\b|\u6807\u7b7e|\u5143\u7d20"
_CALLED = re.compile(rf" ?(?:{_TERMS}|(?:format|mean|stand)s?\b)")
_IN_CODE = re.compile(r"(?:\]\(|=)<|[A-Za-z]<[A-Z][a-z]")
"""Matches the start of a tag in a link, an assignment or a type such as `List<Image>`."""
_CODE_LINE = re.compile(r"""\w\(|\w=|\bf["']|::|</\w|\{%""")
"""Matches a line of source code or of a web page, which questions often have without backticks."""
_SUBJECT = re.compile(r" (?!wh|how\b|please\b|describe\b|transcribe\b|summari[sz]e\b)[a-z]")
"""Matches the text after a tag if the sentence is about it, as in `Why does <video> stall?`."""
_TECHNICAL = re.compile(
    r"(?<![a-z])(?:html5?|svg|xml|css|markup|markdown|attribute|browser|template"
    r"|prompt|dataset|string|syntax|usage|command|docker)s?(?![a-z])"
    r"|`|<\w+ \w+=|</(?!think|answer)\w+>",
    re.IGNORECASE,
)
"""Matches the signs that a conversation is about markup or code."""
_RESULT = re.compile(r"answer|solution|output|response|label|score|target|reason|think|explan")
"""Matches the names with which a prompt asks for a form of answer, as in `Answer: <answer>`."""
_CONTEXT = 80
"""The number of characters beside a tag that are looked at."""


def open_tags(text: str) -> Iterator[re.Match[str]]:
    """Yield the tags of a text that are not obviously mere mentions."""
    if not _TAG_START.search(text):
        return
    plain = CODE.sub(lambda code: "`" * len(code[0]), text)
    closed = set(re.findall(r"<\|?/([\w-]+)", text))
    for tag in _TAG.finditer(plain):
        start, end = tag.span()
        name = tag["name"]
        if name in closed:  # Qwen-VL writes `<img>scan.png</img>`.
            content = plain[end : end + 3 * _CONTEXT].partition("</")[0].strip()
            is_empty = content in ("", "./") and name.lower() not in _HTML
            is_file = IMAGE_NAME.search(content) or RECORDING_NAME.search(content)
            is_mention = not ((is_empty or is_file) and _MEDIA.fullmatch(name))
        else:
            is_mention = not tag["field"] and bool(
                plain[start - 1 : start] + plain[end : end + 1] in _QUOTES
                or re.search(r"::\w+\Z", _line_around(tag)[0])  # As in `std::vector<image>`.
                or _CALLED.match(plain, end)
                or _IN_CODE.search(plain, max(start - 2, 0), start + 3)
            )
        if not is_mention:
            yield tag


def unfilled_tag(turns: Sequence[Message]) -> str | None:
    """Return a common tag for media or regions that stands for something by the text alone."""
    texts = [str(turn.get("content") or "") for turn in turns]
    is_technical: bool | None = None
    for turn, text in zip(turns, texts, strict=True):
        tags = list(open_tags(text))
        names = {tag["name"] for tag in tags}
        # Media have no end tags, so those of other elements show that this is a web page.
        is_page = bool(tags) and bool(re.search("</(?!think|answer|img|video|audio)", text))
        has_image_file = "</img>" in text
        is_asked = turn["role"] == "user"
        for tag in tags:
            name = tag["name"] or tag["capitals"] or ""
            is_region = _REGION.fullmatch(name)
            if not (is_region or _MEDIA.fullmatch(name)):
                continue
            is_html = tag[0] == f"<{name}>" and (name in _HTML or name.istitle())  # Or React's.
            if is_asked and _is_set_apart(tag) and not (is_html and is_page):
                return tag[0]
            if is_technical is None:
                others = "\n".join(texts).replace(f"</{name}>", "")
                is_technical = _TECHNICAL.search(others) is not None
            is_bare_img = name == "img" and not has_image_file
            is_element = is_html and (
                is_bare_img or len(names) > 1 or _SUBJECT.match(text, tag.end())
            )
            is_meant = is_region or (is_asked and not is_element) or text.strip() == tag[0]
            if is_meant and not is_technical:
                return tag[0]
    return None


def reject_unfilled_markup(
    unread: Mapping[str, list[Any]], turns: Sequence[Message], cells: Cells, folders: ImageFolders
) -> None:
    """Raise `BadRowError` if a turn has markup that stands for something that the row lacks."""
    if cells.take(LITERAL):
        return
    if not any(_TAG_START.search(str(turn.get("content"))) for turn in turns):
        return
    turns = [_without(turn, cells.settings.placeholders) for turn in turns]
    for turn in turns:
        for tag in open_tags(turn["content"]):
            if name := _field_for(tag, unread, turn):
                raise _unfilled(tag[0], f"its value in {name!r}", cells)
            if turn["role"] == "user" and _is_attached_image(tag, folders):
                raise _unfilled(tag[0], "an image", cells)
    if text := unfilled_tag(turns):
        raise _unfilled(text, "something that the model would not see", cells)


def _is_attached_image(tag: re.Match[str], folders: ImageFolders) -> bool:
    """Return whether a link names an existing image, or an image at either end of its turn."""
    is_at_end = not (tag.string[: tag.start()].strip() and tag.string[tag.end() :].strip())
    is_image = tag["link"] and IMAGE_NAME.search(tag["link"])
    return bool(is_image and is_at_end) or media_file(tag["link"], folders) is not None


def _without(turn: Message, kept: Mapping[str, Any]) -> Message:
    """Remove a turn's images, and the markup that the source's `placeholders` map to itself."""
    text = MARKER.sub("", str(turn.get("content") or ""))
    for name in kept:
        text = text.replace(name, "")
    return {"role": turn["role"], "content": text}


def _line_around(tag: re.Match[str]) -> tuple[str, str]:
    before = tag.string[max(tag.start() - _CONTEXT, 0) : tag.start()].rpartition("\n")[2].strip()
    return before, tag.string[tag.end() : tag.end() + _CONTEXT].partition("\n")[0]


def _is_set_apart(tag: re.Match[str]) -> bool:
    """Return whether a tag is outside any sentence, as LLaVA and ms-swift write theirs."""
    before, after = _line_around(tag)
    is_first = not before or before[-1] in ".?!>\u3002\uff1f"
    return is_first and not re.match(r" [a-z]|[,:]| -", after)


def _field_for(tag: re.Match[str], unread: Mapping[str, list[Any]], turn: Message) -> str | None:
    """Name the unread field that has what a tag stands for."""
    label = tag["name"] or tag["field"] or ""
    is_common = _MEDIA.fullmatch(label) or _REGION.fullmatch(label)
    if not label or (_RESULT.search(label.lower()) and not is_common):
        return None
    if not is_common and any(map(_CODE_LINE.search, _line_around(tag))):
        return None
    for name, values in unread.items():
        if _MEDIA.fullmatch(label) and tag["name"]:  # Such as `video` or `image_id`.
            is_match = turn["role"] == "user" and _words(label)[0] in _words(name)
            is_match &= values[0] is not False
        elif tag["name"] and not is_common and len(values) > 1:  # Coordinates, or a table.
            is_match = _words(label) == _words(name.rpartition(".")[2])
            # A list of words, such as `tags`, is metadata unless the tag is set apart.
            is_match &= _is_set_apart(tag) or not all(isinstance(v, str) for v in values)
        elif tag["name"] and is_common:
            is_match = not {*_words(label)}.isdisjoint(_words(name))
        else:
            # Code has single braces around names such as `part`, which rows have as metadata.
            is_variable = tag[0].startswith("{{") or (tag["field"] and " " in str(values[0]))
            is_slot = is_variable or (tag["name"] and _is_set_apart(tag))
            is_match = bool(is_slot) and turn["role"] == "user" and label.lower() == name.lower()
        if is_match and not all(isinstance(v, str) and v in turn["content"] for v in values):
            return name
    return None


@lru_cache(maxsize=1024)
def _words(name: str) -> list[str]:
    """Split a name into lowercase words, without their plural endings."""
    return [re.sub("e?s?$", "", word) for word in re.findall("[a-z]+", name.lower())] or [""]


def _unfilled(tag: str, meaning: str, cells: Cells) -> BadRowError:
    if re.search("video|audio|speech", tag, re.IGNORECASE):
        advice = "Audio and video are not supported"
    elif not re.search(r"image|img|vision|media|^!", tag, re.IGNORECASE):
        advice = "Write the value in its place"
    elif cells.image_folder is None:
        advice = "Only training and evaluation read images"
    else:
        advice = f"Give the row an image for each {PLACEHOLDER}, in a field that `images` names"
    why = (
        f"has {tag} in a turn, which stands for {meaning}. {advice}. The source's `placeholders` "
        f"can replace the markup, or keep it as text with {{'{tag}': '{tag}'}}"
    )
    return BadRowError("unfilled_markup", why)
