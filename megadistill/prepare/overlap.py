"""Detects duplicate records and benchmark contamination, whatever template the texts share."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby, repeat

from megadistill.prepare.leaks import MAX_RARE
from megadistill.prepare.refine.answer_measures import words_of
from megadistill.prepare.wording import MAX_TOKENS, size_in_words, small_edit, wording_of

MAX_CHARACTERS = 100_000
"""A longer text is not split into words, so only its exact copies are found."""
MIN_ANSWER_WORDS = 12
"""Unrelated prompts often have the same answer if it is shorter."""
FULL_INDEX_SIZE = 200_000
INDEXED_GRAMS = 8
"""The n-grams that a text adds to the index once that has reached `FULL_INDEX_SIZE`."""


def grams(words: Sequence[str], n: int) -> Iterator[str]:
    """Yield the word n-grams, or the whole text if it has fewer than `n` words."""
    if words:
        for start in range(max(1, len(words) - n + 1)):
            yield " ".join(words[start : start + n])


class NearDuplicates:
    """Finds the copies of earlier prompts by how they differ, and not by how much they share.

    Spacing never makes a prompt new, and another number always does. A copy with the same answer
    may differ in case and punctuation, and may have typos. It may even have other words, if that
    answer is too long and too rare to be the same by chance.

    With `by_similarity`, any edit of the words makes a copy while the n-grams keep a Jaccard
    similarity of `threshold`. That suits sampled prompts, which have no template.
    """

    def __init__(self, n: int, threshold: float, *, by_similarity: bool = False) -> None:
        self._by_similarity = by_similarity
        self._n = n
        self._threshold = threshold
        self._keys: set[int] = set()
        self._answers_of: dict[int, set[int | None]] = {}
        """The answers of the texts that differ only in case and punctuation."""
        self._answers: Counter[int] = Counter()
        self._texts: list[str] = []
        self._first_text: dict[int, int] = {}
        """The position of the text that an n-gram's hash leads to."""

    def is_new(self, text: str, group: str = "", answer: str = "") -> bool:
        """Return whether the text copies no earlier text of its group, and remember it."""
        wording = wording_of(text) if len(text) <= MAX_CHARACTERS else None
        reply = wording_of(answer[:MAX_CHARACTERS])
        key = hash((group, " ".join(text.split()) if wording else text))
        if key in self._keys:
            return False
        self._keys.add(key)
        if wording is None:
            return True
        # `ls -r` and `ls -R` are told apart only by their answers.
        answers = self._answers_of.setdefault(hash((group, wording.key)), set())
        own_answer = reply.key if answer else None
        if answers and (own_answer is None or answers & {own_answer, None}):
            return False
        answers.add(own_answer)
        self._answers[reply.key] += 1
        is_rare = self._answers[reply.key] <= MAX_RARE
        may_reword = is_rare and size_in_words(reply.tokens) >= MIN_ANSWER_WORDS
        shared = hash((group, reply.key, wording.numbers))
        shifted = (wording.tokens[start:] for start in range(min(self._n, len(wording.tokens))))
        hashes = list(map(hash, zip(repeat(shared), *shifted, strict=False)))
        matches = Counter(self._first_text[gram] for gram in hashes if gram in self._first_text)
        # The first texts take up a template's n-grams, so the latest match is the specific one.
        positions = {max(matches), matches.most_common(1)[0][0]} if matches else set()
        candidates = (self._texts[position] for position in positions)
        if any(self._is_copy(text, other, may_reword=may_reword) for other in candidates):
            return False
        unseen = [gram for gram in hashes if gram not in self._first_text]
        if len(self._first_text) >= FULL_INDEX_SIZE:
            unseen = unseen[:: 1 + len(unseen) // INDEXED_GRAMS]
        self._first_text.update(dict.fromkeys(unseen, len(self._texts)))
        self._texts.append(text)
        return True

    def _is_copy(self, text: str, other: str, *, may_reword: bool) -> bool:
        first, second = wording_of(text).tokens, wording_of(other).tokens
        if self._by_similarity:
            return self._are_similar(first, second)
        if len(set(first) ^ set(second)) > 2 * MAX_TOKENS:  # This is much faster than a diff.
            return False
        # An input of one word would be a small edit of a long instruction, but not of its own line.
        if not self._are_similar(_own_tokens(text, other), _own_tokens(other, text)):
            return False
        edit = small_edit(first, second)
        if edit is None:
            return False
        return may_reword or not (edit.adds_words or edit.replaces_words or edit.replaces_letters)

    def _are_similar(self, first: Sequence[str], second: Sequence[str]) -> bool:
        own, others = set(grams(first, self._n)), set(grams(second, self._n))
        return len(own & others) >= self._threshold * len(own | others)


def _own_tokens(text: str, other: str) -> tuple[str, ...]:
    """Return the tokens of the lines that the other text lacks."""
    shared = set(other.splitlines())
    return wording_of("\n".join(line for line in text.splitlines() if line not in shared)).tokens


class BenchmarkItems:
    """An n-gram index of benchmark items, without the wording that a benchmark's items share.

    One shared n-gram does not prove contamination, because exam questions often share whole
    sentences, such as vital signs. A text counts as containing an item only if it has at least the
    fraction `share` of the item's own n-grams, or the whole item if that has none.
    """

    def __init__(self, n: int, least: int, share: float) -> None:
        self._n = n
        self._min_words = least
        self._share = share
        self._items: list[tuple[str, int, str]] = []
        """Each item's benchmark, its number of indexed n-grams, and any text that must be whole."""
        self._grams: defaultdict[int, list[int]] = defaultdict(list)
        self._lengths: set[int] = set()
        self.counts: dict[str, dict[str, int]] = {}
        """Number of items per benchmark that are indexed (`looked_for`) or `too_short`."""

    def add(self, benchmark: str, texts: Iterable[str]) -> None:
        """Index a benchmark's items, skipping those that are too short."""
        given = [tuple(words_of(text)) for text in texts]
        items = [words for words in given if len(words) >= self._min_words]
        self.counts[benchmark] = {"looked_for": len(items), "too_short": len(given) - len(items)}
        items = list(dict.fromkeys(items))
        uses = Counter(run for words in items for run in set(grams(words, self._min_words)))
        for words in items:
            own = {gram for part in self._own_parts(words, uses) for gram in grams(part, self._n)}
            indexed = own or {min(grams(words, self._min_words), key=uses.__getitem__)}
            for gram in indexed:
                self._lengths.add(1 + gram.count(" "))
                self._grams[hash(gram)].append(len(self._items))
            self._items.append((benchmark, len(indexed), "" if own else f" {' '.join(words)} "))

    def found_in(self, text: str) -> str | None:
        """Return the name of a benchmark with an item that the text contains, if there is one."""
        words = words_of(text)
        hashes = (hash(gram) for length in self._lengths for gram in grams(words, length))
        shared = Counter(item for gram in self._grams.keys() & hashes for item in self._grams[gram])
        joined = f" {' '.join(words)} "
        for item, count in sorted(shared.items()):
            benchmark, total, whole = self._items[item]
            if count >= self._share * total and whole in joined:
                return benchmark
        return None

    def _own_parts(self, words: Sequence[str], uses: Counter[str]) -> list[list[str]]:
        """Return the parts of an item that lie between the runs of words that other items have."""
        is_own = [True] * len(words)
        for start, run in enumerate(grams(words, self._min_words)):
            if uses[run] > 1:
                is_own[start : start + self._min_words] = [False] * self._min_words
        groups = groupby(range(len(words)), is_own.__getitem__)
        parts = [[words[index] for index in group] for keep, group in groups if keep]
        long = [part for part in parts if len(part) >= self._n]
        return long or [part for part in parts if len(part) >= self._min_words]
