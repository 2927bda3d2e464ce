"""A recipe's settings with the facts about its models and rows, from which all sizes follow."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, Self

from megadistill.common.utils.processor import multiplies_bf16
from megadistill.config.data import FileSource
from megadistill.config.domain import DomainConfig
from megadistill.config.inference import ServedConfig
from megadistill.config.mixed_use import MixedUseConfig
from megadistill.config.pipelines import PipelineConfig, RecoverConfig, SpecializeConfig
from megadistill.data.tokens.thoughts import may_think
from megadistill.models.tokenizers import load_tokenizer
from megadistill.prepare.choosing import PROMPTS as PROMPTS_FILE
from megadistill.prepare.documents.assembly import QUESTIONS as QUESTIONS_FILE
from megadistill.prepare.documents.corpus import Corpus
from megadistill.recipes.checks.conversations.items import read_rows
from megadistill.recipes.checks.conversations.scope_hints import scope_hint
from megadistill.recipes.checks.conversations.voice import VOICE_ROWS
from megadistill.recipes.diagnose.models import max_positions, plan_engines
from megadistill.recipes.fit.sizes import outlier_tokens
from megadistill.recipes.pipeline.campaign.method import Method
from megadistill.recipes.pipeline.campaign.sizes import CPU_SIZES, GPU_SIZES, Sizes
from megadistill.recipes.pipeline.inputs.domain import Domain
from megadistill.recipes.pipeline.inputs.domain_documents import KEY
from megadistill.recipes.pipeline.inputs.domain_items import TokenCounts
from megadistill.recipes.pipeline.mixture.composition import DOMAIN_ROWS
from megadistill.recipes.pipeline.workspace.directory import PROMPTS, QUESTIONS, Workspace

Tree = dict[str, Any]

RECOVERY_STEPS = 120
MIN_STEPS = 32
EPOCHS = 3
EPOCH_ROWS = 6000
"""The RAFT paper trains for three epochs on about 2,000 answers."""
FACT_EPOCHS = 10
"""The epochs on facts. They need more than a skill, because each fact is in only one row."""
MAX_CONTEXTS_PER_STEP = 16
GPUS_PER_CONTEXT = 8
"""`specialize` keeps SFT's small batch, and enlarges it only to give every GPU some rows."""
CONTEXT_TOKENS = 1536
"""The room for the system prompt, the tools and the earlier turns before a prompt."""
WRITTEN_TOKENS = TokenCounts(mean=48, p95=128, longest=256)
"""The assumed lengths of the prompts and answers that a model has yet to write."""
CPU_ENGINES = 8
NO_DOMAIN = (
    "No domain prompts were given, so they are sampled from the specialist. Fine-tuning teaches "
    "answers rather than prompts, and these may have little to do with the real domain. Almost "
    "nothing is known about how well the skill is kept. Pass --domain, or test it yourself."
)


@dataclass(frozen=True, slots=True, kw_only=True)
class RowCounts:
    """The number and the lengths of the domain's training rows."""

    count: int
    prompt: TokenCounts
    answer: TokenCounts
    shared_tokens: int = 0
    """The length of the prefix that all prompts share."""
    are_facts: bool = False

    @classmethod
    def of(cls, split: Domain) -> Self:
        return cls(
            count=split.train.count,
            prompt=split.prompt_tokens,
            answer=split.answer_tokens if split.has_answers else WRITTEN_TOKENS,
            shared_tokens=split.prefix_tokens,
            are_facts=split.knowledge is not None,
        )

    @property
    def mean_tokens(self) -> float:
        """The tokens that a row adds to a batch."""
        return max(1.0, self.prompt.mean - self.shared_tokens + self.answer.mean)


