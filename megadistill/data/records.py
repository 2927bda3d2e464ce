"""The `Record` type, an untokenized prompt with its answer, and its conversion to chat messages."""

from collections.abc import Mapping
from dataclasses import dataclass

from megadistill.config.rows import Message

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
    """An untokenized prompt and its optional answer."""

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
            return turns[0]["content"]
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
