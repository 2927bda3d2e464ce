"""Reads replies that consist of messages with headers, as those of gpt-oss and Muse Glimmer do.

The generation prompt ends with `<|start|>assistant`. The model completes that header, which says
whether the message is a thought, an answer or a tool call, and may then start further messages.
"""

import re
from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Channels:
    """The markers that a family writes after `<|start|>assistant`."""

    family: str
    thought: str
    """The rest of a thought's header."""
    thought_end: str
    answer: str
    """The rest of an answer's header."""

    @property
    def empty_thought(self) -> str:
        """A thought without text, and the start of the next message."""
        return f"{self.thought}{self.thought_end}<|start|>assistant"

    def begun(self, text: str) -> str:
        """Write the start of a response, which may have `<think>` tags, with these markers."""
        if not text.lstrip().startswith("<think>"):
            return self.answer + text
        thought, closing, answer = text.lstrip().removeprefix("<think>").partition("</think>")
        if not closing:
            return self.thought + thought.lstrip()
        ending = f"{self.thought_end}<|start|>assistant{self.answer}"
        return self.thought + thought.strip() + ending + answer.lstrip()


HARMONY = Channels(
    family="gpt-oss",
    thought="<|channel|>analysis<|message|>",
    thought_end="<|end|>",
    answer="<|channel|>final<|message|>",
)
ATEM = Channels(
    family="Muse Glimmer",
    thought=" to=self<|message|>",
    thought_end="<|eom|>",
    answer=" to=user<|message|>",
)
RECIPIENT = r"[^\s<]{1,256}+"
"""The name after `to=`. Without a bound, a reply that repeats `to=` would take quadratic time."""
HEADER = re.compile(
    rf"(?:<\|(?:end|eom)\|>\s*)?(?:<\|start\|>assistant)?(?: ?to=({RECIPIENT}))?"
    r"(?:<\|channel\|>(\w*+)(?:<\|constrain\|>|[^<\n])*(?:<\|message\|>|\Z)|<\|message\|>)"
)
"""A header, with its recipient and its channel. It may be truncated if it has a channel."""
MESSAGE_END = re.compile(
    r"<\|(?:end|return|call|eom|eot)\|>(?:<\|start\|>\w*(?: t(?:o(?:=[^\s<]*)?)?)?)?\s*\Z"
)
"""The end of the last message, with the start of a header that is truncated before its channel."""


def channels_in(chat: str) -> Channels | None:
    """Return the markers of a rendered chat that has an answer, or None if it has no channels."""
    return next((one for one in (HARMONY, ATEM) if one.answer in chat), None)


def check_readable(student: Channels | None, teacher: Channels | None) -> None:
    """Raise `ValueError` if a teacher in its own template would not know the student's headers."""
    if student is not None and student != teacher:
        raise ValueError(
            f"the student writes {student.family}'s message headers, such as "
            f"{student.answer.strip()!r}, which this teacher's chat template lacks, so it would "
            f"teach the student to omit them. Use a {student.family} teacher, or train on this "
            "teacher's answers with SFT."
        )


def channels_as_tags(text: str) -> str:
    """Convert messages to a `<think>` block with the thoughts, followed by the other messages."""
    continued, *parts = HEADER.split(MESSAGE_END.sub("", text))
    thoughts = [continued] if continued.strip() else []
    answers: list[str] = []
    for recipient, channel, content in zip(parts[::3], parts[1::3], parts[2::3], strict=True):
        is_answer = recipient != "self" if channel is None else channel in ("final", "commentary")
        (answers if is_answer else thoughts).append(content)
    thought = "<think>" + "\n\n".join(thoughts) if thoughts else ""
    return thought + ("</think>" if thoughts and answers else "") + "\n".join(answers)
