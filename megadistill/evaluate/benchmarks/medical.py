"""Medical multiple choice: MedQA-USMLE, MedXpertQA-Text and the packaged held-out questions.

The prompt asks for `Final answer: <letter>`, but any stated option counts. The packaged questions
are model-written and unreviewed.
"""

from collections.abc import Mapping
from functools import partial

from megadistill.config.rows import RowConfig
from megadistill.data.readers.raw_rows import match_fields
from megadistill.data.records import Record
from megadistill.data.rows.conversion import FORMATS
from megadistill.data.split import is_heldout
from megadistill.evaluate.answers.options import chosen_option
from megadistill.evaluate.protocol import Benchmark, Fields, Item, PublishedFile, Score, user

INSTRUCTION = "Reason step by step, then end with a line `Final answer: <letter>`."
HELDOUT_FRACTION = 0.12
"""The value of `data.heldout_fraction` in configs/embedded/_data.yaml."""


def score(item: Item, answer: str) -> Score:
    """Score the chosen letter by exact match."""
    letter = chosen_option(answer, item.choices)
    is_correct = letter == item.reference
    return Score(
        value=float(is_correct), extracted=letter, details={"no_answer": float(letter is None)}
    )


def choice_item(name: str, question: str, options: Mapping[str, str], answer: str) -> Item:
    """Build a multiple-choice item. `answer` is the letter of the correct option."""
    record = Record(id=name, prompt=question, options=options)
    return Item(
        id=name,
        messages=user(f"{record.question}\n\n{INSTRUCTION}"),
        text=record.bare_text,
        choices=options,
        reference=answer,
    )


def to_item(row: Fields) -> Item:
    """Convert a row with `question`, `options` in any format, and `answer_idx` or `label`."""
    values = _without_nested_choices(dict(row))
    fields = RowConfig(answer="label" if "label" in row else "answer_idx")
    # The caller adds the row's other fields, such as a system prompt, to the item.
    names = ("question", "options", fields.answer)
    own = {name: value for name, value in match_fields(values, names).items() if name in names}
    question, options, answer = FORMATS["choices"](own, fields)
    if not options or answer is None:
        raise ValueError("the question has no options or no answer")
    assert isinstance(question, str)
    # MedXpertQA repeats the options in the question text.
    question, _, _ = question.partition("\nAnswer Choices:")
    return choice_item(str(row.get("id", row["row"])), question, options, answer[0])


def _without_nested_choices(row: Fields) -> Fields:
    """Convert the layout of MedXpertQA's GitHub repository to that of its copy on the Hub."""
    options = row.get("options")
    if isinstance(options, list) and all(isinstance(o, dict) and "letter" in o for o in options):
        row = {**row, "options": {option["letter"]: option["content"] for option in options}}
    label = row.get("label")
    if isinstance(label, list) and len(label) == 1:
        row = {**row, "label": label[0]}
    return row


def to_heldout_item(row: Fields) -> Item | None:
    """Convert a packaged question if the CPU-scale examples hold it out, else return None."""
    if not is_heldout(row["id"], HELDOUT_FRACTION):
        return None
    return to_item({**row, "label": row["answer"]})


_FIELDS = ("question", "options", "label", "answer", "answer_idx", "metamap_phrases", "body_system")
"""The fields that `to_item` reads, and the others in the published files."""
_choices = partial(Benchmark, block="domain", rows=to_item, ignore=_FIELDS, score=score)
MEDQA = _choices(
    title="MedQA-USMLE",
    published=(
        PublishedFile(
            "GBaker/MedQA-USMLE-4-options@0fb93dd23a7339b6dcd27e241cb9b5eca62d4d18",
            "phrases_no_exclude_test.jsonl",
        ),
    ),
    hint=(
        "`path: hub` downloads the test split of GBaker/MedQA-USMLE-4-options; a file of your own "
        "needs question, options {A..D} and answer_idx"
    ),
    size=1273,
)
MEDXPERTQA = _choices(
    title="MedXpertQA-Text",
    published=(
        PublishedFile(
            "TsinghuaC3I/MedXpertQA@7e7c465a68eb2b866926bfa59c8c9d17a8daba65", "Text/test.jsonl"
        ),
    ),
    hint=(
        "`path: hub` downloads the Text test split of TsinghuaC3I/MedXpertQA; a file of your own "
        "needs question, options {A..J} and label"
    ),
    size=2450,
)
MEDICAL_HELDOUT = _choices(
    title="Medical questions, held out",
    rows=to_heldout_item,
    packaged="megadistill/data/sets/medical_questions.jsonl",
    hint="`path: packaged` uses the model-written, unreviewed questions included in megadistill",
    size=28,
)
