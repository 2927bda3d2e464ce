"""Detects near-duplicate records and benchmark contamination by n-gram overlap."""

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from datasketch import LeanMinHash, MinHash, MinHashLSH

from megadistill.data.split import stable_hash
from megadistill.refine.answer_measures import words_of

NUM_HASHES = 64
ROWS = 4
"""Hashes per LSH band. With 16 bands, a pair of similarity 0.8 is found with probability 0.9998."""
_OPERATOR = re.compile(r"(?<=[\d)])\s*([-+*/^\u00d7\u00f7=<>])\s*(?=[\d(])")


def grams(words: Sequence[str], n: int) -> Iterator[str]:
    """Yield the word n-grams, or the whole text if it has fewer than `n` words."""
    if words:
        for start in range(max(1, len(words) - n + 1)):
            yield " ".join(words[start : start + n])


class NearDuplicates:
    """Near-duplicate detection with MinHash LSH. Uses about 6 KB of memory per text."""

    def __init__(self, n: int, threshold: float) -> None:
        self._n = n
        self._threshold = threshold
        self._empty = MinHash(num_perm=NUM_HASHES, seed=0, scheme="affine32")
        self._index = MinHashLSH(num_perm=NUM_HASHES, params=(NUM_HASHES // ROWS, ROWS))
        self._signatures: list[LeanMinHash] = []

    def is_new(self, text: str, group: str = "") -> bool:
        """Return whether the text resembles no indexed text of its group, and if so index it."""
        # Spell out operators, so that "7 + 2" and "7 - 2" remain different.
        text = _OPERATOR.sub(lambda match: f" operator{ord(match[1])} ", text)
        shingles = {f"{group}{gram}".encode() for gram in grams(words_of(text), self._n)}
        if not shingles:
            return True
        minhash = self._empty.copy()
        minhash.update_batch(shingles)
        signature = LeanMinHash(minhash)
        candidates = (self._signatures[number] for number in self._index.query(signature))
        if any(other.jaccard(signature) >= self._threshold for other in candidates):
            return False
        self._index.insert(len(self._signatures), signature, check_duplication=False)
        self._signatures.append(signature)
        return True


class BenchmarkItems:
    """An n-gram index of benchmark items.

    One shared n-gram does not prove contamination, because exam questions often share whole
    sentences, such as vital signs. A text counts as containing an item only if it has at least the
    fraction `share` of the item's n-grams.
    """

    def __init__(self, n: int, least: int, share: float) -> None:
        self._n = n
        self._min_words = least
        self._share = share
        self._items: list[tuple[str, int]] = []
        """Each item's benchmark and number of distinct n-grams."""
        self._grams: dict[int, list[int]] = {}
        self._lengths: set[int] = set()
        self.counts: dict[str, dict[str, int]] = {}
        """Number of items per benchmark that are indexed (`looked_for`) or `too_short`."""

    def add(self, benchmark: str, texts: Iterable[str]) -> None:
        """Index a benchmark's items, skipping those that are too short."""
        count = self.counts.setdefault(benchmark, {"looked_for": 0, "too_short": 0})
        for text in texts:
            words = words_of(text)
            is_short = len(words) < self._min_words
            count["too_short" if is_short else "looked_for"] += 1
            if is_short:
                continue
            self._lengths.add(min(len(words), self._n))
            hashes = {stable_hash(gram) for gram in grams(words, self._n)}
            for gram in hashes:
                self._grams.setdefault(gram, []).append(len(self._items))
            self._items.append((benchmark, len(hashes)))

    def found_in(self, text: str) -> str | None:
        """Return the name of a benchmark with an item that the text contains, if there is one."""
        words = words_of(text)
        shared: Counter[int] = Counter()
        for length in self._lengths:
            if len(words) >= length:
                for gram in {stable_hash(gram) for gram in grams(words, length)}:
                    shared.update(self._grams.get(gram, ()))
        for item, count in shared.most_common():
            benchmark, total = self._items[item]
            if count >= self._share * total:
                return benchmark
        return None
