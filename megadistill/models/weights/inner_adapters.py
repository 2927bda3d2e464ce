"""Notices a directory that looks fine-tuned, but holds a base model and a separate adapter.

verl's model merger saves a LoRA run in this way.
"""

from pathlib import Path

from megadistill.common.locate import BASE_SEPARATOR, locate
from megadistill.common.utils.model_files import ADAPTER_CONFIG, read_settings
from megadistill.common.utils.training_outputs import VERL_ADAPTER, inner_adapters
from megadistill.config.notices import warn_once
from megadistill.models.weights.same_weights import have_same_weights


def inner_adapter_problem(directory: Path) -> str | None:
    """Say why a model's weights lack an adapter in one of its subdirectories, or return None."""
    for found in inner_adapters(directory):
        # An adjusted copy links to the files of the directory that the user knows.
        linked = (found / ADAPTER_CONFIG).resolve().parent
        adapter = linked if linked.name == found.name else found
        name = read_settings(adapter / ADAPTER_CONFIG).get("base_model_name_or_path")
        base = _located(name)
        if base is not None and not have_same_weights(directory, base, sampled=True):
            continue
        advice = f"For the fine-tuned model, pass {adapter}{BASE_SEPARATOR}{adapter.parent}."
        is_copy = base is not None and not base.samefile(adapter.parent)
        if is_copy or not name or adapter.name == VERL_ADAPTER:
            return (
                f"{adapter.parent}: the adapter in {adapter.name}/ would be ignored, and the "
                f"weights beside it {'are' if base else 'may be'} only its base model's. {advice} "
                f"For the base model, pass the original, or move {adapter.name}/ elsewhere."
            )
        warn_once(
            f"{adapter.parent}: using these weights as they are. If they lack the adapter in "
            f"{adapter.name}/, pass {adapter}{BASE_SEPARATOR}{adapter.parent} instead."
        )
    return None


def _located(name: object) -> Path | None:
    """Return the directory of a base model, if its weights are on this machine."""
    try:
        base = locate("model", name if isinstance(name, str) else "", download=False)
    except ValueError:
        return None
    return base if any(base.glob("*.safetensors")) else None
