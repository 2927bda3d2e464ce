"""Compares megadistill's reading of a `config.json` with that of the installed transformers.

Both functions are for `config_checks.also_comparing`, and import transformers on first use.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import fields
from pathlib import Path
from typing import TYPE_CHECKING, Any

from megadistill.common.utils.imports import explained_imports
from megadistill.common.utils.model_files import read_settings
from megadistill.common.utils.own_process import importing_transformers
from megadistill.common.utils.text_config import TEXT_CONFIG, TIED, is_wrapper, text_config
from megadistill.models.architectures.families import parse_spec
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.architectures.positions import Json

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

_UNDECLARED = (
    *("model_type", "head_dim", "per_layer_config", "is_causal"),
    *("num_nextn_predict_layers", "first_k_dense_replace"),
)
"""The settings that the models of transformers or vLLM read, but that a config may not declare."""


def reading_differences(directory: Path) -> Iterator[str]:
    """Yield a message if transformers rejects a supported model's config or reads another model."""
    config = read_settings(directory / "config.json")
    ours = parse_spec(config)
    try:
        theirs = _declared_settings(_load_config(directory), has_head=not ours.tied_embeddings)
    except ImportError:
        raise
    except Exception as error:  # noqa: BLE001 - its validators raise many types
        yield f"transformers rejects it: {_one_line(error)}"
        return
    try:
        difference = _difference(ours, parse_spec(theirs))
    except ValueError as error:
        difference = f"transformers reads it as an unsupported model ({error})"
    if difference is None:
        return
    if ignored := _ignored_keys(config, theirs, ours):
        advice = f"It ignores {', '.join(ignored)} in this family, so delete that."
    else:
        advice = "State that setting once, in the form that `save_pretrained` writes."
    yield f"{difference}. {advice}"


def construction_errors(directory: Path) -> Iterator[str]:
    """Yield a message if transformers cannot build the text model. No weights are allocated."""
    with importing_transformers():
        import torch  # noqa: PLC0415 - slow to import
        from transformers import AutoModel  # noqa: PLC0415

    text = _load_config(directory).get_text_config()
    try:
        with explained_imports(), torch.device("meta"):
            AutoModel.from_config(text, attn_implementation="eager", trust_remote_code=False)  # type: ignore[no-untyped-call]
    except ImportError:
        raise
    except Exception as error:  # noqa: BLE001 - a model's constructor may raise anything
        yield f"transformers cannot build a model from it: {_one_line(error)}"


def _load_config(directory: Path) -> PreTrainedConfig:
    with importing_transformers():
        from transformers import AutoConfig  # noqa: PLC0415 - imports torch, which takes seconds

    with explained_imports():  # transformers imports the model's classes only now.
        config: PreTrainedConfig = AutoConfig.from_pretrained(directory, trust_remote_code=False)
    return config


def _declared_settings(config: PreTrainedConfig, *, has_head: bool) -> dict[str, Any]:
    """Return the settings that transformers derived, without the keys that it merely carries."""
    text = config.get_text_config()
    # The models call this too, which folds in some top-level keys.
    text.standardize_rope_params()  # type: ignore[no-untyped-call]
    declared = {field.name for field in fields(text)}
    declared |= {*text.attribute_map.values(), *_UNDECLARED}
    settings = {key: value for key, value in text.to_dict().items() if key in declared}
    if text is config:
        return settings
    # Only the wrapper's flag counts, and it yields to a stored LM head.
    is_tied = getattr(config, TIED, False) and not has_head
    return {"model_type": config.model_type, TEXT_CONFIG: settings | {TIED: bool(is_tied)}}


def _difference(ours: ModelSpec, theirs: ModelSpec) -> str | None:
    """Describe the first field in which two readings differ."""
    for field in fields(ModelSpec):
        own, other = getattr(ours, field.name), getattr(theirs, field.name)
        # transformers calls a Mistral model with `layer_types` a Ministral model.
        if own == other or {own, other} == {"mistral", "ministral"}:
            continue
        subject = field.name
        if isinstance(own, tuple) and len(own) == len(other):
            layer = next(n for n in range(len(own)) if own[n] != other[n])
            subject = f"{field.name} of layer {layer}"
            own, other = own[layer], other[layer]
        return f"megadistill reads its {subject} as {own}, but transformers as {other}"
    return None


def _ignored_keys(config: Json, theirs: Json, ours: ModelSpec) -> list[str]:
    """Return the keys that change our reading, but that transformers does not use."""
    text = config[TEXT_CONFIG] if is_wrapper(config) else config
    ignored = []
    # transformers moves the RoPE settings into `rope_parameters`.
    for key in sorted(text.keys() - text_config(theirs).keys() - {"rope_theta", "rope_scaling"}):
        rest = {name: value for name, value in text.items() if name != key}
        with suppress(ValueError):
            if parse_spec({**config, TEXT_CONFIG: rest} if is_wrapper(config) else rest) == ours:
                continue
        ignored.append(key)
    return ignored


def _one_line(error: Exception) -> str:
    return f"{type(error).__name__}: {' '.join(str(error).split())}"
