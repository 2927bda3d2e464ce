"""Finds the held-out conversations that training conversations give away.

The few held-out rows are indexed, and the training rows stream past them. Only the difference
between two rows counts, because they share nearly all of their text under a long template.
"""

import json
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import accumulate, chain

from megadistill.config.rows import Message
from megadistill.data.tokens.thoughts import split_thought
from megadistill.prepare.wording import (
    MAX_PLACES,
    MAX_TOKENS,
    Wording,
    size_in_words,
    small_edit,
    wording_of,
)

MAX_EDITED_SHARE = 0.25
"""Share of a prompt's own words that a near duplicate may change. A template's do not count."""
TEMPLATE_TOKENS = 8
TEMPLATE_ROWS = 3
TEMPLATE_SAMPLE = 500
"""A run of that many tokens is a template's if that many rows of such a sample have it."""
MAX_RARE = 3
"""Number of training rows with the same answer above which it is a label or boilerplate."""
MAX_CONTINUATIONS = 2
"""Number of different turns that may follow an opening. With more, it is a greeting or a demo."""
MAX_CANDIDATES = 16
"""Number of held-out rows that one answer or one trigram may bring up for comparison."""
INDEXED_TRIGRAMS = 12
"""Number of a prompt's rarest trigrams that are indexed. A small edit changes at most 8."""
_SPEAKER = re.compile(r"^[#* <|\[]*(?:[^\W\d]{1,12}[*\]|>]*[:\uff1a][* ]*)+", re.MULTILINE)
"""The label that starts a turn in a transcript, such as `User:`."""

Trigram = tuple[str, ...]
Conversation = Sequence[Message]


def find_leaks(
    held_out: Sequence[Conversation], training: Iterable[Conversation]
) -> list[Sequence[int]]:
    """Return, for each held-out conversation, the positions of the training rows that leak it.

    A row leaks another if their prompts are the same apart from case, punctuation and whitespace,
    if one conversation continues the other, or if they are near duplicates (see `_NearIndex`).
    """
    rows = [_Row.of(conversation) for conversation in held_out]
    distinct = list(dict.fromkeys(rows))
    repeats: dict[int, list[int]] = {row.prompt_key: [] for row in distinct}
    continuations = _ContinuationIndex(distinct)
    near = _NearIndex(distinct)
    for position, row in enumerate(map(_Row.of, training)):
        if row.prompt_key in repeats:
            repeats[row.prompt_key].append(position)
        continuations.compare(row, position)
        near.compare(row, position)
    leaks = {
        row: sorted({*repeats[row.prompt_key], *continuations.found(row), *near.found(row)})
        for row in distinct
    }
    return [leaks[row] for row in rows]


@dataclass(frozen=True, slots=True)
class _Row:
    """A conversation, whose last turn is its answer if it is the assistant's."""

    prompt_key: int
    answer_key: int | None
    prefixes: tuple[int, ...]
    """A hash of the conversation up to the end of each turn."""
    prompt: tuple[Wording, ...] = field(compare=False)

    @classmethod
    def of(cls, conversation: Conversation) -> _Row:
        texts = [_text_of(turn) for turn in conversation]
        has_answer = conversation[-1]["role"] == "assistant"
        prompt = tuple(map(wording_of, texts[:-1] if has_answer else texts))
        parts = (part for text in texts for part in _SPEAKER.split(text) if part.strip())
        keys = accumulate((wording_of(part).key for part in parts), lambda *pair: hash(pair))
        return cls(
            prompt_key=hash(tuple(turn.key for turn in prompt)),
            answer_key=wording_of(texts[-1]).key if has_answer else None,
            prefixes=tuple(keys) or (0,),
            prompt=prompt,
        )

    @property
    def tokens(self) -> tuple[str, ...]:
        return tuple(chain.from_iterable(turn.tokens for turn in self.prompt))

    @property
    def group(self) -> int:
        """A hash of what near duplicates have in common: the answer and the prompt's numbers."""
        return hash((self.answer_key, *(turn.numbers for turn in self.prompt)))


def _text_of(turn: Message) -> str:
    text: str = turn["content"]
    if turn["role"] != "assistant":
        return text
    # A history is usually stored without its thoughts.
    calls = [json.dumps(call["function"], sort_keys=True) for call in turn.get("tool_calls", ())]
    return " ".join([_without_thought(text), *calls])


@lru_cache(maxsize=1024)
def _without_thought(text: str) -> str:
    return split_thought(text).answer


class _ContinuationIndex:
    """Finds the training rows that are the beginning of a held-out row, or that begin with one."""

    def __init__(self, rows: Sequence[_Row]) -> None:
        followers: defaultdict[int, set[int]] = defaultdict(set)
        for row in rows:
            for prefix, longer in zip(row.prefixes, row.prefixes[1:], strict=False):
                followers[prefix].add(longer)
        self._shorter: dict[int, list[int]] = {
            prefix: [] for prefix, turns in followers.items() if len(turns) <= MAX_CONTINUATIONS
        }
        self._longer: dict[int, list[int]] = {row.prefixes[-1]: [] for row in rows}

    def compare(self, row: _Row, position: int) -> None:
        if row.prefixes[-1] in self._shorter:
            self._shorter[row.prefixes[-1]].append(position)
        for prefix in self._longer.keys() & row.prefixes[:-1]:
            self._longer[prefix].append(position)

    def found(self, row: _Row) -> Iterator[int]:
        yield from self._longer[row.prefixes[-1]]
        for prefix in row.prefixes[:-1]:
            yield from self._shorter.get(prefix, ())


