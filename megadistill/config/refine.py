"""The configuration of `megadistill refine`, which is RAFT's first stage: refining answers."""

from collections.abc import Iterator
from typing import Annotated, Literal

from pydantic import Field

from megadistill.config.documents import DEFAULT_CHECKER
from megadistill.config.fields import (
    Config,
    Fraction,
    NaturalInt,
    PositiveInt,
    Temperature,
    added_setting,
)
from megadistill.config.inference import ChatModelConfig, EngineConfig
from megadistill.config.rows import RowConfig, RowFormat
from megadistill.config.staged import ShardsConfig, StagedConfig

Score = Annotated[float, Field(ge=0, le=1)]

REJECTED_PHRASES = (
    "reference answer",
    "your response",
    "my response",
    "your own response",
    "now it's your turn",
)
DEFAULT_ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
MULTILINGUAL_ENCODER = "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2"


class InputConfig(RowConfig):
    """The input questions and their original answers."""

    path: str
    """Input files, as in a run's `data.pools.NAME.sources`, or `packaged:NAME` for a set that ships
    with megadistill.
    """
    format: RowFormat = "auto"
    id: str | None = "id"
    limit: PositiveInt | None = None
    """Use only the first `limit` rows."""
    max_characters: PositiveInt = 100_000
    """Longer records keep their original answer and are not rewritten."""
    reasoning: Literal["skip", "keep", "drop"] = added_setting("skip")
    """The handling of answers that have reasoning (`reasoning_content` or a thought in the text).

    `skip` leaves them unchanged. `keep` refines the answer and pairs it with the original
    reasoning, which no stage checks against it. `drop` refines the answer and leaves the reasoning
    only in the `original` column.
    """


class RefineShardsConfig(ShardsConfig):
    """How a refinement is divided into shards."""

    fusion: PositiveInt = 1
    """Number of fusion shards. Each starts its own copy of the models of kind `serve`."""


class RewriteConfig(Config):
    """Rewriting (RAFT, Eq. 1): the instruct model restates each answer in its own words."""

    model: str
    """The original instruct model, written like a run's `student.path`."""
    precision: Literal["bf16", "fp32"] = "bf16"
    """Compute precision."""
    template: str = "packaged:rewrite-v1"
    """Prompt template: a file, or `packaged:NAME` for one in `megadistill/inference/templates`."""
    temperature: Temperature = 0.7
    """Sampling temperature."""
    top_p: Fraction = 0.95
    """Nucleus sampling threshold."""
    max_tokens: PositiveInt = 1024
    """Maximum length of a rewrite, in tokens. Truncated rewrites are rejected."""
    max_prompt_tokens: PositiveInt = 3072
    """Records with a longer prompt keep their original answer."""
    enable_thinking: bool | None = None
    """Passed to chat templates that support it. Defaults to the template's own behavior. Reasoning
    tokens count toward `max_tokens`, or toward `thinking_max_tokens` where that applies.
    """
    reject_phrases: list[str] = Field(default_factory=lambda: list(REJECTED_PHRASES))
    """Reject rewrites that contain one of these phrases, ignoring case."""
    reject_openings: list[str] = Field(default_factory=lambda: ["Your turn"])
    """Reject rewrites that start with one of these phrases, ignoring case."""
    check_final_answer: bool = True
    """Keep the original answer if the new one changes its final answer, a number or its unit, code,
    a link or the script, or plainly negates a sentence. This also applies to fused answers.
    """


