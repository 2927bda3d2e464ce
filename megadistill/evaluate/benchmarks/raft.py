"""RAFT's D-Acc and MS-Bench: judges vote on whether an answer is correct or acceptable.

The paper's test questions are not public, so D-Acc uses the user's own questions and answers.
"""

from megadistill.data.files import BadRowError
from megadistill.data.formats import SHAREGPT, parsed, read_chat, split_chat, text_of
from megadistill.evaluate.benchmarks.verified import judged_by
from megadistill.evaluate.protocol import Benchmark, Fields, Item, user
from megadistill.inference.requests import SamplingParams

SYSTEM = "You are a helpful assistant."
"""A boilerplate system prompt that is removed from MS-Bench's rows."""
FOREIGN = ("moss", "human:", "user:", "assistant:")
"""Substrings that identify rows about another model, or with several turns in one message."""


def d_acc_item(row: Fields) -> Item:
    """Convert a row with `answer` and either `question` or `messages` (as `prepare` writes)."""
    if row.get("messages") is None:
        messages = user(text_of(row, "question", "empty_question"))
    else:
        messages, _ = split_chat(row["messages"], "messages", is_open=True)
    return Item(
        id=str(row.get("id", row["row"])),
        messages=messages,
        text=messages[-1]["content"],
        reference=text_of(row, "answer", "empty_answer"),
    )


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
    hint="provide your test questions as JSONL with question and answer, or messages and answer",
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
