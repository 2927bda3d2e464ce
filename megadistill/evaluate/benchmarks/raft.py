"""RAFT's D-Acc and MS-Bench: judges vote on whether an answer is correct or acceptable.

The paper's test questions are not public, so D-Acc uses the user's own questions and answers.
"""

from megadistill.config.data import RowsSource
from megadistill.config.rows import RowConfig
from megadistill.data.readers.files import BadRowError
from megadistill.data.readers.literals import parsed
from megadistill.data.readers.raw_rows import match_fields
from megadistill.data.rows.cells import is_blank
from megadistill.data.rows.conversion import read_chat
from megadistill.data.rows.layouts import SHAREGPT
from megadistill.evaluate.benchmarks.verified import judged_by
from megadistill.evaluate.protocol import Benchmark, Fields, Item, user
from megadistill.evaluate.rows import read_record
from megadistill.inference.requests import SamplingParams
from megadistill.inference.transcript import turn_text

SYSTEM = "You are a helpful assistant."
"""A boilerplate system prompt that is removed from MS-Bench's rows."""
FOREIGN = ("moss", "human:", "user:", "assistant:")
"""Substrings that identify rows about another model, or with several turns in one message."""


def d_acc_item(row: Fields, *, all_references: bool = False) -> Item | None:
    """Convert a row in any format. Return None if its answer is masked or labeled as bad.

    An `answer` field takes precedence over the last turn of `messages`. With `all_references`, the
    item's reference is a list if the row has several.
    """
    values = match_fields(dict(row), ("answer", "messages", "question"))
    present = {name for name, value in values.items() if not is_blank(value)}
    if {"messages", "answer"} <= present:
        record = read_record(row, RowsSource(prompt="messages", answer="answer"))
    elif {"question", "answer"} <= present:
        record = read_record(row, RowConfig(format="pairs"))
    else:
        record = read_record(row)
    if record.masked:
        return None
    reference = turn_text(record.answer_turn or {})
    if is_blank(reference):
        raise BadRowError("no_answer", "has no answer, in its chat or in a field such as 'answer'")
    return Item.of(record, reference=(all_references and record.accepted_answers) or reference)


def ms_bench_item(row: Fields) -> Item | None:
    """Convert a dialogue's first question and answer. Return None for an unusable dialogue."""
    dialogue = parsed(row[SHAREGPT])
    if not isinstance(dialogue, list):
        raise ValueError(f"{SHAREGPT}: neither JSON nor a Python list")
    try:
        turns, _ = read_chat(dialogue, SHAREGPT)
    except BadRowError:
        return None
    if turns[:1] == [{"role": "system", "content": SYSTEM}]:
        del turns[0]
    texts = [turn["content"] for turn in turns]
    if any(marker in text.lower() for text in texts for marker in FOREIGN):
        return None
    if [turn["role"] for turn in turns[:2]] != ["user", "assistant"]:
        return None
    question, answer = texts[:2]
    if not question.strip() or not answer.strip():
        return None
    return Item(
        id=str(row.get("id", row["row"])), messages=user(question), text=question, reference=answer
    )


JUDGING = SamplingParams(max_tokens=1024)
D_ACC = Benchmark(
    title="D-Acc",
    block="domain",
    sampling=SamplingParams(max_tokens=1024),
    rows=d_acc_item,
    judged=judged_by("packaged:correct-v1", JUDGING),
    hint="provide your test questions with their answers, in any format that training reads",
)
MS_BENCH = Benchmark(
    title="MS-Bench",
    sampling=SamplingParams(max_tokens=1024),
    rows=ms_bench_item,
    judged=judged_by("packaged:acceptable-v1", JUDGING),
    draws=200,
    hint=(
        "run `modelscope download --dataset iic/ms_bench --local_dir data/eval/ms_bench` and set "
        "`path` to one of its .jsonl files, such as ms_agent_bench_v1_sft_sample.jsonl"
    ),
    size=200,
)
