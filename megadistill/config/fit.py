"""The settings of `megadistill fit`."""

import datetime
from collections.abc import Iterator
from typing import Annotated

from pydantic import Field

from megadistill.config.data import Source
from megadistill.config.fields import Config, Folder, NaturalInt, PositiveInt, added_setting
from megadistill.config.intent import Intent

AdapterRank = Annotated[int, Field(ge=1, le=512)]
"""The ranks that vLLM's `--max-lora-rank` can admit."""


class SpecialistConfig(Config):
    """A fine-tuned model, and prompts on which the fitted model should act like it."""

    path: str
    """The model or its LoRA adapter, written like a run's `student.path`."""
    domain: Source
    """Rows from its domain. Those without an answer get the specialist's."""
    sample_answers: bool = False
    """Let the specialist answer all rows. That happens anyway if it is found to reason."""


class FitConfig(Intent):
    """A closed-form fit of one or more specialists and their base model."""

    specialists: Annotated[list[SpecialistConfig], Field(min_length=1)]
    """The first one's config, tokenizer, chat template and dtype become those of the result."""
    base: str
    """The general model that the specialists were fine-tuned from."""
    target: Folder
    """The directory to write. It must not exist yet."""
    general: Source | None = None
    """Your own general prompts, which are used beside the packaged ones."""
    general_weight: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 1.0
    """The weight of general ability, relative to all domains together. A lower one keeps more of
    the domains, and 0 returns a single specialist as it is, with any adapter.
    """
    tokens: PositiveInt | None = None
    """Calibration tokens per model in the first round. By default, ten for each input of the widest
    layer, and at least 12,000. Reasoning raises that, and GPUs get at least 100 for each input.
    """
    max_prompt_tokens: PositiveInt | None = added_setting(None)
    """Maximum length of a prompt. By default, it covers all rows but extreme outliers, as far as
    the model's context allows.
    """
    answer_tokens: PositiveInt | None = None
    """Tokens that are read of each answer. The default is 128 on CPUs and 1,024 on GPUs, plus room
    for any reasoning.
    """
    rounds: PositiveInt = 2
    """Number of fits. Each after the first adds the prompts that the last one gets wrong."""
    system_prompts: list[str] = Field(default_factory=list)
    """System prompts that the model will be used with, besides those of the domain rows."""
    prompt_format: str | None = added_setting(None)
    """The format that the first specialist was trained on: a name such as `alpaca`, a text with
    `{prompt}`, a Jinja file, or `own` for its chat template. By default, it follows from its
    trainer's files and the domain rows.
    """
    contexts: bool = added_setting(True)
    """Whether domain and general rows get the same variety of system prompts, earlier turns and
    tools. Turn it off only if the model will answer nothing but single prompts.
    """
    adapter_rank: AdapterRank | None = added_setting(None)
    """Also write a PEFT LoRA adapter of this rank to `target/adapter`, with which the base model
    acts like the fitted one.
    """
    gpus: NaturalInt = 0
    """Number of GPUs on each node, or 0 to run on the CPU. If it is not given, `convert fit` uses
    all of the machine's.
    """
    seed: Annotated[int, Field(ge=0, lt=2**31)] = 0
    """Random seed for choosing rows and sampling answers."""
    enable_thinking: bool | None = None
    """Passed to chat templates that support a thinking mode."""
    date: datetime.date | None = None
    """The date that chat templates see as today. Defaults to the day the fit started."""

    @property
    def models(self) -> dict[str, str]:
        """The specialists and then the base model, by config key."""
        paths = {f"specialists[{n}].path": one.path for n, one in enumerate(self.specialists)}
        return paths | {"base": self.base}

    @property
    def sources(self) -> dict[str, Source]:
        """The user's rows, by config key."""
        sources = {f"specialists[{n}].domain": one.domain for n, one in enumerate(self.specialists)}
        return sources if self.general is None else sources | {"general": self.general}

    @property
    def num_teachers(self) -> int:
        """The number of models that the result imitates."""
        return len(self.specialists) + (self.general_weight > 0)

    @property
    def returns_specialist(self) -> bool:
        """Whether there is only one model to imitate, so that nothing needs to be fitted."""
        return self.num_teachers == 1

    def contradictions(self) -> Iterator[str]:
        yield from super().contradictions()
        if not self.contexts and (self.keeps_voice or self.changed_abilities):
            yield "contexts: found false, but `scope` and `changed_abilities` need contexts"
        if self.general is not None and self.general_weight == 0 and self.adapter_rank is None:
            yield "general_weight: found 0, so `general` would not be used. Remove one of them."
