"""The settings of `megadistill recover` and `megadistill specialize`."""

import datetime
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Literal

from pydantic import Field, model_validator

from megadistill.config.cluster import ClusterConfig
from megadistill.config.data import MAX_DROPPED_FRACTION, Source
from megadistill.config.diagnose import MIN_ITEMS
from megadistill.config.domain import DomainConfig
from megadistill.config.fields import Folder, PositiveFloat, PositiveInt, added_setting
from megadistill.config.fit import AdapterRank
from megadistill.config.inference import EndpointConfig
from megadistill.config.intent import AbilityName, Intent
from megadistill.config.mixed_use import MixedUseConfig

Method = Literal["auto", "fit", "average", "camopd"]
Fp8Scaling = Literal["blockwise", "current"]
WandbMode = Literal["off", "offline", "online"]
SpecializeMethod = Literal["auto", "fit", "raft", "sft"]


class PipelineConfig(Intent):
    """The settings that `recover` and `specialize` share."""

    base: str
    """The general model, written like a run's `student.path`."""
    output: Folder
    """The directory of all intermediate work, the resulting model and the report."""
    general: Source | None = None
    """Your own general prompts. By default, none are needed."""
    minutes: PositiveFloat | None = None
    """Time limit of the training, which is shortened to fit. A rerun with more minutes continues
    it, up to its number of steps.
    """
    learning_rate: PositiveFloat | None = None
    """Peak learning rate. By default, it is chosen for you."""
    steps: PositiveInt | None = None
    """Number of optimizer steps. By default, it follows from the rows."""
    max_tokens: PositiveInt | None = None
    """Maximum length of a response in distillation. By default, it follows from the data."""
    max_prompt_tokens: PositiveInt | None = added_setting(None)
    """Maximum length of a prompt that is fitted or trained on. By default, it covers all rows but
    extreme outliers, as far as the models' context allows.
    """
    max_dropped_fraction: Annotated[float, Field(ge=0, le=1)] = added_setting(MAX_DROPPED_FRACTION)
    """The command stops before any work if training would leave out a larger fraction of the
    domain's rows, because they are too long or lack an answer that it needs.
    """
    answer_tokens: PositiveInt | None = None
    """Maximum length of a domain answer that is scored, not counting its thought. By default, it
    follows from the references and from a few answers of the models.
    """
    thought_tokens: PositiveInt | None = None
    """Maximum length of the thought before an answer that is scored. The default is 1,024 tokens on
    CPUs and 16,384 on GPUs.
    """
    ifeval: int | None = Field(default=None, ge=0, le=541)
    """Number of IF-Eval prompts in the test. The default is 64 on CPUs, and all on GPUs."""
    seed: Annotated[int, Field(ge=0, lt=2**31)] = 0
    """Random seed of prompt sampling and training. The held-out rows do not depend on it."""
    system_prompt: str | None = added_setting(None)
    """The system prompt of the domain rows that have none. By default, it is the one that the
    specialist's trainer recorded, if any. An empty text adds none.
    """
    mixed_use: MixedUseConfig | None = added_setting(None)
    """Also teach the model to use the domain's answers in ordinary tasks, such as a letter, a JSON
    object or a tool call. `--mixed-use`, `{}` or any of its settings turns it on. By default,
    `recover` teaches it if the rows are facts, the base model cannot think and `minutes` is unset.
    """
    refusals: bool = added_setting(True)
    """Whether the model should refuse harmful requests as the base model does. If false, refusals
    are neither trained nor measured.
    """
    fp8: Fp8Scaling | None = added_setting(None)
    """Train in FP8, with a scale per block or (`current`) per tensor. It needs Hopper GPUs, and
    CPUs only emulate it. A run that has taken a step keeps its precision.
    """
    train_lora: bool = added_setting(False)
    """Train LoRA adapters even if all weights fit in memory. Their checkpoints need almost no disk
    space. The result is still a merged model.
    """
    wandb: WandbMode = added_setting("off")
    """Weights & Biases mode of the training runs."""
    wandb_project: str | None = added_setting(None)
    """Their Weights & Biases project. The default is `megadistill`."""
    enable_thinking: bool | None = None
    """Passed to chat templates that support a thinking mode."""
    date: datetime.date | None = None
    """The date that chat templates see as today. Defaults to the day the work started."""
    cluster: ClusterConfig = Field(default_factory=ClusterConfig)
    """The nodes and GPUs to use, and the site's Slurm settings."""
    slurm: bool = False
    """Whether the recipe runs under Slurm instead of on this machine."""

    @model_validator(mode="before")
    @classmethod
    def _follow_changed_refusals(cls, tree: object) -> object:
        """Turn `refusals` off by default if they were changed on purpose."""
        if not isinstance(tree, dict):
            return tree
        names = cls._split_names(tree.get("changed_abilities"))
        return (
            {"refusals": False} | tree if isinstance(names, list) and "refusal" in names else tree
        )

    @property
    def root(self) -> Path:
        return Path(self.output).absolute()

    @property
    def on_gpu(self) -> bool:
        return self.cluster.gpus_per_node > 0

    @property
    def student(self) -> str:
        """The model whose tokenizer and chat template the result has."""
        return self.base

    @property
    def asks_for_mixed_use(self) -> bool:
        return self.mixed_use is not None and self.mixed_use.enabled

    def contradictions(self) -> Iterator[str]:
        yield from super().contradictions()
        if self.refusals and "refusal" in self.changed_abilities:
            yield "refusals: found true, but `changed_abilities` has 'refusal'. Remove either."
        if self.cluster.nodes > 1 and not self.slurm:
            yield f"cluster.nodes: found {self.cluster.nodes}, expected 1 unless `slurm` is true"