@dataclass(slots=True, eq=False)
class _Indexed:
    """A held-out row, and the training rows that differ from it by a small edit."""

    tokens: tuple[str, ...]
    vocabulary: frozenset[str]
    max_words: float
    """The size of the largest edit that gives a near duplicate."""
    max_tokens: int
    """The number of tokens that such an edit can change. A typo or a character is half a word."""
    min_trigrams: int = 1
    """The number of its indexed trigrams that a near duplicate still has."""
    close: list[int] = field(default_factory=list)
    reworded: list[int] = field(default_factory=list)
    """The rows that replace a word, which may be the one that matters."""


class _NearIndex:
    """Finds the training rows with a held-out row's answer and numbers, and nearly its prompt.

    Typos always count. Added words count if there is an answer to show that they change nothing.
    Replaced words count only if that answer is rare, since a label is often the same by chance.
    """

    def __init__(self, rows: Sequence[_Row]) -> None:
        sample = rows[:: max(1, len(rows) // TEMPLATE_SAMPLE)]
        counts = Counter(run for row in sample for run in set(_runs(row.tokens)))
        template = {run for run, count in counts.items() if count >= TEMPLATE_ROWS}
        self._indexed = {row: _indexed(row.tokens, template) for row in rows}
        self._num_answers = {row.answer_key: 0 for row in rows}
        self._groups: dict[int, list[_Indexed]] = {}
        for row, indexed in self._indexed.items():
            self._groups.setdefault(row.group, []).append(indexed)
        self._by_trigram = {
            group: _trigram_index(members)
            for group, members in self._groups.items()
            if len(members) > MAX_CANDIDATES
        }

    def compare(self, row: _Row, position: int) -> None:
        if row.answer_key not in self._num_answers:
            return
        self._num_answers[row.answer_key] += 1
        group = row.group
        if group not in self._groups:
            return
        tokens = row.tokens
        candidates: Iterable[_Indexed] = self._groups[group]
        if (index := self._by_trigram.get(group)) is not None:
            shared = index.keys() & _trigrams(tokens)
            hits = Counter(chain.from_iterable(index[gram] for gram in shared))
            candidates = [one for one, count in hits.items() if count >= one.min_trigrams]
        vocabulary = set(tokens)
        may_reword = row.answer_key is not None and self._is_rare(row)
        for other in candidates:
            num_added = abs(len(tokens) - len(other.tokens))
            if (
                num_added > other.max_tokens
                or len(other.vocabulary - vocabulary) > other.max_tokens
            ):
                continue
            edit = small_edit(other.tokens, tokens)
            if edit is None or edit.words > other.max_words:
                continue
            if edit.replaces_words:
                other.reworded += [position] if may_reword else []
            elif row.answer_key is not None or not edit.adds_words:
                other.close.append(position)

    def found(self, row: _Row) -> list[int]:
        indexed = self._indexed[row]
        return indexed.close + (indexed.reworded if self._is_rare(row) else [])

    def _is_rare(self, row: _Row) -> bool:
        return self._num_answers[row.answer_key] <= MAX_RARE


def _trigrams(tokens: tuple[str, ...]) -> Iterator[Trigram]:
    """Yield the trigram around each token."""
    return zip(("", *tokens), tokens, (*tokens[1:], ""), strict=False)


def _runs(tokens: tuple[str, ...]) -> Iterator[int]:
    """Yield a hash of each run of `TEMPLATE_TOKENS` tokens."""
    return map(hash, zip(*(tokens[start:] for start in range(TEMPLATE_TOKENS)), strict=False))


def _indexed(tokens: tuple[str, ...], template: set[int]) -> _Indexed:
    own: list[str] = []
    end = 0
    for start, run in enumerate(_runs(tokens)):
        if run in template:
            own += tokens[end:start]
            end = start + TEMPLATE_TOKENS
    own += tokens[end:]
    max_words = MAX_EDITED_SHARE * size_in_words(own)
    return _Indexed(tokens, frozenset(tokens), max_words, min(MAX_TOKENS, int(2 * max_words)))


def _trigram_index(rows: Sequence[_Indexed]) -> dict[Trigram, list[_Indexed]]:
    """Index each row by its rarest trigrams, most of which a near duplicate has too."""
    counts = Counter(gram for row in rows for gram in set(_trigrams(row.tokens)))
    index: dict[Trigram, list[_Indexed]] = {}
    for row in rows:
        rarest = sorted(dict.fromkeys(_trigrams(row.tokens)), key=counts.__getitem__)
        rarest = [gram for gram in rarest[:INDEXED_TRIGRAMS] if counts[gram] <= MAX_CANDIDATES]
        # An edit changes the trigrams around its tokens, and one more on each side of a place.
        row.min_trigrams = len(rarest) - row.max_tokens - 2 * MAX_PLACES
        for gram in rarest:
            index.setdefault(gram, []).append(row)
    return index
