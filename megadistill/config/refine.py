"""The configuration of `megadistill refine`: RAFT's stage 1, from raw answers to refined ones."""

from collections.abc import Iterator
from typing import Annotated, Literal

from pydantic import Field

from megadistill.config.fields import (
    Config,
    Fraction,
    PositiveInt,
    Temperature,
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


class InputConfig(RowConfig):
    """Questions with raw answers, and which fields hold them."""

    path: str
    """Files as in `data.pools.NAME.sources` of a run, or `packaged:NAME` of `megadistill/data/sets`."""
    format: RowFormat = "auto"
    id: str | None = "id"
    limit: PositiveInt | None = None
    """Use only the first `limit` rows."""
    max_characters: PositiveInt = 100_000
    """Records that are longer keep their answer and are not rewritten."""


class RefineShardsConfig(ShardsConfig):
    """How a refinement is divided."""

    fusion: PositiveInt = 1
    """Shards of fusion; each serves the models of kind `serve` for itself."""


class RewriteConfig(Config):
    """Eq. (1): the original instruct model writes each answer anew, with the answer before it."""

    model: str
    """The original instruct model; paths as in `student.path` of a run."""
    precision: Literal["bf16", "fp32"] = "bf16"
    template: str = "packaged:rewrite-v1"
    """Prompt template: a file, or `packaged:NAME` of `megadistill/inference/templates`."""
    temperature: Temperature = 0.7
    top_p: Fraction = 0.95
    max_tokens: PositiveInt = 1024
    """Cap on the tokens of one rewrite; a rewrite cut by it is rejected."""
    max_prompt_tokens: PositiveInt = 3072
    """Records whose prompt is longer keep their answer."""
    enable_thinking: bool | None = None
    """For chat templates that know it; absent: as the template has it. Thoughts count against `max_tokens`."""
    reject_phrases: list[str] = Field(default_factory=lambda: list(REJECTED_PHRASES))
    """A rewrite that has one of these in it, in any case, is rejected."""
    reject_openings: list[str] = Field(default_factory=lambda: ["Your turn"])
    """A rewrite that begins with one of these, in any case, is rejected."""
    check_final_answer: bool = True
    """Where the answer ends in one that can be checked (a number after `####`, a box, `Final answer:
    C`), a rewrite with another is rejected."""


class FilterConfig(Config):
    """Eq. (2)-(3): a rewrite must say what the answer said."""

    encoder: str = "sentence-transformers/all-MiniLM-L6-v2"
    """Model for sentence-transformers: a directory or a hub name. Similarities of two encoders do not
    compare: match the pass rate."""
    tau: Annotated[float, Field(ge=-1, le=1)] = 0.8
    """Least cosine similarity, itself included, at which a rewrite is kept."""
    window: PositiveInt | None = None
    """Tokens of one chunk of a long text; absent: as many as the encoder reads."""
    batch_size: PositiveInt = 64
    """Chunks that the encoder reads at once."""


class FusionConfig(Config):
    """Eq. (4): a strong model fuses answer and rewrite; judges choose among its attempts."""

    model: str
    """Name in `models` of the one that fuses."""
    judges: list[str]
    """Names in `models`."""
    template: str = "packaged:fuse-v1"
    judge_template: str = "packaged:judge-v1"
    rounds: PositiveInt = 3
    """Most attempts."""
    accept: Score = 0.8
    """Mean score, itself included, at which no further attempt is made."""
    temperature: Temperature = 0.7
    top_p: Fraction = 1.0
    max_tokens: PositiveInt = 2048
    judge_temperature: Temperature = 0.0
    judge_max_tokens: PositiveInt = 1024
    judge_tries: PositiveInt = 2
    """How often a judge is asked until its answer has a score."""

    def contradictions(self) -> Iterator[str]:
        if not self.judges or len(set(self.judges)) < len(self.judges):
            yield f"judges: found {self.judges}, expected at least one, each once"


class DiagnoseConfig(Config):
    """What is measured on the result, on a sample of its changed records."""

    sample: PositiveInt = 512
    """Records measured."""
    base_max_tokens: PositiveInt = 512
    """Cap on the base model's own answers."""
    examples: PositiveInt = 5
    """Worst and best records shown side by side."""


class RefineConfig(StagedConfig):
    """One refinement; `megadistill refine` takes exactly this."""

    input: InputConfig
    rewrite: RewriteConfig
    engine: EngineConfig = Field(default_factory=EngineConfig)
    """The rewriting engine of each shard."""
    filter: FilterConfig = Field(default_factory=FilterConfig)
    models: dict[str, ChatModelConfig] = Field(default_factory=dict)
    """What fuses and judges, by name."""
    fusion: FusionConfig | None = None
    """Absent: a rewrite that passes the filter is the refined answer."""
    diagnose: DiagnoseConfig | None = Field(default_factory=DiagnoseConfig)
    """Absent: no diagnostics."""
    shards: RefineShardsConfig = Field(default_factory=RefineShardsConfig)

    def contradictions(self) -> Iterator[str]:
        if self.fusion is not None:
            used = [("model", self.fusion.model), *(("judges", j) for j in self.fusion.judges)]
            for key, name in used:
                if name not in self.models:
                    yield f"fusion.{key}: found {name!r}, expected one of {sorted(self.models)}"