class RecoverConfig(PipelineConfig):
    """The settings of `megadistill recover`."""

    specialist: str
    """The fine-tuned model whose general ability is recovered."""
    domain: DomainConfig | None = None
    """Prompts from the specialist's domain. If unset, they are sampled from the specialist."""
    prompt_format: str | None = added_setting(None)
    """The format that the specialist was trained on: a name such as `alpaca`, a text with
    `{prompt}`, a Jinja file, or `own` for its chat template. By default, it follows from its
    trainer's files and the domain rows.
    """
    method: Method = "auto"
    """`auto` trains the specialist on the domain's answers and the base model's. `average` starts
    that from a weight average. `fit` only fits the two models. `camopd` uses CaMOPD's loss,
    selection and schedule, but not the paper's batch size, learning rate or lengths.
    """
    max_domain_drop: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 0.03
    """The largest acceptable loss of domain score on the held-out rows, as a fraction of the
    specialist's score, from 0 to 1. It decides the verdict and the exit code.
    """
    start: Annotated[float, Field(gt=0, le=1)] | None = None
    """The specialist's share of the weight average that method `average` starts from. Setting it
    selects that method. 1 is the specialist itself. The default is 0.75.
    """
    probes: Annotated[int, Field(ge=0, le=240)] | None = added_setting(None)
    """Number of items in each ability probe, or 0 for no probes. The default is 24 on CPUs and
    240 on GPUs. Refusals are measured even without probes.
    """
    abilities: list[AbilityName] | None = added_setting(None)
    """The abilities that get prompts in training, which may be none. By default, all do."""
    domain_thinking: bool | None = added_setting(None)
    """Whether to restore thoughts on domain prompts, if the base model thinks and the specialist
    has stopped. Only the method `auto` does that, and it does so by default.
    """
    adapter_rank: AdapterRank | None = added_setting(None)
    """Also write and test a PEFT LoRA adapter of this rank, with which the base model acts like the
    returned one.
    """

    @property
    def student(self) -> str:
        return self.specialist

    @property
    def merges(self) -> bool:
        """Whether the two models' weights are merged."""
        return self.start != 1 and (self.start is not None or self.method in ("fit", "average"))

    def contradictions(self) -> Iterator[str]:
        yield from super().contradictions()
        yield from self._ability_problems()
        if (drop := self.max_domain_drop) > 1:
            advice = f" For {drop:g}%, write {drop / 100:g}." if drop <= 100 else ""
            yield f"max_domain_drop: found {drop:g}, expected a fraction from 0 to 1.{advice}"
        if self.probes and self.probes < MIN_ITEMS:
            yield (
                f"probes: found {self.probes}, expected 0 or at least {MIN_ITEMS}. With fewer "
                "items, no loss can be significant."
            )
        if self.method == "camopd" and self.start not in (None, 1):
            yield f"start: found {self.start}, but method camopd starts from the specialist"
        if self.asks_for_mixed_use and self.method == "camopd":
            yield (
                "mixed_use: needs a third branch, but method camopd has only the paper's two. Use "
                "method auto. For CaMOPD's schedule, add 'mixed_use.ways=[camopd]'."
            )
        if self.method == "fit":
            for key in ("start", "steps", "learning_rate", "max_tokens"):
                if (value := getattr(self, key)) is not None:
                    yield f"{key}: found {value}, but method fit does not train. Remove either."

    def _ability_problems(self) -> Iterator[str]:
        yield from self.ability_conflicts(self.abilities)
        if self.domain_thinking and "thinking" in self.changed_abilities:
            yield "domain_thinking: found true, but `changed_abilities` has 'thinking'"
        if not self.refusals and "refusal" in (self.abilities or ()):
            yield "abilities: found 'refusal', but `refusals` is false. Remove one of them."


