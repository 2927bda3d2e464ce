"""A branch's `teacher_context`: the prompt that its teacher sees in place of the student's."""

from collections.abc import Iterator, Mapping
from string import Formatter
from typing import Annotated, Literal

from pydantic import Field

from megadistill.config.fields import Config

AnswerStyle = Literal["unframed", "chat", "raw"]


class BaseContext(Config):
    """What a context needs from a row besides the student's prompt."""

    @property
    def shows_answer(self) -> bool:
        """Whether the teacher sees the row's reference answer."""
        return False

    @property
    def columns(self) -> list[str]:
        """The keys in a row's `teacher_prompts`: `name` for a prompt, and `{name}` for a text."""
        return []


class LastTurnContext(BaseContext):
    """The teacher sees only the last user turn, and any tool calls and results that follow it."""

    kind: Literal["last_turn"] = "last_turn"
    system: bool = False
    """Whether the teacher also sees the conversation's system prompt."""
    tools: bool = False
    """Whether the teacher also sees the tool definitions."""


class AnswerContext(BaseContext):
    """The teacher sees the reference answer in the last user turn, as in RAFT (Appendix H)."""

    kind: Literal["answer"] = "answer"
    style: AnswerStyle = "chat"
    """`chat` and `raw` use the paper's wording, with and without the chat template. `unframed` puts
    the answer before the question with no other words, so that there is no phrase to copy.
    """

    @property
    def shows_answer(self) -> bool:
        return True


class ColumnContext(BaseContext):
    """A column of each row holds the prompt that the teacher sees before the row's final answer."""

    kind: Literal["column"] = "column"
    name: str = Field(min_length=1)
    """Name of the column. It holds an object with `messages` and optionally `tools`, a list of
    messages, or a string that replaces the last user turn, as ms-swift's `teacher_prompt` does. In
    a row without a value, the teacher sees the student's prompt.
    """

    @property
    def columns(self) -> list[str]:
        return [self.name]


class TemplateContext(BaseContext):
    """The teacher's last user turn also has private text, such as a document or the answer."""

    kind: Literal["template"] = "template"
    text: str = "{prompt}\n\n{privileged_context}"
    """The teacher's last user turn. `{prompt}` stands for the student's, `{answer}` for the
    reference answer, and any other name for that column of the row. Double a brace to write it
    literally. The default is TRL's `teacher_prompt_template`.
    """

    @property
    def names(self) -> list[str]:
        """The distinct names of the placeholders, in order."""
        return list(dict.fromkeys(name for _, name, _, _ in Formatter().parse(self.text) if name))

    @property
    def shows_answer(self) -> bool:
        return "answer" in self.names

    @property
    def columns(self) -> list[str]:
        return [f"{{{name}}}" for name in self.names if name not in ("prompt", "answer")]

    def fill(self, values: Mapping[str, str]) -> str:
        """Replace the placeholders. Unlike in `str.format`, a dot is part of a name."""
        parts = Formatter().parse(self.text)
        return "".join(text + (values[name] if name else "") for text, name, _, _ in parts)

    def contradictions(self) -> Iterator[str]:
        try:
            parts = Formatter().parse(self.text)
            is_valid = not any(name == "" or spec or flag for _, name, spec, flag in parts)
        except ValueError:
            is_valid = False
        if not is_valid:
            yield (
                f"text: found {self.text!r}, expected only names in braces. Write {{{{ and }}}} "
                "for literal braces."
            )
        elif "prompt" not in self.names:
            yield (
                f"text: found {self.text!r} without {{prompt}}. Use that for the student's last "
                "user turn, whatever its column is called."
            )


def column_name(key: str) -> str:
    """Return the name of the column behind one of a context's `columns`."""
    return key.removeprefix("{").removesuffix("}")


TeacherContext = Annotated[
    LastTurnContext | AnswerContext | ColumnContext | TemplateContext, Field(discriminator="kind")
]
