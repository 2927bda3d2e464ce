"""Readers for what an engine needs from a Hugging Face directory, without loading a tokenizer."""

import sys
from pathlib import Path
from typing import Any

from megadistill.common.utils.model_files import read_settings
from megadistill.common.utils.text_config import is_wrapper, text_config
from megadistill.config.schema import RunConfig
from megadistill.data.tokens.tokenizer_files import stop_ids
from megadistill.data.tokens.vocabularies import learned_stop_ids
from megadistill.models.architectures.families import parse_spec
from megadistill.models.convert.student_record import imitated_teachers
from megadistill.models.resolve import resolve_model, teacher_directory

SHAPE_KEYS = {"num_attention_heads", "num_hidden_layers", "hidden_size"}
"""The settings that the size of a KV cache is computed from. Older families name them otherwise."""


def read_model_config(path: Path) -> dict[str, Any]:
    """Read the text model's part of `config.json`. Raises `ValueError` if `path` has none."""
    file = path / "config.json"
    if not file.is_file():
        raise ValueError(f"student.path: {file} does not exist; expected a Hugging Face directory")
    return text_config(read_settings(file))


def eos_token_ids(path: Path) -> list[int]:
    """Collect the EOS token IDs from the model's config, generation config and tokenizer.

    Raises `ValueError` if there are none, since every response would run to the length limit.
    """
    read_model_config(path)  # It reports a missing config.
    if not (token_ids := stop_ids(path)):
        raise ValueError(f"{path}: no eos_token_id in config.json or generation_config.json")
    return sorted(token_ids)


def imitated_models(config: RunConfig) -> list[Path]:
    """Return the directories of the other models whose token IDs the student learns to write."""
    return [teacher_directory(teacher) for teacher in imitated_teachers(config)]


def student_stop_ids(config: RunConfig) -> list[int]:
    """Return the student's EOS token IDs, and those of any teacher that ends turns otherwise."""
    student = resolve_model(config.student.path)
    return sorted({*eos_token_ids(student), *learned_stop_ids(student, imitated_models(config))})


def kv_bytes_per_token(model_config: dict[str, Any], bytes_per_value: int) -> int:
    """Compute the KV cache size of one token in bytes, summed over all layers."""
    heads = model_config["num_attention_heads"]
    kv_heads = model_config.get("num_key_value_heads") or heads
    head_dim = model_config.get("head_dim") or model_config["hidden_size"] // heads
    layers: int = model_config["num_hidden_layers"]
    return 2 * layers * int(kv_heads) * int(head_dim) * bytes_per_value


def kv_cache_bytes(path: Path, num_tokens: int, bytes_per_value: int) -> int:
    """Compute an upper bound on the cache of a sequence that fills a whole number of blocks."""
    try:
        spec = parse_spec(read_settings(path / "config.json"))
    except ValueError:  # vLLM also runs families that cannot be trained.
        if not read_model_config(path).keys() >= SHAPE_KEYS:
            return sys.maxsize
        return num_tokens * kv_bytes_per_token(read_model_config(path), bytes_per_value)
    # vLLM gives all layers pages of the same size.
    per_layer = max(2 * own.num_kv_heads * own.head_dim for own in spec.layer_specs)
    per_layer *= num_tokens * bytes_per_value
    if spec.recurrent:  # A page holds at least a whole fp32 state, and the last is partly empty.
        per_layer += 2 * 4 * spec.recurrent.state_size
    return spec.num_layers * per_layer


def has_delta_net(path: Path) -> bool:
    """Return whether the model has Gated DeltaNet layers."""
    return "linear_num_key_heads" in read_model_config(path)


def is_recurrent(path: Path) -> bool:
    """Return whether the model has Gated DeltaNet or Mamba-2 layers."""
    return has_delta_net(path) or read_model_config(path).get("model_type") == "nemotron_h"


def has_multimodal_class(path: Path) -> bool:
    """Return whether vLLM imports multimodal code for a model, as it does for any Qwen3.5."""
    config = read_settings(path / "config.json")
    return is_wrapper(config) or (bool(config) and has_delta_net(path))
