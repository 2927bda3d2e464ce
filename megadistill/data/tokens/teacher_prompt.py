"""The conversation that a teacher sees under each kind of `teacher_context`, before tokenizing."""

import json
from collections.abc import Iterator, Sequence
from dataclasses import replace

from megadistill.config.rows import Message, Tool
from megadistill.config.teacher_context import (
    AnswerContext,
    ColumnContext,
    LastTurnContext,
    TeacherContext,
    TemplateContext,
    column_name,
)
from megadistill.data.images.store import PLACEHOLDER, images_in
from megadistill.data.tokens.targets import missing_answer
from megadistill.types import Prompt

RAFT_PROMPT = (
    "Background reference knowledge: {answer}\n"
    "Answer the question based on the reference knowledge: {prompt}"
)
"""The wording of arXiv:2606.00147, Appendix H."""
UNFRAMED_PROMPT = "{answer}\n\n{prompt}"
"""Any word that introduces the answer turns up in the student's responses."""


def in_context(prompt: Prompt, context: TeacherContext | None) -> Prompt:
    """Return the teacher's untokenized prompt, or `prompt` itself if the context changes nothing.

    Raises `ValueError` if the context shows the answer, and there is none.
    """
    match context:
        case None:
            return prompt
        case AnswerContext():
            return conditioned(prompt, prompt, context)
        case LastTurnContext():
            index = _question_index(prompt)
            system = [turn for turn in prompt.messages[:index] if turn["role"] == "system"]
            messages = [*(system if context.system else ()), *prompt.messages[index:]]
            return _with_chat(prompt, messages, prompt.chat.tools if context.tools else ())
        case ColumnContext():
            return _from_column(prompt, context)
        case TemplateContext():
            return _from_template(prompt, context)


def is_raw(context: TeacherContext | None) -> bool:
    """Return whether the teacher reads the `raw_text` of its prompt."""
    return isinstance(context, AnswerContext) and context.style == "raw"


def conditioned(prompt: Prompt, answer_source: Prompt, context: AnswerContext) -> Prompt:
    """Return the untokenized prompt with the answer of `answer_source` in its last user turn."""
    question = prompt.messages[_question_index(prompt)]["content"]
    wording = UNFRAMED_PROMPT if context.style == "unframed" else RAFT_PROMPT
    text = wording.format(answer=reference_text(answer_source), prompt=question)
    return _with_question(prompt, text)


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


def _from_column(prompt: Prompt, context: ColumnContext) -> Prompt:
    given = prompt.teacher_prompts.get(context.name)
    if given is None:
        return prompt
    if isinstance(given, str):
        return _with_question(prompt, given)
    return _with_chat(prompt, given["messages"], given["tools"])


def _from_template(prompt: Prompt, context: TemplateContext) -> Prompt:
    values = {column_name(key): str(prompt.teacher_prompts.get(key, "")) for key in context.columns}
    if context.shows_answer:
        values["answer"] = reference_text(prompt)
    if values and not any(values.values()):
        return prompt
    values["prompt"] = prompt.messages[_question_index(prompt)]["content"]
    return _with_question(prompt, context.fill(values))


def _with_question(prompt: Prompt, text: str) -> Prompt:
    """Replace the last user turn. Tool calls and results that follow it stay in place."""
    messages = list(prompt.messages)
    index = _question_index(prompt)
    messages[index] = {**messages[index], "role": "user", "content": text}
    return _with_chat(prompt, messages, prompt.chat.tools)


def _with_chat(prompt: Prompt, messages: Sequence[Message], tools: Sequence[Tool]) -> Prompt:
    chat = replace(prompt.chat, tools=tuple(tools))
    messages = _with_images(messages, prompt)
    if tuple(messages) == prompt.messages and chat == prompt.chat:
        return prompt
    return replace(prompt, messages=tuple(messages), chat=chat, token_ids=(), target=None)


def _with_images(messages: Sequence[Message], prompt: Prompt) -> Sequence[Message]:
    """Put the student's images that a teacher's chat lacks at its placeholders, or else first."""
    shown = {marker[0] for marker in images_in(messages)}
    missing = [marker[0] for marker in images_in(prompt.messages) if marker[0] not in shown]
    if not missing:
        return messages
    turns = [dict(turn) for turn in messages]
    questions = [turn for turn in turns if turn["role"] == "user"]
    for turn in questions:
        while missing and PLACEHOLDER in turn["content"]:
            turn["content"] = turn["content"].replace(PLACEHOLDER, missing.pop(0), 1)
    questions[0]["content"] = "".join(missing) + questions[0]["content"]
    return turns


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
