"""Sets a refinement's length limits for thoughts, and stops it if most thoughts are truncated."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from megadistill.config.fields import Config
from megadistill.config.refine import FusionConfig, RefineConfig, RewriteConfig
from megadistill.data.tokens.thoughts import split_thought
from megadistill.inference.backend.vllm_arguments import EngineSettings
from megadistill.inference.blocks import Row
from megadistill.inference.thought_limits import are_most, thinking_limit, with_thinking_context

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

EARLY_COUNT = 64
EARLY_FRACTION = 0.9
"""A shard stops before its end once this fraction of at least `EARLY_COUNT` responses was cut."""


def limit_of(settings: Config, key: str, thinking_max_tokens: int | None) -> int:
    """Return the length limit of a response that thinks, where others get `settings.key`."""
    default = type(settings).model_fields[key].default
    return thinking_limit(getattr(settings, key), default, thinking_max_tokens)


def rewriter_engine(
    usual: EngineSettings,
    tokenizer: PreTrainedTokenizerBase,
    settings: RewriteConfig,
    thinking_max_tokens: int | None,
) -> EngineSettings:
    """Lengthen the context of the rewriting model's engine for its thoughts."""
    context = None
    if thinking_max_tokens is not None:
        context = settings.max_prompt_tokens + thinking_max_tokens
    elif limit_of(settings, "max_tokens", None) == settings.max_tokens:
        return usual
    return with_thinking_context(
        usual, tokenizer, enable_thinking=settings.enable_thinking, context=context
    )


def is_cut_rewrite(row: Row) -> bool:
    """Return whether a row of the rewrite stage was truncated inside its thought."""
    return row["reason"] == "cut" and split_thought(row["written"]).is_unfinished


def is_cut_candidate(candidate: Row) -> bool:
    """Return whether a fusion attempt was truncated before its answer began."""
    return candidate["fault"] == "cut" and not candidate["text"]


@dataclass(slots=True)
class CutThoughts:
    """Counts a stage's responses, and those that were truncated inside their thought."""

    settings: RewriteConfig | FusionConfig
    thinking_max_tokens: int | None
    count: int = 0
    num_cut: int = 0

    def add(self, *, is_cut: bool) -> None:
        self.count += 1
        self.num_cut += is_cut

    def check_early(self) -> None:
        """Raise `ValueError` if the responses so far leave little doubt that `check` will."""
        if self.count >= EARLY_COUNT and self.num_cut >= EARLY_FRACTION * self.count:
            self.check()

    def check(self) -> None:
        """Raise `ValueError` if most responses were cut."""
        if not are_most(self.num_cut, self.count):
            return
        if isinstance(self.settings, RewriteConfig):
            stage = "rewrite"
            context = "on a CPU, also engine.kv_cache_gib"
            switch = "rewrite.enable_thinking"
        else:
            stage = "fusion"
            context = "if the model is served, also its max_model_len"
            switch = f"models.{self.settings.model}.extra_body.chat_template_kwargs.enable_thinking"
        limit = limit_of(self.settings, "max_tokens", self.thinking_max_tokens)
        key = f"{stage}.max_tokens" if limit == self.settings.max_tokens else "thinking_max_tokens"
        raise ValueError(
            f"{stage}: {self.num_cut} of {self.count} responses were truncated inside their "
            f"thought. Set {key} to more than {limit} ({context}), or set {switch} to false."
        )


def check_thoughts(provenance: Sequence[Row], config: RefineConfig) -> None:
    """Raise `ValueError` if most rewrites or most fusion attempts end inside their thought."""
    rewrites = CutThoughts(config.rewrite, config.thinking_max_tokens)
    for row in provenance:
        if row["written"] is not None:
            rewrites.add(is_cut=is_cut_rewrite(row))
    rewrites.check()
    if config.fusion is not None:
        attempts = CutThoughts(config.fusion, config.thinking_max_tokens)
        for row in provenance:
            for candidate in row["candidates"] or ():
                attempts.add(is_cut=is_cut_candidate(candidate))
        attempts.check()