class FilterConfig(Config):
    """The semantic filter (RAFT, Eqs. 2 and 3): a rewrite must mean the same as the original."""

    encoder: str | None = None
    """A sentence-transformers model, as a directory or a Hub name. Defaults to
    `sentence-transformers/all-MiniLM-L6-v2` or, if any answer is not in Latin letters, to
    `sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2`. Similarities are not comparable
    between encoders, so adjust `tau` to match the pass rate when you change it.
    """
    tau: Annotated[float, Field(ge=-1, le=1)] = 0.8
    """Keep a rewrite if its cosine similarity to the original is at least this."""
    window: PositiveInt | None = None
    """Chunk length for long texts, in tokens. Defaults to the encoder's maximum."""
    batch_size: PositiveInt = 64
    """Number of chunks encoded at once."""
    checker: str | None = added_setting(DEFAULT_CHECKER)
    """The natural language inference model that checks, unless there are judges, that a rewrite and
    its original entail each other. It is a Hub name or a directory, and needs the label
    `entailment`. With null, a rewrite that says the opposite can become the refined answer.
    """
    min_entailment: Score = added_setting(0.5)
    """The checker's probability of entailment that every sentence of both texts must reach."""


class FusionConfig(Config):
    """Fusion (RAFT, Eq. 4): a strong model merges answer and rewrite, and judges score it."""

    model: str
    """Name in `models` of the fusion model."""
    judges: list[str]
    """Names in `models` of the judges."""
    template: str = "packaged:fuse-v1"
    """Prompt template for fusion."""
    judge_template: str = "packaged:judge-v1"
    """Prompt template for the judges."""
    rounds: PositiveInt = 3
    """Maximum number of fusion attempts per record."""
    accept: Score = 0.8
    """Stop as soon as an attempt reaches `min_score` and its mean score is at least this."""
    min_score: Score = added_setting(0.7)
    """The score that every judge must give an attempt before it can replace the original answer."""
    temperature: Temperature = 0.7
    """Sampling temperature of the fusion model."""
    top_p: Fraction = 1.0
    """Nucleus sampling threshold of the fusion model."""
    max_tokens: PositiveInt = 2048
    """Maximum length of a fused answer, in tokens."""
    judge_temperature: Temperature = 0.0
    """Sampling temperature of the judges."""
    judge_max_tokens: PositiveInt = 1024
    """Maximum length of a judge's reply, in tokens."""
    judge_tries: PositiveInt = 2
    """Maximum number of times to ask a judge for a reply that contains a score."""

    def contradictions(self) -> Iterator[str]:
        if not self.judges or len(set(self.judges)) < len(self.judges):
            yield f"judges: found {self.judges}, expected at least one and no duplicates"


class DiagnoseConfig(Config):
    """Diagnostics, which are measured on a sample of the records that changed."""

    sample: PositiveInt = 512
    """Number of records to measure."""
    base_max_tokens: PositiveInt = 512
    """Maximum length of the base model's own answers, in tokens."""
    examples: PositiveInt = 5
    """Number of best and worst records to show side by side."""


class RefineConfig(StagedConfig):
    """The configuration of one refinement, as read by `megadistill refine`."""

    input: InputConfig
    rewrite: RewriteConfig
    engine: EngineConfig = Field(default_factory=EngineConfig)
    """The rewriting engine of each shard."""
    filter: FilterConfig = Field(default_factory=FilterConfig)
    models: dict[str, ChatModelConfig] = Field(default_factory=dict)
    """The fusion and judge models, by name."""
    fusion: FusionConfig | None = None
    """Without this section, a rewrite that passes the filter and its checker is the answer."""
    diagnose: DiagnoseConfig | None = Field(default_factory=DiagnoseConfig)
    """Set to null to skip the diagnostics."""
    shards: RefineShardsConfig = Field(default_factory=RefineShardsConfig)
    thinking_max_tokens: NaturalInt | None = added_setting(None)
    """Maximum tokens of any model's response that thinks, wherever the usual limit is lower. If
    unset, it is 16384, except where you have changed the usual limit, and the rewriter's context
    holds 8192 tokens.
    """

    def contradictions(self) -> Iterator[str]:
        if self.fusion is not None:
            used = [("model", self.fusion.model), *(("judges", j) for j in self.fusion.judges)]
            for key, name in used:
                if name not in self.models:
                    yield f"fusion.{key}: found {name!r}, expected one of {sorted(self.models)}"