@dataclass(frozen=True, kw_only=True)
class Plan:
    """Everything from which the configs are written."""

    workspace: Workspace
    """The directory, with models that share their token IDs and are prompted as in training."""
    given_base: str
    """The base model as the user has named it, which is never a resized copy."""
    split: Domain | None
    """The domain's rows, unless a stage has yet to write them."""
    method: Method

    @property
    def config(self) -> PipelineConfig:
        return self.workspace.config

    @property
    def sizes(self) -> Sizes:
        return GPU_SIZES if self.config.on_gpu else CPU_SIZES

    @property
    def mixed_use(self) -> MixedUseConfig:
        return self.config.mixed_use or MixedUseConfig()

    @property
    def given_domain(self) -> DomainConfig | None:
        assert isinstance(self.config, RecoverConfig | SpecializeConfig)
        return self.config.domain

    @property
    def domain(self) -> DomainConfig:
        """The settings of the rows, which may be those that the first stage writes."""
        runs, given = self.workspace.runs, self.given_domain
        if given is None:
            file = runs / PROMPTS / PROMPTS_FILE
            source = FileSource(path=str(file), system_prompt=self.config.system_prompt)
            return DomainConfig(source=source)
        if given.documents is None:
            return given
        file = runs / QUESTIONS / QUESTIONS_FILE
        source = FileSource(path=str(file), **given.source.model_dump(include={"system_prompt"}))
        are_facts = given.knowledge is not False and given.heldout_fraction is None
        changes = {"source": source, "knowledge": are_facts, "documents": None}
        return given.model_copy(update=changes)

    @cached_property
    def corpus(self) -> Corpus | None:
        """The documents about which questions are written."""
        given = self.given_domain
        if given is None or given.documents is None:
            return None
        return Corpus.read(given.source, given.documents, KEY, self.workspace.runs / QUESTIONS)

    @cached_property
    def rows(self) -> RowCounts:
        if self.split is not None:
            return RowCounts.of(self.split)
        # About half of the questions about documents pass their checks.
        count = len(self.corpus.tasks) // 2 if self.corpus else self.sizes.domain_prompts
        are_facts = bool(self.domain.knowledge)
        return RowCounts(
            count=count, prompt=WRITTEN_TOKENS, answer=WRITTEN_TOKENS, are_facts=are_facts
        )

    @property
    def train_file(self) -> Path:
        return self.workspace.data / "domain_train.jsonl"

    @cached_property
    def thinks(self) -> bool:
        """Whether the base model's files provide for a thought."""
        return may_think(load_tokenizer(self.config.base), self.config.enable_thinking)

    @property
    def teaches_mixed_use(self) -> bool:
        """Whether mixed use was asked for, or is the default: on facts, and without thoughts."""
        config = self.config
        if config.mixed_use is not None:
            return config.mixed_use.enabled and bool(self.method.runs)
        is_open = config.minutes is None and not (config.keeps_voice or self.thinks)
        return is_open and self.rows.are_facts and self._is_default_recovery

    @property
    def teaches_thinking(self) -> bool:
        """Whether the base model thinks about domain prompts, if the specialist has stopped."""
        config = self.config
        is_wanted = isinstance(config, RecoverConfig) and config.domain_thinking is not False
        is_wanted &= "thinking" not in config.changed_abilities
        return is_wanted and self.thinks and self._is_default_recovery

    @property
    def contexts_per_step(self) -> int:
        cluster = self.config.cluster
        gpus = cluster.nodes * cluster.gpus_per_node
        count = gpus if isinstance(self.config, RecoverConfig) else gpus // GPUS_PER_CONTEXT
        return min(max(count, 1), MAX_CONTEXTS_PER_STEP)

    def steps(self, rows_per_step: int) -> int:
        """Count the default steps of a run that has this many domain rows in each."""
        rows = self.rows
        wanted = RECOVERY_STEPS * rows_per_step
        if isinstance(self.config, SpecializeConfig):
            epochs = FACT_EPOCHS if rows.are_facts else 1
            wanted = max(epochs * rows.count, min(EPOCHS * rows.count, EPOCH_ROWS))
        affordable = self.sizes.domain_tokens / rows.mean_tokens
        return max(MIN_STEPS, math.ceil(min(wanted, affordable) / rows_per_step))

    @property
    def mixture_steps(self) -> int:
        """The steps of a run on the mixture."""
        given = max(self.config.steps or 0, self.mixed_use.steps or 0)
        is_camopd = isinstance(self.config, RecoverConfig) and self.config.method == "camopd"
        default = self.steps(DOMAIN_ROWS * self.contexts_per_step)
        return given or (self.sizes.camopd_steps if is_camopd else default)

    @cached_property
    def positions(self) -> int:
        """The longest sequence that the student and the base model both take."""
        return min(map(max_positions, (self.config.student, self.config.base)))

    @property
    def thought_tokens(self) -> int:
        return min(self.config.thought_tokens or self.sizes.thought_tokens, self.positions // 2)

    @property
    def answer_tokens(self) -> int:
        return min(self.config.answer_tokens or self.sizes.answer_tokens, self.positions // 4)

    def with_thought(self, tokens: int) -> int:
        """Return the trained length of a response, which covers the thoughts of most."""
        tokens = self.config.max_tokens or tokens + self.thinks * self.thought_tokens // 2
        return min(tokens, self.positions // 4)

    @property
    def prompt_tokens(self) -> int:
        """The length limit of a prompt without its context, which excludes only outliers."""
        config = self.config
        wanted = config.max_prompt_tokens or outlier_tokens(self.rows.prompt.p95, gpu=config.on_gpu)
        return min(wanted, self.prompt_room)

    @property
    def prompt_room(self) -> int:
        """The highest `prompt_tokens` that the models' context allows."""
        room = self.positions - CONTEXT_TOKENS // 2 - self.answer_tokens
        return max(room, self.positions // 2 - 1)

    @property
    def context(self) -> int:
        """The length of a prompt in its context, with a response."""
        return self.prompt_tokens + CONTEXT_TOKENS + self.thought_tokens + self.answer_tokens

    @property
    def precision(self) -> str:
        """The precision of the weights, which is bf16 wherever that is faster than fp32."""
        return "bf16" if self.config.on_gpu or multiplies_bf16() else "fp32"

    def warnings(self) -> Iterator[str]:
        """Yield the doubts about the inputs, while the settings can be changed at no cost."""
        yield from self.method.caveats
        if self.given_domain is None:
            yield NO_DOMAIN
        if self.split is None:
            return
        if hint := scope_hint(read_rows(self.split.test.path, VOICE_ROWS), self.config):
            yield hint
        if (longest := self.rows.prompt.longest) > self.prompt_tokens:
            yield (
                f"Prompts of over {self.prompt_tokens:,} tokens lose their oldest turns, or are "
                f"left out of training, and the longest has {longest:,}. See max_prompt_tokens."
            )

    def served(self, path: str, like: Sequence[str] = ()) -> Tree:
        """Describe a model for an engine. One that does not exist yet is `like` these models."""
        config = self.config
        models = like or [path]
        thinking = {"chat_template_kwargs": {"enable_thinking": config.enable_thinking}}
        served = ServedConfig.model_validate(
            {
                "path": path,
                "precision": self.precision,
                "max_model_len": min(self.context, *map(max_positions, models)),
                "engine": self._engines(models)[0],
                "extra_body": {} if config.enable_thinking is None else thinking,
            }
        )
        return served.model_dump(mode="json", exclude_defaults=True)

    def staged(self, name: str, models: Sequence[str], most_shards: int = 1) -> Tree:
        """Return the settings of work in `runs/NAME`, whose engines serve these models."""
        config = self.config
        engines = self._engines(models)[1]
        return {
            "name": name,
            "runs_dir": str(self.workspace.runs),
            **config.model_dump(mode="json", include={"seed", "date"}),
            "device": "cuda" if config.on_gpu else "cpu",
            "shards": {"count": max(1, min(engines, most_shards)), "concurrency": engines},
        }

    def _engines(self, models: Sequence[str]) -> tuple[object, int]:
        cluster = self.config.cluster
        most = cluster.gpus_per_node or CPU_ENGINES
        return plan_engines(models, self.context, cluster, slurm=self.config.slurm, most=most)

    @property
    def _is_default_recovery(self) -> bool:
        config = self.config
        return isinstance(config, RecoverConfig) and config.method == "auto" and not config.merges
