"""The shard in which an entailment model scores each written answer against its passage."""

from collections.abc import Sequence
from dataclasses import replace
from itertools import islice
from pathlib import Path

from pydantic import TypeAdapter

from megadistill.inference.blocks import KEY, Blocks, RowNamer, part_of, read_blocks
from megadistill.launch.workflow.shards import KnownFile, Runtime, ShardArguments, Upstream
from megadistill.prepare.documents.corpus import Corpus
from megadistill.prepare.documents.entailment import Claim, EntailmentModel
from megadistill.prepare.documents.passages import Passage
from megadistill.prepare.documents.pieces import Fact, fitting
from megadistill.resolve import locate

SUPPORT = "support"
COLUMNS = {SUPPORT: "float64"}
"""The probability of entailment, which is null for a row that was dropped earlier."""
FACT_BYTES = 800
"""A longer sentence, cell or code block is read in parts, to fit in the checker's context."""
CONTEXT_BYTES = 400
"""The most that the checker reads of the previous sentence."""
_MARKS = dict.fromkeys("✓✔✅☑", "Yes") | dict.fromkeys("✗✘✖❌\xd7", "No")
"""The words for a table's check marks, which the checker does not understand."""


class CheckArguments(ShardArguments):
    """Arguments of a shard that checks the rows of one writing shard."""

    records: KnownFile
    part: int
    of: int
    block: int
    answers: Upstream
    checker: Runtime[str]
    checker_hash: str
    gpu: Runtime[bool]


def check(directory: Path, arguments: CheckArguments) -> None:
    """Run a shard, skipping the rows that are already saved."""
    corpus = TypeAdapter(Corpus).validate_json(arguments.records.path.read_bytes())
    tasks = part_of(corpus.tasks, arguments.part, arguments.of)
    claims = [
        claims_of(row["question"], row["answer"], corpus.passages[task.passage], row["evidence"])
        if row["reason"] is None
        else []
        for task, row in zip(tasks, read_blocks(arguments.answers.outputs), strict=True)
    ]
    key_of = RowNamer(arguments)
    labels = [{KEY: key_of(*group)} for group in claims]
    blocks = Blocks(directory, COLUMNS, labels, size=arguments.block)
    if not (missing := blocks.missing()):
        return
    # The command that planned this shard has downloaded the model.
    model = EntailmentModel(
        locate("model", arguments.checker, key="checker", download=False), gpu=arguments.gpu
    )
    with blocks:
        for start in range(0, len(missing), arguments.block):
            positions = missing[start : start + arguments.block]
            scores = supports(model, [claims[position] for position in positions])
            for position, score in zip(positions, scores, strict=True):
                blocks.add(position, {SUPPORT: score})


def claims_of(question: str, answer: str, passage: Passage, evidence: int) -> list[Claim]:
    """List the claims of which one must hold for the sentence at `evidence` to support a row."""
    fact = _in_words(passage.fact(evidence))
    context = [f"{passage.title}:"] if passage.title else []
    # Prose may name its subject earlier, but a neighboring cell or item would only mislead.
    if evidence and str(fact) == fact.text:
        context.append(fitting(passage.sentences[evidence - 1], CONTEXT_BYTES)[0])
    return [
        Claim(" ".join([*context, str(replace(fact, text=part))]), f"{question} {answer}")
        for part in fitting(fact.text, FACT_BYTES)
    ]


def _in_words(fact: Fact) -> Fact:
    """Spell out a check mark, and put a cell's "No" before what it denies, or it is overlooked."""
    text = _MARKS.get(fact.text.strip("*\ufe0f"), fact.text)
    if fact.row and fact.column and text.casefold() == "no":
        names = ", ".join(cell.split(": ", 1)[-1] for cell in fact.row.split("; "))
        return replace(fact, row="", text=f"no {names}")
    return replace(fact, text=text)


def supports(model: EntailmentModel, groups: Sequence[Sequence[Claim]]) -> list[float | None]:
    """Return the highest probability in each group of claims, or None if it is empty."""
    scores = iter(model.probabilities([claim for group in groups for claim in group]))
    return [max(islice(scores, len(group)), default=None) for group in groups]
