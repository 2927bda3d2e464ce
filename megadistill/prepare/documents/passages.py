"""Splits a document into passages, and lists the facts to ask about, each with its lead-in."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import zip_longest

from megadistill.prepare.documents.blocks import Block
from megadistill.prepare.documents.pieces import Fact, Piece, fitting, joined, packed
from megadistill.prepare.documents.reading import Document
from megadistill.prepare.documents.sections import Section, sections_of
from megadistill.prepare.documents.sentences import (
    MIN_SENTENCE_BYTES,
    is_finished,
    is_question,
    sentences_of,
)
from megadistill.prepare.documents.tables import table_pieces

MAX_LEAD_IN_BYTES = 500
MAX_PHRASE_WORDS = 6
MAX_ANSWER_SENTENCES = 3
"""How far a question reaches within its own paragraph, where it may be rhetorical."""
_POINTS_AHEAD = re.compile(
    r"\b(?:following|follows|these|below|folgende|suivant|siguiente)|以下|下列", re.I
)
_LABEL = re.compile(r"[:\uff1a][*_]*\Z|\A\*\*[^*]*[^*.!\u3002]\*\*\Z")
"""A text that ends with a colon, or a bold line that serves as a heading."""
_ITEM_END = re.compile(r"[;\uff1b](?: \w{1,4})?\Z")
_ANSWER = re.compile(r"\A\**(?:A|Answer|答) ?\d*\**[:\uff1a]\**\s*")


@dataclass(frozen=True, slots=True, kw_only=True)
class Passage:
    """A part of one section of a document."""

    document: str
    title: str
    """The document's name and the headings above it, from the outermost."""
    body: str
    sentences: tuple[str, ...]
    """Its facts as the writer sees them."""
    facts: tuple[Fact, ...] = ()
    """The parts of each of `sentences`. If it is empty, all are plain."""

    @property
    def text(self) -> str:
        return f"{self.title}\n\n{self.body}" if self.title else self.body

    def fact(self, index: int) -> Fact:
        """Return the parts of a sentence."""
        return self.facts[index] if self.facts else Fact(self.sentences[index])


@dataclass(frozen=True, slots=True)
class _LeadIn:
    """The end of a paragraph or item, or a heading, as an introduction to what follows."""

    text: str
    opening: str = ""
    """The text that a later passage repeats. A heading is already in its title."""

    @property
    def is_incomplete(self) -> bool:
        """Whether it states nothing without what follows."""
        return is_question(self.text) or bool(_LABEL.search(self.text))

    def words_for(self, block: Block) -> str:
        """Return the words to put before a block's facts, or none if those stand on their own."""
        if not self.is_incomplete and not _POINTS_AHEAD.search(self.text):
            needs_it = _is_fragment(block) or not is_finished(self.text)
            if not (block.depth and needs_it):
                return ""
        text = re.sub(r"\A\*\*([^*]+)\*\*", r"\1", self.text)
        return text if is_finished(text) or _LABEL.search(text) else f"{text}:"


def split_document(document: Document, limit: int) -> Iterator[Passage]:
    """Yield passages of at most `limit` bytes, plus any lead-ins, table header or code fence."""
    for section in sections_of(document):
        for piece in map(joined, packed(list(_section_pieces(section, limit)), limit)):
            is_plain = all(fact == Fact(fact.text) for fact in piece.facts)
            yield Passage(
                document=document.name,
                title=section.title,
                body=(piece.opening + piece.text).strip("\n").rstrip(),
                sentences=tuple(map(str, piece.facts)),
                facts=() if is_plain else tuple(piece.facts),
            )


def _section_pieces(section: Section, limit: int) -> Iterator[Piece]:
    heading = section.heading
    if not section.blocks:  # The heading is the text, as on a slide.
        yield Piece(heading, [Fact(heading)] if len(heading.encode()) >= MIN_SENTENCE_BYTES else [])
    outer: dict[int, _LeadIn] = {}  # By their own depth.
    previous = _LeadIn(heading) if heading else None
    depth = 0
    for block, following in zip_longest(section.blocks, section.blocks[1:]):
        if previous and block.depth > depth:
            outer[depth] = previous
            previous = None
        depth = block.depth
        outer = {level: lead_in for level, lead_in in outer.items() if level < depth}
        lead_ins = [*outer.values(), *([previous] if previous else [])]
        sentences = sentences_of(block.text) if block.kind == "prose" else []
        own = _lead_in(block, sentences, following)
        pieces = list(_block_pieces(block, sentences, limit))
        if own and own.is_incomplete and " ".join(pieces[-1].text.split()[1:]) in own.text:
            pieces[-1] = replace(pieces[-1], facts=())  # The facts that follow include it.
        gap = "\n" if depth and following and following.marker else "\n\n"
        pieces[-1] = replace(pieces[-1], text=pieces[-1].text.rstrip() + gap)
        for piece in map(joined, packed(pieces, limit)):
            yield _introduced(piece, block, lead_ins)
        # Paragraphs without a stop that follow a colon are a list without bullets.
        is_listed = previous and previous.is_incomplete and sentences and not depth
        goes_on = _ITEM_END.search(block.text) or (_is_fragment(block) and _is_fragment(following))
        previous = own or (previous if is_listed and goes_on else None)