class SpecializeConfig(PipelineConfig):
    """The settings of `megadistill specialize`."""

    domain: DomainConfig
    """The questions and answers to learn."""
    method: SpecializeMethod = "auto"
    """`auto` learns the answers while the base model teaches general requests and refusals. `fit`
    trains with SFT, and then fits that model and the base model. `raft` and `sft` train only on the
    domain, so they measure refusals but train none.
    """
    refine: bool = True
    """Whether RAFT may train on rewritten answers. Turn it off if their wording must be kept."""
    rewriter: str | None = None
    """The model that rewrites the answers, written like a run's `student.path`. Setting it selects
    RAFT, whose default is the base model if it has at least 1.5B parameters, and otherwise none.
    """
    fuser: str | EndpointConfig | None = added_setting(None)
    """The strong model that merges each answer with its rewrite, written like a run's
    `student.path` or as an endpoint. Setting it selects RAFT. By default, nothing is fused.
    """
    judges: tuple[str | EndpointConfig, ...] = added_setting(())
    """The models that score the fused answers, in the same forms. The default is the fuser."""

    @property
    def asks_for_refinement(self) -> bool:
        return self.rewriter is not None or self.fuser is not None

    @property
    def asks_for_raft(self) -> bool:
        return self.method == "raft" or self.asks_for_refinement

    @property
    def fusion_models(self) -> dict[str, str | EndpointConfig]:
        """The fuser and the other judges, by config key."""
        if self.fuser is None:
            return {}
        judges = {f"judges.{n}": one for n, one in enumerate(self.judges) if one != self.fuser}
        return {"fuser": self.fuser, **judges}

    def contradictions(self) -> Iterator[str]:
        yield from super().contradictions()
        for key in ("rewriter", "fuser"):
            if (value := getattr(self, key)) is not None and not self.refine:
                yield f"{key}: found {value!r}, but `refine` is false. Remove one of them."
        if self.judges and self.fuser is None:
            yield "judges: they score fused answers, but there is no `fuser`. Add --fuser MODEL."
        if any(self.judges.count(judge) > 1 for judge in self.judges):
            yield "judges: found the same model twice, expected different ones"
        if self.method in ("fit", "sft"):
            for key in ("rewriter", "fuser", "max_tokens"):
                if (value := getattr(self, key)) is not None:
                    yield (
                        f"{key}: found {value!r}, but only RAFT uses it, and the method is "
                        f"{self.method}. Remove one of them."
                    )
