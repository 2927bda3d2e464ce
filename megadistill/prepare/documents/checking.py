"""The shard in which an entailment model scores each written answer against its passage.

The checker reads a sentence with its headings, and prose also with the previous sentence. It errs
in both directions, and tends to drop an answer that needs distant sentences.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path

from pydantic import TypeAdapter

from megadistill.common.locate import locate
from megadistill.inference.blocks import KEY, Blocks, RowNamer, part_of, read_blocks
from megadistill.launch.workflow.shards import (
    KnownFile,
    Runtime,
    ShardArguments,
    Upstream,
    shard_function,
)
from megadistill.prepare.documents.corpus import Corpus
from megadistill.prepare.documents.entailment import Claim, EntailmentModel
from megadistill.prepare.documents.grounding import refers_back
from megadistill.prepare.documents.overlap import has_new_number, overlap
from megadistill.prepare.documents.passages import Passage
from megadistill.prepare.documents.pieces import Fact, fitting

SUPPORT = "support"
SENTENCE = "sentence"
COLUMNS = {SUPPORT: "float64", SENTENCE: "int64"}
"""The probability of entailment, and the sentence that gives it. Both are null without claims."""
FACT_BYTES = 800
"""A longer sentence, cell or code block is read in parts, to fit in the checker's context."""
CONTEXT_BYTES = 400
"""The most that the checker reads of the previous sentence."""
_MARKS = dict.fromkeys("✓✔✅☑", "Yes") | dict.fromkeys("✗✘✖❌\xd7☐", "No")
"""The words for a table's check marks, which the checker does not understand."""


class CheckArguments(ShardArguments):
    """Arguments of a shard that checks the rows of one writing shard."""

    records: KnownFile
    part: int
    of: int
    block: int
    answers: Upstream
    checker: Runtime[str | None]
    """Without a model, an answer whose numbers and wording pass has a support of 1."""
    checker_hash: str
    min_overlap: float
    gpu: Runtime[bool]


@dataclass(frozen=True, slots=True)
class Written:
    """A question about a passage, and its answer."""

    question: str
    answer: str
    passage: Passage
    intended: int
    """The index of the sentence that the writer was told to ask about."""
    evidence: int
    """The index of the sentence that fits the question best."""


@shard_function("prepare.documents.checking:check")
def check(directory: Path, arguments: CheckArguments) -> None:
    """Run a shard, skipping the rows that are already saved."""
    corpus = TypeAdapter(Corpus).validate_json(arguments.records.path.read_bytes())
    tasks = part_of(corpus.tasks, arguments.part, arguments.of)
    claims = []
    for task, row in zip(tasks, read_blocks(arguments.answers.outputs), strict=True):
        passage = corpus.passages[task.passage]
        written = Written(row["question"], row["answer"], passage, task.sentence, row["evidence"])
        claims.append({} if row["reason"] else claims_of(written, arguments.min_overlap))
    key_of = RowNamer(arguments)
    labels = [{KEY: key_of(*group.items())} for group in claims]
    blocks = Blocks(directory, COLUMNS, labels, size=arguments.block)
    if not (missing := blocks.missing()):
        return
    model = None
    if arguments.checker is not None:  # The command that planned this shard has downloaded it.
        path = locate("model", arguments.checker, key="checker", download=False)
        model = EntailmentModel(path, gpu=arguments.gpu)
    with blocks:
        for start in range(0, len(missing), arguments.block):
            positions = missing[start : start + arguments.block]
            scores = supports(model, [claims[position] for position in positions])
            for position, (score, sentence) in zip(positions, scores, strict=True):
                blocks.add(position, {SUPPORT: score, SENTENCE: sentence})


def claims_of(row: Written, min_overlap: float) -> dict[Claim, int]:
    """Return the claims of which one must hold, each with its sentence, which has the answer."""
    passage = row.passage
    sentences = {row.evidence}
    # The search may miss a sentence, but another cell or item would support a wrong answer.
    if _is_prose(passage, row.intended):
        sentences.add(row.intended)
    return {
        Claim(premise, f"{row.question} {row.answer}"): index
        for index in sorted(sentences)
        if _has_answer(row, index, min_overlap)
        for premise in premises_of(passage, index)
    }


def premises_of(passage: Passage, index: int) -> list[str]:
    """List the texts in which the checker reads a sentence."""
    fact = _in_words(passage.fact(index))
    title = [f"{passage.title}:"] if passage.title else []
    contexts = [title]
    # The previous sentence may name the subject, but otherwise it distracts the checker.
    if index and _is_prose(passage, index):
        contexts.append([*title, fitting(passage.sentences[index - 1], CONTEXT_BYTES)[0]])
    return [
        " ".join([*context, str(replace(fact, text=part))])
        for context in contexts
        for part in fitting(fact.text, FACT_BYTES)
    ]


def _has_answer(row: Written, index: int, min_overlap: float) -> bool:
    passage = row.passage
    start = index - 1 if index and refers_back(passage.sentences[index]) else index
    text = "; ".join([passage.title, *passage.sentences[start : index + 1]])
    return (
        overlap(row.question, row.answer, text) >= min_overlap
        and not has_new_number(row.answer, f"{text}; {row.question}")
        and not has_new_number(row.answer, f"{text}; {passage.body}")
    )


def _is_prose(passage: Passage, index: int) -> bool:
    fact = passage.fact(index)
    return str(fact) == fact.text


def _in_words(fact: Fact) -> Fact:
    """Spell out a check mark, and put a cell's "No" before what it denies, or it is overlooked."""
    text = _MARKS.get(fact.text.strip("*\ufe0f"), fact.text)
    if fact.row and fact.column and text.casefold() == "no":
        names = ", ".join(cell.split(": ", 1)[-1] for cell in fact.row.split("; "))
        return replace(fact, row="", text=f"no {names}")
    return replace(fact, text=text)


def supports(
    model: EntailmentModel | None, groups: Sequence[Mapping[Claim, int]]
) -> Iterator[tuple[float, int] | tuple[None, None]]:
    """Yield the highest probability in each group of claims, and that claim's sentence."""
    claims = [claim for group in groups for claim in group]
    scores = iter([1.0] * len(claims) if model is None else model.probabilities(claims))
    for group in groups:
        scored = zip(islice(scores, len(group)), group.values(), strict=True)
        yield max(scored) if group else (None, None)
