"""GPQA-Diamond and HMMT February 2025: a verifier model checks answers against the reference.

HMMT answers go to math-verify first, and to the verifier only if math-verify rejects them. Without
a verifier, math-verify decides for HMMT and the extracted letter for GPQA.
"""

import random
import re
from collections.abc import Sequence
from dataclasses import replace

from megadistill.evaluate.benchmarks import medical
from megadistill.evaluate.protocol import (
    Benchmark,
    Fields,
    Item,
    Judged,
    PublishedFile,
    Score,
    user,
)
from megadistill.evaluate.shortening import shorten
from megadistill.inference.judgments import read_decision
from megadistill.inference.requests import ChatRequest, SamplingParams
from megadistill.inference.templates import load_template
from megadistill.inference.transcript import transcript

FIELDS = ("prompt", "response", "reference")
_EXTRACTED = re.compile(r"<extracted_answer>(.*?)</extracted_answer>", re.DOTALL | re.IGNORECASE)
BOXED = "Please reason step by step, and put your final answer within \\boxed{}."


def score_replies(item: Item, answer: str, replies: Sequence[str]) -> Score:
    """Score 1 if the verifier says yes. A reply without a decision counts as no."""
    matches = _EXTRACTED.findall(replies[-1])
    extracted = matches[-1].strip() if matches else None
    return Score(value=float(read_decision(replies[-1]) is True), extracted=extracted)


def judged_by(template: str, sampling: SamplingParams) -> Judged:
    """Create a yes/no judge from a template with prompt, response and reference fields."""

    def requests(item: Item, answer: str) -> Sequence[ChatRequest]:
        values = {
            "prompt": transcript(item.messages, item.tools),
            "response": answer,
            "reference": str(item.reference),
        }
        messages = load_template(template, FIELDS).fill(values)
        return [ChatRequest(messages=messages, sampling=sampling)]

    return Judged(requests=requests, parse=read_decision, score_replies=score_replies, votes=True)


VERIFIER = judged_by("packaged:verifier-v1", SamplingParams(temperature=0.2, max_tokens=512))
"""The verifier, at the paper's temperature."""


def by_mathematics(item: Item, answer: str) -> Score:
    """Score an HMMT answer with math-verify alone."""
    from math_verify import parse, verify  # noqa: PLC0415 - optional, slow to import

    truth = parse(f"\\boxed{{{item.reference}}}")
    parsed = parse(answer)
    is_correct = bool(parsed) and verify(truth, parsed)
    return Score(
        value=float(is_correct),
        extracted=str(parsed[-1]) if parsed else None,
        details={"no_answer": float(not parsed)},
    )


def hmmt_requests(item: Item, answer: str) -> Sequence[ChatRequest]:
    """Build the verifier request, unless math-verify accepts a boxed answer.

    Without a box, the last number might be an intermediate result.
    """
    is_correct = "\\boxed" in answer and by_mathematics(item, answer).value
    return [] if is_correct else VERIFIER.requests(item, answer)


def hmmt_shortened_requests(item: Item, answer: str, share: float) -> Sequence[ChatRequest]:
    """Ask the verifier directly: math-verify has already seen the full answer."""
    return VERIFIER.requests(item, shorten(answer, share))


def hmmt_score_replies(item: Item, answer: str, replies: Sequence[str]) -> Score:
    """Score with the verifier's reply if it was asked, and otherwise with math-verify."""
    return score_replies(item, answer, replies) if replies else by_mathematics(item, answer)


def gpqa_item(row: Fields) -> Item:
    """Convert a row of the official CSV, shuffling the options with the row's ID as the seed."""
    question = row["Question"].strip()
    correct = row["Correct Answer"].strip()
    options = [correct, *(row[f"Incorrect Answer {number}"].strip() for number in (1, 2, 3))]
    order = list(range(4))
    name = str(row.get("Record ID") or row["row"])
    random.Random(f"gpqa/{name}").shuffle(order)
    choices = {letter: options[index] for letter, index in zip("ABCD", order, strict=True)}
    item = medical.choice_item(name, question, choices, "ABCD"[order.index(0)])
    return replace(item, text="\n".join([question, *options]))


def hmmt_item(row: Fields) -> Item:
    """Convert a row in MathArena's format, with `problem` and `answer`."""
    name = str(row.get("problem_idx", row["row"]))
    messages = user(f"{row['problem']}\n\n{BOXED}")
    return Item(id=name, messages=messages, text=row["problem"], reference=str(row["answer"]))


GPQA_DIAMOND = Benchmark(
    title="GPQA-Diamond",
    sampling=SamplingParams(
        samples=4, temperature=0.7, top_p=0.95, top_k=20, repetition_penalty=1.05, max_tokens=32768
    ),
    rows=gpqa_item,
    ignore=("*",),  # The file also has the records of its validation.
    score=medical.score,
    judged=VERIFIER,
    published=(
        PublishedFile(
            "Idavidrein/gpqa@633f5ee89ab8ad4522a9f850766b73f62147ffdd", "gpqa_diamond.csv"
        ),
    ),
    hint=(
        "Idavidrein/gpqa is gated. After you accept its terms on the Hugging Face Hub and run "
        "`hf auth login`, `path: hub` downloads gpqa_diamond.csv"
    ),
    size=198,
)
HMMT25 = Benchmark(
    title="HMMT25",
    sampling=SamplingParams(
        samples=16, temperature=0.6, top_p=0.95, top_k=20, repetition_penalty=1.05, max_tokens=32768
    ),
    rows=hmmt_item,
    score=by_mathematics,
    judged=replace(
        VERIFIER,
        requests=hmmt_requests,
        score_replies=hmmt_score_replies,
        shortened_requests=hmmt_shortened_requests,
    ),
    published=(
        PublishedFile(
            "MathArena/hmmt_feb_2025@6fdc4277120810ff75aa22d2d5489b91f7a262a1",
            "data/train-00000-of-00001.parquet",
        ),
    ),
    hint="`path: hub` downloads it from MathArena/hmmt_feb_2025",
    size=30,
)
