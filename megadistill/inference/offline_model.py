"""A model in an offline engine. All batch generation starts and stops its engine here."""

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Self

from megadistill.data.tokens.tokenizer import read_tokenizer
from megadistill.data.tokens.vocabularies import Vocabulary
from megadistill.inference.backend.model_files import eos_token_ids
from megadistill.inference.backend.vllm_arguments import EngineSettings, vllm_arguments
from megadistill.inference.engine import start_batch_engine
from megadistill.inference.requests import BatchRequest, BatchResponse, SamplingParams
from megadistill.inference.thought_limits import generate_with_thoughts
from megadistill.models.architectures.families import is_supported
from megadistill.models.architectures.quantization import declared_quantization

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

IGNORED_KEYS = {"_name_or_path", "dtype", "pad_token_id", "transformers_version", "use_cache"}
"""The keys of `config.json` that fine-tuning often changes, and that do not affect an engine."""


class OfflineModel:
    """A running engine and its model's tokenizer. Leaving a `with` block stops the engine.

    A `reloadable` one can serve, in turn, several models that differ only in their weights.
    """

    def __init__(
        self,
        settings: EngineSettings,
        tokenizer: PreTrainedTokenizerBase | None = None,
        *,
        reloadable: bool = False,
    ) -> None:
        self.settings = settings
        self.engine = start_batch_engine(settings, reloadable=reloadable)
        self._tokenizer = tokenizer

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.engine.close()

    @property
    def tokenizer(self) -> PreTrainedTokenizerBase:
        """The current model's tokenizer. Unless the caller passed it, it is read on first use."""
        if self._tokenizer is None:
            self._tokenizer = read_tokenizer(self.settings.model)
        return self._tokenizer

    def sample(
        self, requests: Iterable[BatchRequest], sampling: SamplingParams
    ) -> list[BatchResponse]:
        """Return the responses in the order of their keys."""
        return sorted(self.engine.generate(requests, sampling), key=lambda response: response.key)

    def stream(
        self, requests: Iterable[BatchRequest], sampling: SamplingParams, thinking_tokens: int
    ) -> Iterator[tuple[Sequence[int], BatchResponse]]:
        """Yield each prompt and its response, which may have `thinking_tokens` if it thinks."""
        return generate_with_thoughts(
            self.engine, self.tokenizer, requests, sampling, thinking_tokens
        )

    def can_load(self, settings: EngineSettings) -> bool:
        """Return whether the engine would answer as a new one with these settings does."""
        if not differ_only_in_weights(self.settings, settings):
            return False
        # A diverged model leaves NaNs in the KV cache, which an attention mask does not hide.
        return all(map(math.isfinite, self.engine.next_tokens([0]).values()))

    def load(self, settings: EngineSettings) -> None:
        """Switch to a model that `can_load` accepts, unless it is already loaded."""
        if settings != self.settings:
            self.engine.load_weights(settings.model)
            self.settings = settings
            self._tokenizer = None


def differ_only_in_weights(first: EngineSettings, second: EngineSettings) -> bool:
    """Return whether two engines have the same limits, architecture, vocabulary and stop tokens."""
    if replace(first, model=second.model) != second:
        return False
    if any(declared_quantization(s.model) or not is_supported(s.model) for s in (first, second)):
        return False
    return _description(first) == _description(second)


def _description(settings: EngineSettings) -> tuple[object, ...]:
    # It fills in defaults, and translates the keys that older versions of transformers wrote.
    from transformers import AutoConfig  # noqa: PLC0415 - slow to import

    model = settings.model
    config = _relevant(AutoConfig.from_pretrained(model).to_dict())
    return config, vllm_arguments(settings), eos_token_ids(model), Vocabulary.read(model).ids


def _relevant(config: dict[str, Any]) -> dict[str, Any]:
    return {
        key: _relevant(value) if isinstance(value, dict) else value
        for key, value in config.items()
        if key not in IGNORED_KEYS
    }
