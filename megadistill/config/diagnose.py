"""The settings of `megadistill diagnose`."""

import datetime
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

from pydantic import Field

from megadistill.config.cluster import ClusterConfig
from megadistill.config.domain import DomainConfig
from megadistill.config.evaluate import CustomBenchmark
from megadistill.config.fields import Config, Folder, Name, PositiveInt, added_setting
from megadistill.config.inference import EngineConfig
from megadistill.config.intent import Intent

MIN_ITEMS = 5
"""With fewer items, even losing all of them is not significant."""


class CustomProbe(CustomBenchmark):
    """Your own probe: a `Benchmark` that is scored by rules, or a function that returns one."""

    path: str | None = None
    """Its data file, unless it generates its items."""
    floor: Annotated[float, Field(ge=0, lt=1)] = 0.0
    """The score that a model without the ability can reach, such as 0.5 for yes or no."""


class ProbesConfig(Config):
    """Which abilities are probed, and with how much work."""

    abilities: list[str] | None = None
    """Names of the built-in abilities to probe. The default is all of them."""
    probes: dict[Name, CustomProbe] = Field(default_factory=dict)
    """Your own probes, by name."""
    items: PositiveInt | None = None
    """Maximum number of items per probe. The default is 24 on CPUs, and on GPUs all 240."""
    max_tokens: PositiveInt | None = None
    """Maximum length of an answer without a thought. By default, each probe has its own short limit
    on CPUs, and the built-in ones allow 1,024 tokens on GPUs.
    """
    thought_tokens: PositiveInt | None = None
    """Maximum length of an answer with a thought. The default is 1,024 on CPUs and 8,192 on GPUs.
    """
    context_tokens: Annotated[int, Field(ge=256)] | None = None
    """Approximate length of the long documents, in tokens. The default is 2,048 on CPUs and 16,384
    on GPUs, or less if the base model's context is shorter.
    """
    enable_thinking: bool | None = False
    """Passed to chat templates that support a thinking mode. Null leaves it to the template. The
    thinking probe always turns it on.
    """
    seed: Annotated[int, Field(ge=0, lt=2**31)] = 0
    """Random seed of the items."""
    date: datetime.date | None = None
    """The date that chat templates see as today. Defaults to the day the work started."""


class DiagnosisConfig(Intent, ProbesConfig):
    """The settings of `megadistill diagnose`."""

    model: str
    """The fine-tuned model or its LoRA adapter, written like a run's `student.path`."""
    base: str
    """The model that it is compared with."""
    output: Folder
    """The directory of the answers, the results and the report."""
    domain: DomainConfig | None = added_setting(None)
    """Rows from the model's domain. With them, both models are also checked in conversations, on
    the rows that `recover` would hold out for its final test.
    """
    domain_rows: Annotated[int, Field(ge=MIN_ITEMS)] | None = added_setting(None)
    """Maximum number of domain rows in each context. The default is 48 on CPUs and 512 on GPUs."""
    mixed_rows: Annotated[int, Field(ge=0)] | None = added_setting(None)
    """Maximum number of domain rows in each mixed-use task, or 0 to skip these tasks. The default
    is 16 on CPUs and 128 on GPUs, and at most `domain_rows`.
    """
    system_prompt: str | None = added_setting(None)
    """The system prompt of the domain rows that have none. By default, it is the one that the
    specialist's trainer recorded, if any. An empty text adds none.
    """
    prompt_format: str | None = added_setting(None)
    """The format that the model was trained on: a name such as `alpaca`, a text with
    `{prompt}`, a Jinja file, or `own` for its chat template. By default, it follows from its
    trainer's files and the domain rows.
    """
    engine: EngineConfig | None = None
    """The resources of each model's engine. By default, they suit the model and the machine. If you
    set any of them, none is chosen for you, so also set `tp` for a large model.
    """
    cluster: ClusterConfig = Field(default_factory=ClusterConfig)
    """The GPUs that may be used, and the site's Slurm settings."""
    slurm: bool = False
    """Whether each model is probed in a Slurm job instead of on this machine."""

    @property
    def root(self) -> Path:
        return Path(self.output).absolute()

    @property
    def on_gpu(self) -> bool:
        return self.cluster.gpus_per_node > 0

    def contradictions(self) -> Iterator[str]:
        yield from super().contradictions()
        yield from self.ability_conflicts(self.abilities)
        if self.scope == "system_prompt" and self.domain is None:
            yield "scope: found 'system_prompt', but there are no rows that have one. Add --domain."
        if self.items is not None and self.items < MIN_ITEMS:
            yield (
                f"items: found {self.items}, expected at least {MIN_ITEMS}. With fewer, no loss "
                "can be significant."
            )
        if self.abilities == [] and not (self.probes or self.domain):
            yield "abilities: found none, expected at least one unless `probes` or `domain` is set"
        for key, rows in (("domain_rows", self.domain_rows), ("mixed_rows", self.mixed_rows)):
            if rows and self.domain is None:
                yield f"{key}: found {rows}, but there is no domain. Add --domain."