def _is_fragment(block: Block | None) -> bool:
    """Return whether a block is a phrase, and neither a sentence nor a label."""
    if block is None or block.kind != "prose" or _LABEL.search(block.text):
        return False
    is_short_item = block.depth > 0 and len(block.text.split()) <= MAX_PHRASE_WORDS
    return is_short_item or block.text[0].islower() or not is_finished(block.text)


def _lead_in(block: Block, sentences: Sequence[str], following: Block | None) -> _LeadIn | None:
    """Return the end of a block if it introduces the following one."""
    if not sentences or following is None:
        return None
    last = [*sentences[-3:-1], *fitting(sentences[-1], MAX_LEAD_IN_BYTES)]
    while len(last) > 1 and len("".join(last).encode()) > MAX_LEAD_IN_BYTES:
        del last[0]
    start = max((n for n, text in enumerate(last) if _POINTS_AHEAD.search(text)), default=-1)
    if len(last) > 1 and is_question(last[-2]) and not is_question(last[-1]):
        start = -2
    lead_in = _LeadIn(
        text=" ".join("".join(last[start:]).split()),
        opening=_indent(block) + "".join(last) + ("\n" if block.depth else "\n\n"),
    )
    if following.depth > block.depth or _ANSWER.match(following.text):
        return lead_in
    if following.marker or (following.depth < block.depth and not is_question(last[-1])):
        return None
    if following.kind != "prose":
        return lead_in
    is_answered = lead_in.is_incomplete and not is_question(sentences_of(following.text)[0])
    return lead_in if is_answered else None


def _introduced(piece: Piece, block: Block, lead_ins: Sequence[_LeadIn]) -> Piece:
    words = [lead_in.words_for(block) for lead_in in lead_ins]
    facts = []
    for fact in piece.facts:
        text = fact.text
        if lead_in := " ".join(filter(None, [*words, fact.lead_in])):
            is_bullet = not any(map(str.isalnum, block.marker))
            text = _ANSWER.sub("", text.removeprefix(block.marker if is_bullet else ""))
        facts.append(replace(fact, text=text, lead_in=lead_in))
    return Piece(piece.text, facts, "".join(one.opening for one in lead_ins) + piece.opening)


def _block_pieces(block: Block, sentences: Sequence[str], limit: int) -> Iterator[Piece]:
    if block.kind == "table":
        yield from list(table_pieces(block.rows, limit)) or [Piece("")]
    elif block.kind == "code":
        first, *lines, last = block.text.split("\n")
        for part in fitting("\n".join(lines), limit):
            code = f"{first}\n{part.rstrip()}\n{last}"
            yield Piece(f"{code}\n", [Fact(code)] if part.strip() else [])
    else:
        yield from _prose_pieces([_indent(block) + sentences[0], *sentences[1:]], limit)


def _prose_pieces(sentences: Sequence[str], limit: int) -> Iterator[Piece]:
    """Yield a paragraph's sentences. A question is the lead-in of those that answer it."""
    question = ""
    for index, (sentence, following) in enumerate(zip_longest(sentences, sentences[1:])):
        if question not in sentences[max(0, index - MAX_ANSWER_SENTENCES) : index]:
            question = ""
        if is_question(sentence):
            is_short = len(sentence.encode()) <= min(limit, MAX_LEAD_IN_BYTES)
            question = sentence if is_short and following and not is_question(following) else ""
            if question:
                yield Piece(question)
                continue
        for part in fitting(sentence, limit):
            has_words = any(map(str.isalnum, re.sub(r"<[^<>]*>", "", part)))
            fact = Fact(" ".join(part.split()), " ".join(question.split()))
            yield Piece(part, [fact] if has_words else [], question)


def _indent(block: Block) -> str:
    return "  " * (block.depth - bool(block.marker)) + block.marker
