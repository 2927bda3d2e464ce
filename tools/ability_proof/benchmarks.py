"""Tests of tool calls, languages and thinking on items that other people wrote."""

import csv
import io
import json
import sys
import zipfile
from collections.abc import Iterator, Sequence
from importlib.resources import files
from pathlib import Path
from types import ModuleType
from typing import Any

from langdetect import DetectorFactory, LangDetectException, detect

from megadistill.evaluate.abilities.degenerate import is_looping, without_copies
from megadistill.evaluate.answers.numbers import final_number
from megadistill.evaluate.protocol import Benchmark, Fields, Item, Score, user
from megadistill.inference.requests import SamplingParams, ToolCall
from megadistill.inference.thoughts import split_thought

DATA = Path("data")
LANGUAGE_FILES = (
    *("native/es", "native/fr", "native/ja", "native/ko"),
    *("aya/ar", "aya/pt", "aya/zh", "okapi/de", "okapi/it"),
)
"""The Language Confusion Benchmark's monolingual sets in the languages of Granite's model card."""


def bfcl_rows() -> Iterator[Fields]:
    """Yield BFCL's simple Python set (Patil et al., 2025; Apache 2.0) with its answers."""
    name, data = "BFCL_v4_simple_python.json", files("bfcl_eval") / "data"
    questions = (data / name).read_bytes().splitlines()
    answers = (data / "possible_answer" / name).read_bytes().splitlines()
    for question, answer in zip(map(json.loads, questions), map(json.loads, answers), strict=True):
        (function,), (truth,) = question["function"], answer["ground_truth"]
        name = function["name"].replace(".", "_")  # As BFCL does for OpenAI's tool format.
        yield {
            "id": question["id"],
            "question": question["question"][0][-1]["content"],
            "reference": [function | {"name": name}, {name: next(iter(truth.values()))}],
        }


def language_rows() -> Iterator[Fields]:
    """Yield prompts of the Language Confusion Benchmark (Marchisio et al., 2024)."""
    with zipfile.ZipFile(DATA / "language_confusion.zip") as archive:
        for name in LANGUAGE_FILES:
            text = archive.read(f"test_sets/monolingual/{name}.csv").decode()
            for number, row in enumerate(csv.DictReader(io.StringIO(text))):
                yield {"id": f"{name}/{number}", "question": row["prompt"], "reference": name[-2:]}


def svamp_rows() -> Iterator[Fields]:
    """Yield SVAMP's word problems (Patel et al., 2021; MIT license)."""
    for row in json.loads((DATA / "SVAMP.json").read_bytes()):
        question = f"{row['Body']} {row['Question']}"
        yield {"id": row["ID"], "question": question, "reference": row["Answer"]}


def _item(row: Fields, **more: Any) -> Item:
    text = row["question"]
    return Item(id=row["id"], messages=user(text), text=text, reference=row["reference"], **more)


def _bfcl_item(row: Fields) -> Item:
    return _item(row, tools=({"type": "function", "function": _schema(row["reference"][0])},))


def _schema(value: Any, key: str = "") -> Any:
    """Replace BFCL's Python type names with JSON Schema's."""
    from bfcl_eval.constants.type_mappings import GORILLA_TO_OPENAPI  # noqa: PLC0415

    if isinstance(value, dict):
        return {name: _schema(member, name) for name, member in value.items()}
    return GORILLA_TO_OPENAPI[value] if key == "type" else value


def _score_bfcl(item: Item, answer: str, calls: Sequence[ToolCall]) -> Score:
    """Apply BFCL's own checker, which executes nothing."""
    # Its model registry imports every provider's SDK, and is only read for names with dots.
    registry = ModuleType("bfcl_eval.constants.model_config")
    vars(registry)["MODEL_CONFIG_MAPPING"] = {}
    sys.modules.setdefault(registry.__name__, registry)
    from bfcl_eval.constants.enums import Language  # noqa: PLC0415
    from bfcl_eval.eval_checker.ast_eval.ast_checker import ast_checker  # noqa: PLC0415

    if not calls or any(call.is_malformed for call in calls):
        return Score(value=0.0)
    function, truth = item.reference
    output = [{call.name: call.arguments} for call in calls]
    verdict = ast_checker([function], output, [truth], Language.PYTHON, "simple_python", "")
    return Score(value=float(verdict["valid"]), extracted=json.dumps(output))


def _score_language(item: Item, answer: str) -> Score:
    """Score 1 for an answer in the prompt's language that is not a label, an echo or a loop."""
    DetectorFactory.seed = 0
    answer = without_copies(answer, item.messages)
    if (answer.isascii() and " " not in answer) or is_looping(answer):
        return Score(value=0.0)
    try:
        language = detect(answer)[:2]
    except LangDetectException:
        return Score(value=0.0)
    return Score(value=float(language == item.reference), extracted=language)


def _score_thinking(item: Item, answer: str) -> Score:
    """Score 1 for a finished thought that is followed by a number."""
    split = split_thought(answer)
    number = final_number(split.answer)
    return Score(
        value=float(bool(split.thought) and number is not None),
        extracted=split.answer,
        details={"correct": float(number is not None and number.value == item.reference)},
    )


BFCL = Benchmark(
    title="BFCL simple",
    rows=_bfcl_item,
    score_calls=_score_bfcl,
    sampling=SamplingParams(max_tokens=96),
)
LANGUAGE = Benchmark(
    title="Language", rows=_item, score=_score_language, sampling=SamplingParams(max_tokens=32)
)
THINKING = Benchmark(
    title="Thinks on SVAMP",
    rows=_item,
    score=_score_thinking,
    strip_thinking=False,
    sampling=SamplingParams(max_tokens=128),
)
