"""The settings for reading a row of a user's data, shared by runs, `prepare` and `refine`."""

from collections.abc import Mapping
from typing import Any, Literal, NamedTuple, Self

from pydantic import field_validator

from megadistill.config.fields import Config, Folder, added_setting

Message = Mapping[str, Any]
"""One chat turn, in the form that chat templates expect. All values are JSON values.

`role` is system, user, assistant or tool, and `content` is a string, which may be empty. The other
keys are present only if the data has them:

- `name`: the speaker, or the function that a tool result came from.
- `reasoning_content`: an assistant turn's reasoning.
- `tool_calls`: an assistant turn's calls, a list of `{"type": "function", "function": {"name":
  ..., "arguments": {...}}}` with an optional `id`.
- `tool_call_id`: the call that a tool result belongs to.
- `weight`: an assistant turn's loss weight. A turn of weight 0 is masked and never trained on.
- `accepted_answers`: the texts that count as correct for an assistant turn, if there are several.
"""
Tool = Mapping[str, Any]
"""A tool definition: `{"type": "function", "function": {"name": ..., "parameters": {...}}}`."""
TeacherPrompt = str | Mapping[str, Any]
"""A row's prompt for a teacher: its last user turn, or `{"messages": [...], "tools": [...]}`."""
RowFormat = Literal["auto", "messages", "pairs", "instruction", "choices", "medmcqa"]
AnswerForm = Literal["json", "references", "calls"]
Split = Literal["train", "validation", "test"]
FieldNames = str | tuple[str, ...]
"""The name of one field, or of several."""
IMAGE_FIELDS = ("images", "image")


def define_tool(name: str, description: str, properties: Mapping[str, Any]) -> dict[str, Any]:
    """Build the definition of a tool whose parameters, given as JSON schemas, are all required."""
    schema = {"type": "object", "properties": properties, "required": list(properties)}
    function = {"name": name, "description": description, "parameters": schema}
    return {"type": "function", "function": function}


def field_names(*settings: FieldNames | None) -> tuple[str, ...]:
    """List the fields that some settings name."""
    groups = ((one,) if isinstance(one, str) else one or () for one in settings)
    return tuple(name for group in groups for name in group)


class Location(NamedTuple):
    """The location of a set of rows: local files, or a dataset on the Hub."""

    kind: Literal["data", "dataset"]
    name: str
    revision: str | None = None


class RowRules(Config):
    """Base class of the sections that decide how rows are read and checked."""

    _is_lenient: bool = False

    @property
    def is_lenient(self) -> bool:
        """Whether the work began without today's checks, and must go on with the same rows."""
        return self._is_lenient

    def as_lenient(self) -> Self:
        """Return the section as such work reads it. This changes no stored config and no hash."""
        section = self.model_copy()
        section._is_lenient = True
        return section


class SidecarConfig(RowRules):
    """The settings for the fields that accompany a row's prompt and answer."""

    context: FieldNames | None = added_setting(None)
    """Field with a passage, or a list of passages, to put before the question. Several fields,
    such as `[title, passage]`, are put there in that order.
    """
    tools: str = added_setting("tools")
    """Field with the tool definitions. Like any field, it may be nested: `metadata.tools`."""
    images: FieldNames = added_setting(IMAGE_FIELDS)
    """Field with the row's image, or a list of them, as paths or bytes. The images of several
    fields are shown in that order. `[]` reads none. The default also finds other fields that have
    images.
    """
    image_root: Folder | tuple[Folder, ...] | None = added_setting(None)
    """Folder, or folders, in which the paths of images start. A row can read only the images below
    these and below its data's own folder.
    """
    ignore: tuple[str, ...] = added_setting(())
    """Fields that are neither read nor reported as unused, even if they have images."""
    answer_form: AnswerForm | None = added_setting(None)
    """How a list or an object in the answer's field is read. With `json`, it is one answer, such as
    a set of labels. With `references`, any of its members is correct, and the first is trained on.
    With `calls`, names and arguments are tool calls. By default, the field's name and layout decide
    between the first two.
    """
    unlabeled: tuple[str | int, ...] | None = added_setting(None)
    """Values of the answer's field that mean that a row has no answer, such as `[-1, N/A]`. If it
    is set, even to `[]`, the pipelines accept all other values as labels.
    """
    system_prompt: str | None = added_setting(None)
    """The text of a system prompt for the rows that have none."""
    placeholders: dict[str, str | tuple[str, str]] = added_setting({})
    """Texts to replace in every turn, as in `{"{{NAME}}": Ada}`. Of two values, as ms-swift takes
    them, the first is for Chinese turns. Markup that is mapped to itself, as in
    `{"<video>": "<video>"}`, is accepted as text.
    """
    input_separator: str = added_setting("\n\n")
    """The text between an instruction and its input, which are joined into one user turn."""
    text_format: str = added_setting("auto")
    """How a text that is already in a prompt format is split into turns. `auto` recognizes Alpaca,
    ChatML and other common formats, and `plain` never splits. A pattern such as
    `Review: {prompt} Stars: {answer}` describes your own format.
    """
    all_splits: bool = added_setting(False)
    """Also read the files and rows whose name or `split` column marks them as another split, such
    as a folder's `test.jsonl`.
    """

    @property
    def text_pattern(self) -> str | None:
        return None if self.text_format in ("auto", "plain") else self.text_format

    @field_validator("text_format")
    @classmethod
    def _check_text_format(cls, value: str) -> str:
        if value not in ("auto", "plain") and "{" not in value:
            raise ValueError(f"found {value!r}, expected auto, plain or a text with {{prompt}}")
        return value


class RowConfig(SidecarConfig):
    """The format of a row and the names of its fields."""

    format: RowFormat = "messages"
    """Format of the rows.

    `messages` is a list of chat turns (`role` and `content`, or `from` and `value`) whose last
    assistant turn is the answer. `pairs` has a question and an answer. `instruction` has an
    instruction, an input and an output. `choices` has a question, lettered options (a mapping, a
    list, or lines such as `A. ...`) and the correct letter or text. `medmcqa` has the fields `opa`
    to `opd` and `cop`. `auto` detects the layout of each row, as does `messages` for a row that
    has no such field.
    """
    id: str | None = None
    """Field that identifies a row. Without one, the ID is the file name and row number."""
    question: str = "question"
    """Field with the question."""
    answer: str = "answer"
    """Field with the answer."""
    options: FieldNames = "options"
    """Field with the options, or a list of fields with one option each. It may be the question's
    field if the options are its last lines.
    """
    messages: str = "messages"
    """Field with the chat turns."""
    instruction: str = "instruction"
    """Field with the instruction."""
    instruction_input: str = "input"
    """Field with the instruction's input."""
    output: str = "output"
    """Field with the instruction's output."""
    letters_from: Literal[0, 1] = 0
    """The number that means option A. For `cop`, it is 0 in the Hub's files and 1 in MIRAGE's."""
    numbered: bool = added_setting(False)
    """The answer is the correct option's position, counted from `letters_from` (`choices` only)."""
    open_ended: bool = False
    """Omit the options from the prompt (`choices` and `medmcqa` only)."""
