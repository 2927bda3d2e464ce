"""One offline engine that serves, in turn, several models that differ only in their weights."""

import math
from dataclasses import replace
from typing import Any

from megadistill.convert.families import is_supported
from megadistill.convert.quantization import declared_quantization
from megadistill.data.tokens.vocabularies import Vocabulary
from megadistill.inference.engine import BatchEngine, start_batch_engine
from megadistill.rollout.backend.model_files import eos_token_ids
from megadistill.rollout.backend.vllm_arguments import EngineSettings, vllm_arguments

IGNORED_KEYS = {"_name_or_path", "dtype", "pad_token_id", "transformers_version", "use_cache"}
"""The keys of `config.json` that fine-tuning often changes, and that do not affect an engine."""


class SharedEngine:
    """Starts an engine for the first model, and loads the weights of later models into it."""

    def __init__(self, settings: EngineSettings, *, reloadable: bool) -> None:
        self._settings = settings
        self._engine = start_batch_engine(settings, reloadable=reloadable)

    def can_serve(self, settings: EngineSettings) -> bool:
        """Return whether the engine would answer as a new one with these settings does."""
        if not differ_only_in_weights(self._settings, settings):
            return False
        # A diverged model leaves NaNs in the KV cache, which an attention mask does not hide.
        return all(map(math.isfinite, self._engine.next_tokens([0]).values()))

    def serve(self, settings: EngineSettings) -> BatchEngine:
        """Return the engine with the weights of the first model, or of one that it can serve."""
        if settings != self._settings:
            self._engine.load_weights(settings.model)
            self._settings = settings
        return self._engine

    def close(self) -> None:
        """Stop vLLM's workers."""
        self._engine.close()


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
