"""Tells the user what their rows have that is not used, and stops if the text depends on it."""

import logging
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from typing import Any

from megadistill.config.rows import Message
from megadistill.data.images.folders import ImageFolders
from megadistill.data.readers.literals import parsed
from megadistill.data.rows.cells import Cells, as_scalar, is_blank
from megadistill.data.rows.markup import reject_unfilled_markup
from megadistill.data.rows.media import reject_unread_media, unread_values

log = logging.getLogger(__name__)

ADVICE = (
    "Name a field in a setting such as `answer`, `context` or `options` to use it, or list it in "
    "`ignore`."
)
PASSED_ON = (
    "These fields are in neither the prompt nor the reference answer: {}. Only custom reward "
    "functions and environments can read them. If they should be there, name them in a setting "
    "such as `answer`, `context` or `options`."
)
VERL_AGENTS = ("extra_info.tools_kwargs", "extra_info.interaction_kwargs")
"""The fields for tools and simulated users, which verl defines in its config."""
TEACHER_CONTEXTS = {
    "privileged_context": "{kind: template}",
    "teacher_prompt": "{kind: column, name: teacher_prompt}",
}
"""The settings that read TRL's and ms-swift's columns for teachers."""
MAX_NAMED = 20
"""The most fields, and the most other remarks, in one warning."""
MIN_PROSE = 30
"""Length in characters from which a text with spaces, under an unknown name, counts as content."""
_CONTENT = re.compile(
    r"(.*_)?(system|prompt|instruction|question|query|problem|input|context|passage|paragraph"
    r"|article|document|evidence|hint|history|message|conversation|dialogue|choice|option|answer"
    r"|response|output|completion|solution|target|truth|reference|text|content|explanation"
    r"|rationale|reasoning|thinking|thought|cot|chosen|rejected|tool|function|call|weight|loss"
    r"|mask|scale|image|audio|video|table|figure)s?|labels?|kto_tag|(op|option|choice)_?[a-j0-9]"
)
_METADATA = re.compile(
    r"(.*_)?(u?u?id|idx|index|key|hash|source|dataset|license|licence|category|categories|topic"
    r"|subject|domain|task|type|tag|lang|language|split|part|subset|url|link|path|file|filename"
    r"|name|title|author|date|time|timestamp|at|version|model|generator|difficulty|level|ability"
    r"|style|count|length|token|score|rating|meta|metadata|info|annotation|header|moderation"
    r"|decision|original|rewrite|filtered)s?|(num|n|is|has)_.*|_.*|unnamed.*"
)
"""Names that describe a row. They include the columns that `prepare` and `refine` add."""
_VERDICT = re.compile(r"correct|verified|valid$|passed|success", re.IGNORECASE)
"""Names under which a false value says that the answer is wrong."""
_SWITCH_VALUES = ("on", "off", "low", "medium", "high", "true", "false")
_CONTAINERS = ("extra_info", "reward_model")
"""verl's fields that hold other fields."""


