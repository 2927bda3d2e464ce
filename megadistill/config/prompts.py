"""The configuration of `megadistill data generate`, which samples user prompts from a model."""

import math
from collections.abc import Iterator
from typing import Literal

from pydantic import Field, field_validator

from megadistill.config.data import Source
from megadistill.config.fields import Fraction, PositiveFloat, PositiveInt
from megadistill.config.inference import ServedConfig
from megadistill.config.prepare import ContaminationConfig, DuplicatesConfig
from megadistill.config.staged import StagedConfig

MIN_WORDS = 3
TEMPERATURE = 0.8
FIRST_TOKEN_TEMPERATURE = 2.0


class PromptContaminationConfig(ContaminationConfig):
    """Removal of sampled prompts that share word n-grams with a benchmark item."""

    benchmarks: dict[str, str | None] = Field(default={}, validate_default=True)
    """Benchmark name -> `hub`, `packaged` or a file, as in `megadistill prepare`. IF-Eval is
    checked as well, unless `ifeval` is null.
    """

    @field_validator("benchmarks")
    @classmethod
    def _with_ifeval(cls, benchmarks: dict[str, str | None]) -> dict[str, str | None]:
        return {"ifeval": "packaged", **benchmarks}


class PromptDuplicatesConfig(DuplicatesConfig):
    """Near-duplicate removal, with defaults for prompts of a sentence or two."""

    n: PositiveInt = 3
    """Words per n-gram. A shorter prompt is one n-gram."""
    threshold: Fraction = 0.7
    """Drop a prompt if its Jaccard similarity to an earlier one is at least this."""


class PromptsConfig(StagedConfig):
    """The configuration of a set of prompts that a model writes (Magpie, arXiv:2406.08464)."""

    model: ServedConfig
    """The instruction-tuned model that writes the prompts."""
    against: ServedConfig | None = None
    """A second model with the same token IDs. If set, prompts are chosen according to `prefer`."""
    prefer: Literal["divergence", "likelihood"] = "divergence"
    """`divergence` keeps the prompts to which `model` gives an answer that `against` finds much
    less likely. `likelihood` keeps those whose own text is most likely under `model`, relative to
    `against`.
    """
    count: PositiveInt = 1000
    """Number of prompts to keep."""
    candidates: PositiveInt | None = None
    """Number of prompts to sample. The default is 1.5 times `count`, or twice it with `against`."""
    max_tokens: PositiveInt = 256
    """Maximum length of a prompt. One that has not ended by then is dropped."""
    min_words: PositiveInt = MIN_WORDS
    """Minimum number of words in a prompt."""
    answer_tokens: PositiveInt = 16
    """Length of the answer on which `prefer: divergence` compares the models."""
    temperature: PositiveFloat = TEMPERATURE
    """Sampling temperature of a prompt, after its first token."""
    top_p: Fraction = 1.0
    """Nucleus sampling threshold of a prompt, after its first token."""
    first_token_temperature: PositiveFloat = FIRST_TOKEN_TEMPERATURE
    """Sampling temperature of a prompt's first token, which largely decides the kind of request.
    At 1, most prompts open with the same few words.
    """
    duplicates: PromptDuplicatesConfig = Field(default_factory=PromptDuplicatesConfig)
    contamination: PromptContaminationConfig = Field(default_factory=PromptContaminationConfig)
    exclude: list[Source] = Field(default_factory=list)
    """Rows that the prompts must not repeat or overlap, such as your own test set."""

    @property
    def num_candidates(self) -> int:
        return self.candidates or math.ceil(self.count * (2 if self.against else 1.5))

    @property
    def models(self) -> dict[str, ServedConfig]:
        """The one or two models, by config key."""
        return {"model": self.model} | ({"against": self.against} if self.against else {})

    def contradictions(self) -> Iterator[str]:
        if self.prefer == "likelihood" and self.against is None:
            yield "prefer: found 'likelihood', which needs a second model in `against`"
        if self.num_candidates < self.count:
            yield f"candidates: found {self.candidates}, expected at least `count` ({self.count})"
        if self.max_tokens <= self.min_words:
            yield (
                f"max_tokens: found {self.max_tokens}, expected more than `min_words` "
                f"({self.min_words})"
            )
        for key, model in self.models.items():
            if model.options:
                yield (
                    f"{key}.options: found {model.options}, but prompts are sampled without a "
                    "server. Remove them."
                )
