"""Tells rows that hold documents from rows whose text is a prompt, a chat or a labeled example."""

import re
from collections import Counter
from collections.abc import Sequence
from statistics import median

from megadistill.config.data import RowsSource, SourceConfig
from megadistill.config.notices import warn_once
from megadistill.data.readers.paths import DOCUMENTS_ADVICE
from megadistill.data.readers.raw_rows import Row
from megadistill.data.rows import layouts
from megadistill.data.rows.cells import is_blank
from megadistill.data.rows.field_names import standard_values
from megadistill.data.rows.rendered import split_rendered
from megadistill.data.rows.responses_api import REQUEST

PASSAGE = "privileged_context"
"""The column with a text that only a teacher sees. The name is TRL's."""
COLUMNS = (
    *(*layouts.TEXTS, "document", "passage", "page_content", "contents", "markdown", "body"),
    *("chunk", "chunk_text", "paragraph", "article", "context"),
)
"""Common names of the field with a document, in order of precedence."""
EXAMPLE_FIELDS = frozenset(
    name.casefold()
    for names in (layouts.CHATS, layouts.PROMPTS, layouts.CHOSEN, layouts.ANSWERS, layouts.LABELS)
    for name in (*names, *layouts.REWRITES, REQUEST)
)
"""The fields that make a row an example of a task."""
SAMPLE_ROWS = 200
MIN_BYTES = 160
"""The median length from which texts count as documents. Shorter ones are often inputs to label."""
MAX_MESSAGE_SHARE = 0.4
"""The share of documents that may look like a user's message."""
OPENING = 40
"""The characters at the start of a text that a prompt template would repeat in every row."""

_VERBS = (
    "please|write|explain|describe|summari[sz]e|translate|rewrite|classify|give|tell|create|solve"
    "|generate|calculate|compute|find|extract|answer|imagine|suggest|compare|provide|help me|draft"
    "|implement|prove|identify|determine|analy[sz]e|convert|act as|you are|hi|hello|hey|dear"
)
_ASKS = "[?\uff1f\u061f]"
_MESSAGE = re.compile(
    rf"\A(?:(?:{_VERBS})\b|请|帮我)"
    rf"|(?:{_ASKS}|ください。)\W{{0,3}}\Z"
    rf"|[.\n] ?(?:{_VERBS})\b[^.\n]{{0,200}}\.?\Z"
    rf"|\A[^.\n]{{0,200}}{_ASKS} |{_ASKS}[^.\n]{{0,100}}\.?\Z|{_ASKS}\s+\(?A[.):]"
    r"|\n[\w ]{1,20}:\Z"
    r"|\A[<\[]\||\A<(?:s|human|user)>",
    re.IGNORECASE,
)
"""A request or a question at either end, an open label such as `Answer:`, or a chat's marker."""
_ORIGIN = re.compile(
    r"(?:.*[_ ])?(?:id|idx|index|title|heading|source|url|path|file|filename|page|date|metadata)"
)
"""The names of fields that say where a text is from."""
_FIRST_PERSON = re.compile(r"\b[Mm]y\b|(?:^|[.!,] |\b[a-z]+ )[Ii](?:['\u2019]| [a-z])")


def text_column(source: RowsSource, rows: Sequence[Row]) -> str | None:
    """Name the first of `COLUMNS` that has a value in any row, as the rows spell it."""
    names = filled_fields(source, rows)
    return next((names[name] for name in COLUMNS if name in names), None)


def document_column(
    source: RowsSource,
    rows: Sequence[Row],
    prompt_format: str | None = None,
    *,
    may_be_prompts: bool = True,
) -> str | None:
    """Name the field with the documents, or return None if the rows seem to be anything else.

    Without `may_be_prompts`, the caller has no use for bare prompts, so short statements and texts
    in the first person count as documents too, unless another field may be their answer.
    """
    if not all(may_be_document(source, row) for row in rows):
        return None
    column = text_column(source, rows)
    values = (standard_values(row, source).get(column or "") for row in rows)
    texts = [value.strip() for value in values if isinstance(value, str) and value.strip()]
    is_pattern = prompt_format is not None and "{prompt}" in prompt_format
    if not texts or are_messages(texts, prompt_format if is_pattern else None):
        return None
    is_short = median(len(text.encode(errors="replace")) for text in texts) < MIN_BYTES
    is_personal = 2 * sum(bool(_FIRST_PERSON.search(text[:500])) for text in texts) > len(texts)
    is_input = is_short or is_personal or _have_template(texts)
    others = (key for key, name in filled_fields(source, rows).items() if name != column)
    may_be_answered = not all(map(_ORIGIN.fullmatch, others))
    return None if is_input and (may_be_prompts or may_be_answered) else column


def may_be_document(source: RowsSource, row: Row) -> bool:
    """Return whether neither the settings nor a row's fields make it an example of a task."""
    return not names_prompt(source) and EXAMPLE_FIELDS.isdisjoint(filled_fields(source, [row]))


def warn_of_documents(source: RowsSource, rows: Sequence[Row]) -> None:
    """Warn if rows that are read as prompts seem to be documents."""
    if column := document_column(source, rows):
        warn_once(
            f"{rows[0].source}: {column!r} seems to hold documents, but each is read as a user's "
            f"prompt, so the model will not learn what they say. {DOCUMENTS_ADVICE} If they are "
            f"prompts, set `prompt: {column}`."
        )


def names_prompt(source: SourceConfig) -> bool:
    """Return whether a source's settings say that its rows have prompts."""
    settings = {"prompt", "answer", "options", "row", "context", "text_format"}
    return bool(source.model_dump(include=settings, exclude_defaults=True))


def are_messages(
    texts: Sequence[str], pattern: str | None = None, share: float = MAX_MESSAGE_SHARE
) -> bool:
    """Return whether more than `share` of the texts are requests or formatted chats."""
    count = sum(
        bool(_MESSAGE.search(_ends(text)) or split_rendered(text, pattern)) for text in texts
    )
    return count > share * len(texts)


def _ends(text: str) -> str:
    return text[:500] + text[500:][-500:]


def _have_template(texts: Sequence[str]) -> bool:
    """Return whether nearly all texts open with the same instruction, in any language."""
    different = set(texts)
    ((opening, count),) = Counter(text[:OPENING] for text in different).most_common(1)
    return opening[0].isalpha() and count >= max(3, 0.9 * len(different))


def filled_fields(source: RowsSource, rows: Sequence[Row]) -> dict[str, str]:
    """Map the lowercase name of each field that has a value in any row to its own spelling."""
    return {
        str(name).strip().casefold(): str(name)
        for row in rows
        for name, value in standard_values(row, source).items()
        if not is_blank(value)
    }