class UnusedFields:
    """Collects what the rows of one source lose in `to_record`, for a single warning.

    Pass it to `to_record` as `unused`, and call `warn` after the last row.
    """

    def __init__(
        self,
        source: str,
        known: Iterable[str] = (),
        *,
        advice: str = ADVICE,
        strict: bool = False,
        passed_on: bool = False,
    ) -> None:
        """`source` starts the warning. `known` names the fields that the caller uses itself.

        With `strict`, the warning names every unused field, since even an ID or a URL may matter.
        With `passed_on`, rewards or an environment get the fields. Only those that look like part
        of a prompt or an answer are then named.
        """
        self._source = source
        self._advice = advice
        self._passed_on = passed_on
        self._matters = (
            _has_value if strict else _looks_misplaced if passed_on else looks_meaningful
        )
        self._max_fields = None if strict else MAX_NAMED
        self.known = set(known)
        self._fields: dict[str, None] = {}
        self._notes: dict[str, None] = {}

    def check(self, cells: Cells, turns: Sequence[Message], folders: ImageFolders) -> None:
        """Raise `BadRowError` if a row that was read has lost images, or what its markup means."""
        if not cells.settings.is_lenient:
            unread = unread_values(cells, self.known)
            reject_unread_media(unread, turns, cells, folders)
            reject_unfilled_markup(unread, turns, cells, folders)

    def add(self, cells: Cells, texts: Iterable[Any] = ()) -> None:
        """Inspect a row that was read. A field that only repeats one of `texts` is not lost."""
        self._notes.update(dict.fromkeys(cells.notes))
        names = [str(name) for name in cells.values if name not in _CONTAINERS]
        for name in _CONTAINERS:
            if name not in cells.used and isinstance(held := parsed(cells.values.get(name)), dict):
                names += (f"{name}.{key}" for key in held)
        for name in names:
            if name in cells.used or name in self.known or name in self._fields:
                continue
            value = cells.peek(name)
            if self._matters(name.rpartition(".")[2], value) and value not in texts:
                self._fields[name] = None

    def warn(self, advice: str | None = None) -> None:
        """Log one warning, if anything was lost."""
        sentences = list(self._notes)[:MAX_NAMED]
        if fields := [name for name in self._fields if name not in self.known]:
            names = ", ".join(map(repr, fields[: self._max_fields]))
            lost = f"These fields are not used: {names}. {advice or self._advice}"
            sentences.insert(0, PASSED_ON.format(names) if self._passed_on else lost)
        if any(name in fields for name in VERL_AGENTS):
            sentences.append("verl's tools and interactions need an `environment` in the branch.")
        sentences += (
            f"In a run's config, `teacher_context: {setting}` shows {name} to a branch's teacher."
            for name, setting in TEACHER_CONTEXTS.items()
            if name in fields
        )
        if sentences:
            log.warning("%s: %s", self._source, " ".join(sentences))


@contextmanager
def silenced() -> Iterator[None]:
    """Suppress the warnings while sources that were already reported are read again."""
    was_disabled = log.disabled
    log.disabled = True
    try:
        yield
    finally:
        log.disabled = was_disabled


def looks_meaningful(name: str, value: Any) -> bool:
    """Return whether a field seems to hold part of the conversation, by its name or its value."""
    if _VERDICT.search(str(name)) and as_scalar(value) in (False, 0):
        return True
    is_content = _is_content(str(name))
    if is_content is False or is_blank(value) or is_switch(value):
        return False
    items = value.values() if isinstance(value, dict) else value if isinstance(value, list) else []
    if is_content:
        return not items or not all(map(is_blank, items))
    return any(isinstance(item, dict | list) or _is_prose(item) for item in items or [value])


def _looks_misplaced(name: str, value: Any) -> bool:
    """Return whether a field is more likely to belong in the conversation than to a reward."""
    is_conversation = _is_content(name) or _is_prose(value)
    return bool(is_conversation) and name != "instruction_id_list" and looks_meaningful(name, value)


def _has_value(name: str, value: Any) -> bool:
    return bool(name) and not is_blank(value)


def is_switch(value: Any) -> bool:
    """Return whether a value sets a mode, as Nemotron's `reasoning: on` does."""
    return isinstance(value, str) and len(value) < 7 and value.lower() in _SWITCH_VALUES


def _is_prose(value: Any) -> bool:
    if not isinstance(value, str):
        return False
    # Some scripts have no spaces, and need fewer characters.
    return len(value.encode(errors="replace")) >= MIN_PROSE and (
        " " in value or not value.isascii()
    )


@lru_cache(maxsize=1024)
def _spellings(name: str) -> tuple[str, ...]:
    # Both spellings are tried, because `answerKey` has two words and `Long_CoT` has not three.
    spellings = (name, re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name))
    return tuple(re.sub(r"[ .-]", "_", text).lower().rstrip("0123456789_") for text in spellings)


@lru_cache(maxsize=1024)
def _is_content(name: str) -> bool | None:
    """Classify a name as content or as metadata. Return None if it is neither."""
    names = _spellings(name)
    if "parallel_tool_calls" not in names and any(map(_CONTENT.fullmatch, [name.lower(), *names])):
        return True
    if any(map(_METADATA.fullmatch, names)):
        return False
    return any(_CONTENT.fullmatch(word) for text in names for word in text.split("_")) or None
