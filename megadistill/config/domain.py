"""The settings that name a user's domain rows."""

from collections.abc import Iterator
from typing import Annotated

from pydantic import Field

from megadistill.config.data import Source
from megadistill.config.documents import DocumentsConfig, source_contradictions
from megadistill.config.fields import Config, added_setting
from megadistill.config.matching import MatchConfig


class DomainConfig(Config):
    """The user's prompts, with answers if there are any, and how answers are scored."""

    source: Source
    """The rows. Some are held out for the test, unless there is a file for that."""
    test: Source | None = None
    """Separate rows for the test. Set this if the specialist was trained on all of `source`."""
    metric: MatchConfig | None = None
    """How an answer is compared with its reference. By default, it is chosen from the references.
    """
    heldout_fraction: Annotated[float, Field(gt=0, lt=1)] | None = None
    """Fraction of `source` that is never trained on. The default is 0.1, or more for a small file.
    """
    knowledge: bool | None = added_setting(None)
    """Whether the rows teach facts, as opposed to labels or a skill. All of them are then trained
    on, and models are tested on reworded questions. By default, it is detected.
    """
    paraphrase: str | None = added_setting(None)
    """The field of `source` with another wording of each question, or a list of them. Setting it
    implies `knowledge`. By default, it is found by its name, such as `paraphrased_question`.
    """
    documents: DocumentsConfig | None = added_setting(None)
    """Read `source` as documents, about which a model writes questions and answers. By default,
    that is detected. `{}` or any of its settings turns it on, and `source.prompt` turns it off.
    """

    def contradictions(self) -> Iterator[str]:
        if self.documents is not None:
            yield from source_contradictions(self.source)
            if self.paraphrase:
                yield f"paraphrase: found {self.paraphrase!r}, but documents have no questions"
        if self.paraphrase and self.knowledge is False:
            yield f"paraphrase: found {self.paraphrase!r}, but `knowledge` is false. Remove either."
        if self.heldout_fraction and (self.knowledge or self.paraphrase):
            yield (
                f"heldout_fraction: found {self.heldout_fraction:g}, but with `knowledge` or "
                "`paraphrase`, every row is trained on. Remove either."
            )
