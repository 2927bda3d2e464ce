"""Write the rows of the long-answer study, from the sample that `medquad_sample.py` writes.

    python tools/medquad_facts.py data/medquad_short_6000.jsonl data/medquad_facts

A model can know a fact only if it was trained on it, so the three splits have the same answers, and
differ in the wording of their questions. The answers and the first wording of each kind of question
are MedQuAD's (Ben Abacha and Demner-Fushman, 2019; CC BY 4.0). The other wordings are model-written.
A row's `terms`, for the benchmark `key_terms`, are the rare words of its answer that are not in its
question.

`facts.jsonl` has each answer once, for RAFT's first stage. With `--refined FILE`, that stage's
answers replace the originals in a further file, `train_refined.jsonl`.
"""

import argparse
import hashlib
import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from megadistill.evaluate.answers.text import tokenize

ANSWER_CHARACTERS = range(200, 451)
FACTS_PER_KIND = 25
PHRASE_WORDS = 6
MAX_PHRASE_USES = 2
"""An answer is boilerplate if it has a phrase that occurs in more answers than this."""
MAX_TERM_SHARE = 0.05
"""A word is a key term only if at most this fraction of all answers, or of the chosen ones, has it."""
SPLITS = {"train": slice(0, 4), "validation": slice(4, 5), "test": slice(5, 6)}
"""The wordings that each file uses."""
WORDINGS = (
    (
        "What is (are) {} ?",
        "Give me an overview of {}.",
        "I just read about {}. What does that mean?",
        "{}: can you describe it?",
        "A friend mentioned {} and I had no idea what it was. Fill me in.",
        "Please explain {} to someone who has never come across the term.",
    ),
    (
        "What are the treatments for {} ?",
        "Tell me how {} is managed.",
        "My aunt has {}. Which therapies could help her?",
        "{}: is there a cure?",
        "Which options does a patient have for dealing with {}?",
        "Once someone is diagnosed with {}, what can doctors do about it?",
    ),
    (
        "What is the outlook for {} ?",
        "Describe the prognosis of {}.",
        "My neighbor has {}. Will he get better?",
        "{}: how does it usually end?",
        "How do patients with {} tend to fare in the long run?",
        "After a diagnosis of {}, what should a family expect over the years?",
    ),
    (
        "How many people are affected by {} ?",
        "Tell me the prevalence of {}.",
        "My colleague has {}. Is that rare?",
        "{}: how common is it?",
        "Are there figures on the number of patients with {}?",
        "In the population at large, how often does {} turn up?",
    ),
)


@dataclass(frozen=True, kw_only=True)
class Fact:
    """One answer about one condition."""

    condition: str
    wordings: Sequence[str]
    answer: str


def phrases(text: str) -> set[tuple[str, ...]]:
    """Return the text's word n-grams."""
    words = re.findall(r"\w+", text.lower())
    return set(zip(*(words[start:] for start in range(PHRASE_WORDS)), strict=False))


def candidates(pairs: Sequence[dict[str, str]]) -> Iterator[Fact]:
    """Yield the answers that are free of boilerplate and are the only answer to their question."""
    phrase_uses = Counter(phrase for pair in pairs for phrase in phrases(pair["answer"]))
    question_uses = Counter(pair["question"].lower() for pair in pairs)
    for pair in pairs:
        answer = pair["answer"]
        if (
            len(answer) not in ANSWER_CHARACTERS
            or "?" in answer  # Many answers begin by asking the question again.
            or question_uses[pair["question"].lower()] > 1
            or any(phrase_uses[phrase] > MAX_PHRASE_USES for phrase in phrases(answer))
        ):
            continue
        for wordings in WORDINGS:
            start, end = map(re.escape, wordings[0].split("{}"))
            if match := re.fullmatch(f"{start}(.+){end}", pair["question"]):
                yield Fact(condition=match[1], wordings=wordings, answer=answer)


def choose(pairs: Sequence[dict[str, str]]) -> list[Fact]:
    """Draw facts about different conditions, in an order that does not depend on the input's."""
    chosen: dict[str, Fact] = {}
    for fact in sorted(candidates(pairs), key=lambda f: hashlib.sha256(f.answer.encode()).digest()):
        if sum(other.wordings == fact.wordings for other in chosen.values()) < FACTS_PER_KIND:
            chosen.setdefault(fact.condition.lower(), fact)
    return list(chosen.values())


def common_words(answers: Sequence[str]) -> set[str]:
    """Return the words that too many answers have for them to identify a fact."""
    uses = Counter(word for answer in answers for word in set(tokenize(answer)))
    return {word for word, count in uses.items() if count > MAX_TERM_SHARE * len(answers)}


def key_terms(fact: Fact, common: set[str]) -> list[str]:
    """List the words of a fact's answer that neither a question nor a stock phrase gives away."""
    asked = {word for text in (fact.condition, *fact.wordings) for word in tokenize(text)}
    return [word for word in dict.fromkeys(tokenize(fact.answer)) if word not in common | asked]


def read_rows(file: Path) -> list[dict[str, str]]:
    """Read a JSON Lines file."""
    return [json.loads(line) for line in file.read_text(encoding="utf-8").splitlines()]


def write_rows(file: Path, rows: Iterable[Mapping[str, object]]) -> None:
    """Write a JSON Lines file."""
    file.write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")


def main() -> None:
    """Write `train.jsonl`, `validation.jsonl`, `test.jsonl` and `facts.jsonl`."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("sample", type=Path)
    parser.add_argument("output", type=Path)
    parser.add_argument("--refined", type=Path, help="the refined.jsonl of facts.jsonl")
    arguments = parser.parse_args()
    pairs = read_rows(arguments.sample)
    facts = choose(pairs)
    common = common_words([pair["answer"] for pair in pairs])
    common |= common_words([fact.answer for fact in facts])
    arguments.output.mkdir(parents=True, exist_ok=True)
    for split, used in SPLITS.items():
        rows = [
            {"prompt": wording.format(fact.condition), "answer": fact.answer}
            | ({} if split == "train" else {"terms": key_terms(fact, common)})
            for fact in facts
            for wording in fact.wordings[used]
        ]
        write_rows(arguments.output / f"{split}.jsonl", rows)
    train = read_rows(arguments.output / "train.jsonl")
    write_rows(arguments.output / "facts.jsonl", train[:: SPLITS["train"].stop])
    if arguments.refined:
        refined = {row["original"]: row["answer"] for row in read_rows(arguments.refined)}
        replaced = [row | {"answer": refined[row["answer"].strip()]} for row in train]
        write_rows(arguments.output / "train_refined.jsonl", replaced)
    print(f"Wrote {len(facts)} facts to {arguments.output}.")


if __name__ == "__main__":
    main()
