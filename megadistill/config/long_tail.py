"""The settings of rollout engines that reduce the cost of long responses."""

from collections.abc import Iterator
from typing import Annotated, Literal

from pydantic import Field

from megadistill.config.fields import Config, PositiveInt, added_setting
from megadistill.config.inference import EngineConfig
from megadistill.config.vllm_options import VllmOptions


class LoopConfig(Config):
    """The definition of a loop, for `rollout.stop_loops`."""

    max_period: PositiveInt = 128
    """Length of the longest repeated passage to detect, in tokens. The check takes CPU time in
    proportion to it, for every sampled token.
    """
    repeats: Annotated[int, Field(ge=2)] = 8
    """Number of consecutive, exact copies that make a loop. A short passage needs more copies: a
    loop always spans more than `repeats` x `max_period` / 2 tokens.
    """


class SpeculativeConfig(Config):
    """Speculative decoding: a draft proposes tokens, and the student verifies them."""

    method: Literal["eagle3", "draft_model", "ngram", "mtp"]
    """The source of draft tokens: an EAGLE-3 head, a small model with the student's vocabulary, or
    earlier n-grams of the same sequence. `mtp` is rejected, because its layers are not trained.
    """
    path: str | None = None
    """The EAGLE-3 head or the draft model, written like `student.path`. It is not trained."""
    tokens: Annotated[int, Field(ge=1, le=128)] = 3
    """Number of draft tokens per decoding step."""

    def contradictions(self) -> Iterator[str]:
        if self.method == "mtp":
            yield (
                "method: found mtp, but megadistill neither trains multi-token prediction layers "
                "nor sends them to the engines. Use eagle3 or draft_model."
            )
        elif self.method == "ngram" and self.path is not None:
            yield f"path: found {self.path!r}, but method ngram uses no model. Remove it."
        elif self.method != "ngram" and not self.path:
            yield f"path: missing; method {self.method} needs the draft's weights"


class LongTailConfig(EngineConfig):
    """An engine's resources, and the settings that only rollout engines have."""

    stop_loops: bool = added_setting(False)
    """Whether to stop a response that keeps repeating itself. It is then trained on like a
    truncated one, and has the finish reason `loop`.
    """
    loops: LoopConfig = added_setting(LoopConfig())
    kv_cache_dtype: Literal["auto", "fp8"] = added_setting("auto")
    """Precision of the KV cache. `auto` is the model's. `fp8` holds twice as many tokens as bf16,
    and increases the mismatch between the engines' and the trainer's log-probs.
    """
    speculative: SpeculativeConfig | None = added_setting(None)
    """Speculative decoding. It does not change the distribution of the responses."""
    prefix_caching: bool = added_setting(False)
    """Whether requests with a common prefix share its KV cache until the next weight update. This
    changes how prompts are batched, and so the rounding. `replay_routing` and environments enable
    it too.
    """
    vllm_options: VllmOptions = added_setting({})
    """Additional arguments for vLLM's `EngineArgs`, such as `{max_num_batched_tokens: 16384}`.
    Those that megadistill sets or depends on are rejected.
    """
