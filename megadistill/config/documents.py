"""The settings for turning documents into questions and answers."""

from collections.abc import Iterator
from typing import Annotated

from pydantic import Field

from megadistill.config.data import RowsSource, Source
from megadistill.config.fields import Config, PositiveInt, added_setting
from megadistill.config.inference import ServedConfig
from megadistill.config.staged import StagedConfig

DEFAULT_CHECKER = "MoritzLaurer/mDeBERTa-v3-base-xnli-multilingual-nli-2mil7"
RULES = "rules"


class DocumentSettings(Config):
    """How documents are read, how many questions are written, and how answers are checked."""

    column: str | None = None
    """The field with a row's document. By default, it is found by a name such as `text`."""
    encoding: str | None = None
    """The encoding of the text, Markdown and HTML files that are not Unicode, such as `cp1252`."""
    passage_bytes: Annotated[int, Field(ge=200)] = 1200
    """Maximum length of a passage in UTF-8 bytes, not counting the headings, lead-ins and table
    headers that it repeats. The default is about 200 English words or 400 Chinese characters.
    """
    questions_per_sentence: PositiveInt = 3
    """Questions to write for each sentence, item, table cell or code block, before filtering."""
    max_questions: PositiveInt | None = None
    """Maximum number of questions to write, before filtering. They are spread over all passages.
    """
    checker: str | None = added_setting(DEFAULT_CHECKER)
    """The natural language inference model that checks each answer against its passage, as a Hub
    name or a directory. It needs the label `entailment`. With `rules`, only the answers' numbers
    and wording are checked, and with null, nothing is.
    """
    min_support: Annotated[float, Field(ge=0, le=1)] = added_setting(0.5)
    """The checker's probability of entailment below which an answer is dropped."""
    min_overlap: Annotated[float, Field(ge=0, le=1)] = added_setting(0.25)
    """The share of an answer's new wording that its sentence must have, if there is a checker. Set
    it to 0 if the answers are in another language than the documents. Numbers must still match.
    """

    def contradictions(self) -> Iterator[str]:
        try:
            "a".encode(self.encoding or "utf-8")
        except LookupError:
            yield f"encoding: found {self.encoding!r}, expected a name such as cp1252 or shift_jis"


class DocumentsConfig(DocumentSettings):
    """The settings of a domain that consists of documents."""

    writer: str | None = None
    """The model that writes and answers the questions, written like a run's `student.path`. The
    default is `specialize`'s `rewriter`, or else the base model.
    """


class QuestionsConfig(StagedConfig, DocumentSettings):
    """The configuration of `megadistill data questions`."""

    source: Source
    """Rows with a text column, or Markdown, text, HTML, PDF and DOCX files or their folder."""
    model: ServedConfig
    """The instruction-tuned model that writes the questions, and answers them from the passage."""
    question_template: str = "packaged:document_question"
    """The prompt that asks for a question: a template file with `{passage}` and `{sentence}`."""
    answer_template: str = "packaged:document_answer"
    """The prompt that asks for its answer: a template file with `{passage}`, `{question}` and
    optionally `{sentence}`, the sentence that fits the question best.
    """
    max_tokens: PositiveInt = 128
    """Maximum length of a question or an answer, without its thought. A longer one is dropped."""

    def contradictions(self) -> Iterator[str]:
        yield from super().contradictions()
        yield from source_contradictions(self.source)
        if self.model.options:
            yield (
                f"model.options: found {self.model.options}, but questions are written without a "
                "server. Remove them."
            )


def source_contradictions(source: Source) -> Iterator[str]:
    """Yield the reasons why a source cannot be read as documents."""
    if not isinstance(source, RowsSource):
        yield f"source.kind: found {source.kind!r}, which has prompts instead of documents"
        return
    named = source.model_dump(include={"prompt", "answer", "options", "row"}, exclude_defaults=True)
    for key, value in named.items():
        yield (
            f"source.{key}: found {value!r}, but the source is read as documents, whose field is "
            "set with `column`"
        )
