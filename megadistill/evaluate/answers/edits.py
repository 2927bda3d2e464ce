"""Finds the text in a prompt that a reference corrects, and an answer's edits of it."""

import os
import re
from collections import Counter
from collections.abc import Hashable, Sequence
from difflib import SequenceMatcher

from megadistill.evaluate.answers.label_sets import set_f1
from megadistill.evaluate.answers.text import UNSPACED, overlap_f1, standard_characters

MIN_SIMILARITY = 0.6
"""Share of their words that a text and its correction have in the same order."""
MIN_WORDS = 3
MAX_INSTRUCTION_WORDS = 25
"""With more other words in its prompt, a reference is taken for a quotation."""
MIN_SHARE = 0.75
"""Share of a file's references that must resemble their prompts. The others may be rewritten."""
_TOKEN = re.compile(rf"[{UNSPACED}]|[^\W{UNSPACED}]+?(?=n't)|[^\W{UNSPACED}]+|\S")
_PART = re.compile(r'\n|(?<=[:.?!])\s|(?<=[:\u3002])|("|```)')
_REQUEST = re.compile(
    r"\b(?:fix|correct (?:th|an|al)|proofread|gramma[rt]|spelling|typos?\b|punctuat)", re.IGNORECASE
)
_LEAD_IN = re.compile(r"[^:\n]{1,100}:\**\s+")


def edit_f1(answer: str, reference: str, prompt: str) -> float:
    """Compute the F1 of an answer's edits. Copying a text that needs an edit scores 0."""
    source = _source(prompt, reference)
    answer, reference = (_without_lead_in(text, source) for text in (answer, reference))
    if "\n\n" not in reference:  # A later paragraph explains the edits.
        answer = answer.partition("\n\n")[0]
    return set_f1(_edits(source, answer), _edits(source, reference))


def is_requested(text: str, prompt: str) -> bool:
    """Return whether a prompt asks for a correction, and a text could be that."""
    return bool(_REQUEST.search(prompt)) and _is_edit(text, prompt)


def _is_edit(text: str, prompt: str) -> bool:
    """Return whether a text is its prompt with few changes, apart from an instruction."""
    words = _words(_tokens(text))
    prompt_words = _words(_tokens(prompt))
    is_far_longer = len(prompt_words) > 2 * len(words) + MAX_INSTRUCTION_WORDS
    if len(words) < MIN_WORDS or is_far_longer or overlap_f1(words, prompt_words) < 0.1:
        return False
    text, prompt = (standard_characters(one).replace("\u061f", "?") for one in (text, prompt))
    source = _source(prompt, text)
    if "?" in prompt and "?" not in text and "?" in (*source[-1:], prompt.rstrip()[-1]):
        return False  # It answers a question in the words of the prompt.
    is_whole = len(prompt_words) - len(_words(source)) <= MAX_INSTRUCTION_WORDS
    matcher = SequenceMatcher(None, _words(source), words, autojunk=False)
    return is_whole and matcher.quick_ratio() >= MIN_SIMILARITY <= matcher.ratio()


def are_edits(texts: Sequence[str], prompts: Sequence[str]) -> bool:
    """Return whether texts correct their prompts, which may share a long instruction."""
    shared = os.path.commonprefix(list(prompts))  # noqa: RUF071 - these are not paths
    start = max(shared.rfind("\n"), shared.rfind(":")) + 1
    rows = [row for row in zip(texts, prompts, strict=True) if _is_edit(row[0], row[1][start:])]
    num_changed = sum(text not in prompt for text, prompt in rows)
    return len(rows) >= MIN_SHARE * len(texts) and 5 * num_changed >= len(rows)


def _tokens(text: str) -> list[str]:
    return _TOKEN.findall(standard_characters(text))


def _words(tokens: Sequence[str]) -> list[str]:
    return [token.casefold() for token in tokens if token.isalnum()]


def _source(prompt: str, reference: str) -> list[str]:
    """Return the run of a prompt's sentences and lines that is most like the reference."""
    parts = [_tokens(part) for part in _PART.split(standard_characters(prompt)) if part]
    wanted = Counter(token.casefold() for token in _tokens(reference))
    size = wanted.total()
    best = (0.0, 0, 0)
    for start in range(len(parts)):
        seen: Counter[str] = Counter()
        length = num_shared = 0
        for end in range(start, len(parts)):
            for token in map(str.casefold, parts[end]):
                seen[token] += 1
                num_shared += seen[token] <= wanted[token]
            length += len(parts[end])
            best = max(best, (num_shared / max(1, length + size), start, end + 1))
            if length > 2 * size:
                break
    return [token for part in parts[best[1] : best[2]] for token in part]


def _without_lead_in(text: str, source: Sequence[str]) -> str:
    """Remove an opening such as `Corrected:`, unless the source starts like it."""
    if not (lead_in := _LEAD_IN.match(text)):
        return text
    words = _words(_tokens(lead_in[0]))
    is_own = overlap_f1(words, _words(source)[: len(words)]) > 0.5
    return text if is_own else text[lead_in.end() :]


def _edits(source: Sequence[str], text: str) -> frozenset[Hashable]:
    """Return the span of the source and the replacement of each edit."""
    target = _tokens(text.replace("**", ""))
    if target[:1] == target[-1:] == ['"'] and '"' not in source[:1]:
        target = target[1:-1]
    # Aligning without case keeps a new capital apart from an edit next to it.
    folded = [[token.casefold() for token in tokens] for tokens in (source, target)]
    edits: set[Hashable] = set()
    matcher = SequenceMatcher(None, folded[0], folded[1], autojunk=False)
    for _, start, end, new_start, new_end in matcher.get_opcodes():
        new = target[new_start:new_end]
        if len(new) == end - start:
            edits.update((n, one) for n, one in enumerate(new, start) if one != source[n])
        else:
            edits.add((start, end, *new))
    return frozenset(edits)
