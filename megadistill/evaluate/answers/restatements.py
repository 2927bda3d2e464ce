"""Recognizes references that put a fact into the words of their question, in any language."""

import re
from collections import Counter, defaultdict
from collections.abc import Sequence
from statistics import fmean, median

from megadistill.data.shared_text import SharedText
from megadistill.evaluate.answers.text import overlap_f1
from megadistill.evaluate.answers.words import read_words, stems_of

MAX_ROWS = 500
MAX_CHARS = 300
"""The rows that are read, and the largest median length of their questions and references."""
MIN_OVERLAP = 0.4
"""The token F1 of a mere copy of the question from which a reference restates it."""
MOST = 0.7
MIN_VALUES = 4
"""The different answers from which the words around them count as a fixed wording."""
MIN_PART = 0.05
USUAL = 0.9
"""The smallest share of the rows that is a kind of question, and how often it has its wording."""
QUESTION_END = re.compile(r"[?\uff1f\u061f]\W*\Z")


def are_restatements(texts: Sequence[str], prompts: Sequence[str]) -> bool:
    """Return whether texts answer their prompts mostly in the prompts' own words.

    Without a question mark, the sign is that rows replace the same words with different ones. A
    correction replaces the same words in the same way.
    """
    texts, prompts = texts[:MAX_ROWS], prompts[:MAX_ROWS]
    if len(texts) < MIN_VALUES or median(map(len, texts)) > MAX_CHARS:
        return False
    shared = SharedText.of(prompts)
    questions = [shared.split(prompt)[1] for prompt in prompts]
    if median(map(len, questions)) > MAX_CHARS:
        return False
    if (
        fmean(map(overlap_f1, map(stems_of, texts), map(stems_of, questions), strict=True))
        < MIN_OVERLAP
    ):
        return False
    additions = list(map(_added, texts, prompts, strict=True))
    if len(set(additions)) < MIN_VALUES:  # The facts are quoted from the prompts.
        return False
    removals = list(map(_missing, questions, texts, strict=True))
    values: dict[frozenset[str], set[frozenset[str]]] = defaultdict(set)
    for removed, added in zip(removals, additions, strict=True):
        values[removed].add(added)
    count = 0
    for question, text, removed, added in zip(questions, texts, removals, additions, strict=True):
        is_asked = QUESTION_END.search(question) or (removed and len(values[removed]) >= MIN_VALUES)
        count += bool(added and is_asked and not QUESTION_END.search(text))
    return count >= MOST * len(texts)


def fixed_words(texts: Sequence[str], prompts: Sequence[str]) -> tuple[str, ...]:
    """List the stems that nearly every answer to some kind of question adds, whatever its fact."""
    rows = list(zip(texts, prompts, strict=True))[:MAX_ROWS]
    by_cue: dict[str, list[frozenset[str]]] = defaultdict(list)
    for text, prompt in rows:
        added = _added(text, prompt)
        for cue in set(stems_of(prompt)):
            by_cue[cue].append(added)
    fixed: set[str] = set()
    for group in by_cue.values():
        answers = set(group)
        if len(answers) >= MIN_VALUES and len(group) >= max(2 * MIN_VALUES, MIN_PART * len(rows)):
            counts = Counter(stem for answer in answers for stem in answer)
            fixed.update(stem for stem, count in counts.items() if count >= USUAL * len(answers))
    names = {word.stem for text, _ in rows for word in read_words(text) if word.is_name}
    return tuple(sorted(fixed - names))


def _added(text: str, prompt: str) -> frozenset[str]:
    content = frozenset(word.stem for word in read_words(text) if not word.is_filler)
    return content.difference(stems_of(prompt))


def _missing(question: str, text: str) -> frozenset[str]:
    return frozenset(stems_of(question)).difference(stems_of(text))
