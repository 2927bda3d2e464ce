"""The prompt of RAFT's teacher, which shows a reference answer (arXiv:2606.00147, Appendix H)."""

import json
from collections.abc import Iterator
from dataclasses import replace

from megadistill.config.rows import Message
from megadistill.data.tokens.targets import missing_answer
from megadistill.types import Prompt


def conditioned(prompt: Prompt, answer_source: Prompt) -> Prompt:
    """Return the untokenized prompt with the answer of `answer_source` in its last user turn.

    Tool calls and results that follow that turn stay in place.
    """
    messages = list(prompt.messages)
    index = _question_index(prompt)
    text = (
        f"Background reference knowledge: {reference_text(answer_source)}\n"
        f"Answer the question based on the reference knowledge: {messages[index]['content']}"
    )
    messages[index] = {**messages[index], "role": "user", "content": text}
    return replace(prompt, messages=tuple(messages), token_ids=(), target=None)


def raw_text(prompt: Prompt) -> str:
    """Write a `conditioned` prompt without a chat template, starting at its last user turn."""
    question, *later = prompt.messages[_question_index(prompt) :]
    tools = [f"Tool: {json.dumps(tool, ensure_ascii=False)}" for tool in prompt.chat.tools]
    history = [part for turn in later for part in _parts(turn)]
    return "\n".join([*tools, question["content"], *history, "Answer: "])


def reference_text(prompt: Prompt) -> str:
    """Write a prompt's answer as text, with its reasoning and tool calls. Raises `ValueError`."""
    if prompt.answer is None:
        raise missing_answer(prompt.pool, prompt.id)
    answer = {"role": "assistant", "content": prompt.answer, **prompt.answer_fields}
    return "\n".join(_parts(answer))


def _parts(turn: Message) -> Iterator[str]:
    if reasoning := turn.get("reasoning_content"):
        yield f"Reasoning: {reasoning}"
    if turn["role"] == "tool":
        yield f"Tool result: {turn['content']}"
    elif turn["content"]:
        yield f"Answer: {turn['content']}" if reasoning else turn["content"]
    for call in turn.get("tool_calls", ()):
        yield f"Tool call: {json.dumps(call['function'], ensure_ascii=False)}"


def _question_index(prompt: Prompt) -> int:
    users = [index for index, turn in enumerate(prompt.messages) if turn["role"] == "user"]
    return users[-1] if users else len(prompt.messages) - 1
