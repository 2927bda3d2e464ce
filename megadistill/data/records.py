"""The `Record` type, the untokenized conversation that training, prepare, refine and eval read."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from megadistill.config.data import TurnChoice
from megadistill.config.rows import Message, TeacherPrompt, Tool

TURN = "::turn-"
"""Separator in a record ID between the conversation's ID and the answer's turn number."""

ACCEPTED = "accepted_answers"
"""The key of an assistant turn that lists all correct answers, if there are several."""

MEDICAL_SYSTEM = (
    "You are a careful medical reasoning assistant. You give educational information, say what is "
    "uncertain, and recommend professional care when it is needed."
)
"""System message of CaMOPD's medical prompt (Fig. 7), paraphrased."""

MEDICAL_CHOICE = "Please reason step by step and give the final answer choice at the end."
MEDICAL_OPEN = (
    "Please reason step by step and answer clearly. Do not present the answer as a substitute for "
    "professional medical advice."
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Record:
    """A conversation: a prompt, and an optional answer, which is never a masked turn."""

    id: str
    prompt: str | tuple[Message, ...]
    """A question, or the chat messages that precede the answer."""
    options: Mapping[str, str] | None = None
    """Multiple-choice options, by letter."""
    answer: str | None = None
    part: str = ""
    """Name of the data mixture's part that the record belongs to."""
    index: int = 0
    """Position in the input of a refinement."""
    problem: str | None = None
    """The reason the record is not refined, if any."""
    tools: tuple[Tool, ...] = ()
    """Definitions of the tools that the assistant may call."""
    answer_fields: Mapping[str, Any] = field(default_factory=dict)
    """The answer turn's keys other than `role` and `content`, such as its `reasoning_content`,
    `tool_calls`, `accepted_answers` and a positive `weight`. An answer that only calls tools is the
    empty string.
    """
    is_structured: bool = field(default=False, compare=False)
    """Whether the answer came from a list or an object (see `hashed_answer`)."""
    call_text: str | None = field(default=None, compare=False)
    """The answer's field as text, if it was read as tool calls."""
    template_kwargs: Mapping[str, Any] = field(default_factory=dict)
    """The row's own variables for the chat template, such as `enable_thinking`."""
    prefill: str = ""
    """The start of a response, which the answer and a run's rollouts continue. It has no loss."""
    masked: bool = False
    """Whether `answer` is None because all of the row's answers are masked or marked as bad."""
    split_key: str | None = None
    """The text whose hash decides whether the record is held out, if that is not the record's own
    (see `data.split`). Records that are derived from this one inherit it.
    """
    columns: Mapping[str, Any] = field(default_factory=dict)
    """The row's fields other than its prompt, as JSON values, for rewards and environments."""
    teacher_prompts: Mapping[str, TeacherPrompt] = field(default_factory=dict)
    """The prompts that the row gives its teachers for this answer, by the name of their column."""

    @property
    def answer_turn(self) -> Message | None:
        """The answer as an assistant turn, or None if there is no answer."""
        if self.answer is None:
            return None
        return {"role": "assistant", "content": self.answer, **self.answer_fields}

    @property
    def accepted_answers(self) -> list[str]:
        """All correct answers if there are several, starting with `answer`, and otherwise none."""
        return accepted_answers(self.answer, self.answer_fields)

    @property
    def conversation(self) -> tuple[Message, ...]:
        """The chat messages, followed by the answer if there is one."""
        answer = self.answer_turn
        return self.messages if answer is None else (*self.messages, answer)

    def with_call_text(self) -> Record:
        """Return the record with its `call_text`, if it has one, in place of its answer's calls."""
        if self.call_text is None or "tool_calls" not in self.answer_fields:
            return self
        others = {key: value for key, value in self.answer_fields.items() if key != "tool_calls"}
        return replace(self, answer=self.call_text, answer_fields=others, call_text=None)

    def at_turn(self, index: int) -> Record:
        """Return the record whose answer is the assistant turn at `index` of the conversation."""
        turns = self.conversation
        others = {key: v for key, v in turns[index].items() if key not in ("role", "content")}
        return replace(
            self,
            id=f"{self.id}{TURN}{index}",
            prompt=turns[:index],
            options=None,
            answer=turns[index]["content"],
            answer_fields=others,
            prefill=self.prefill if index == len(self.messages) else "",
            call_text=self.call_text if index == len(self.messages) else None,
            teacher_prompts=self.teacher_prompts if index == len(self.messages) else {},
        )

    @property
    def messages(self) -> tuple[Message, ...]:
        """The chat messages. A question becomes one user message, followed by its options."""
        if not isinstance(self.prompt, str):
            return self.prompt
        return ({"role": "user", "content": "\n".join(self._lines())},)

    @property
    def medical_messages(self) -> tuple[Message, ...]:
        """The messages in CaMOPD's medical format: multiple-choice or open-ended."""
        if not isinstance(self.prompt, str):
            return self.prompt
        lines = [*self._lines(), MEDICAL_CHOICE if self.options else MEDICAL_OPEN]
        return (
            {"role": "system", "content": MEDICAL_SYSTEM},
            {"role": "user", "content": "\n".join(lines)},
        )

    @property
    def raw_answer(self) -> str:
        """The answer of a record that is known to have one."""
        assert self.answer is not None, f"record {self.id!r} has no answer"
        return self.answer

    @property
    def question(self) -> str:
        """The prompt as one string: its only message, or a transcript if there are several."""
        turns = self.messages
        if len(turns) == 1:
            return str(turns[0]["content"])
        return "\n\n".join(f"{turn['role']}: {turn['content']}" for turn in turns)

    @property
    def bare_text(self) -> str:
        """The text used to compare prompts, without the system message, roles or option letters."""
        if isinstance(self.prompt, str):
            return "\n".join([self.prompt, *(self.options or {}).values()])
        return "\n".join(turn["content"] for turn in self.prompt if turn["role"] != "system")

    def _lines(self) -> list[str]:
        assert isinstance(self.prompt, str)
        return [self.prompt, *(f"{key}. {text}" for key, text in (self.options or {}).items())]


def accepted_answers(answer: str | None, fields: Mapping[str, Any]) -> list[str]:
    """List an answer and the other correct ones in its turn's `fields`, if there are others."""
    texts = list(dict.fromkeys([answer, *fields.get(ACCEPTED, ())])) if answer else []
    return texts if len(texts) > 1 else []


def hashed_answer(
    answer: str | None, fields: Mapping[str, Any], *, is_omitted: bool
) -> tuple[str | None, dict[str, Any]]:
    """Return the parts of an answer that enter a fingerprint.

    `is_omitted` leaves out the whole answer, for a structured one that the run does not need.
    Further references never count.
    """
    if is_omitted:
        return None, {}
    return answer, {key: value for key, value in fields.items() if key != ACCEPTED}


def last_question(messages: Sequence[Message]) -> str:
    """Return the text of the last user turn, or an empty string if there is none."""
    return next((str(turn["content"]) for turn in reversed(messages) if turn["role"] == "user"), "")


def uses_all_turns(record: Record, turns: TurnChoice | None, *, needs_answers: bool) -> bool:
    """Return whether a pool with the setting `turns` also uses a record's earlier answers."""
    # The fields that rewards and environments read belong to the last turn.
    if turns == "all" or (turns is None and needs_answers and not record.columns):
        return True
    return turns != "last" and any("weight" in turn for turn in record.conversation)


def trainable_turns(conversation: Sequence[Message]) -> list[int]:
    """List the indices of the assistant turns that are neither masked nor empty.

    A greeting that precedes the first user turn has no prompt, so it is only context.
    """
    roles = [turn["role"] for turn in conversation]
    first = roles.index("user") if "user" in roles else len(roles)
    return [
        index
        for index, turn in enumerate(conversation)
        if index > first
        and turn["role"] == "assistant"
        and turn.get("weight", 1) > 0
        and (turn["content"].strip() or turn.get("tool_calls"))
    ]
