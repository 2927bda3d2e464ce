"""The trainable architectures that the fit does not support. This module does not import torch."""

from megadistill.models.architectures.model_spec import ModelSpec, ModuleNames


def architecture_problem(spec: ModelSpec) -> str | None:
    """Say why a model cannot be fitted, or return None."""
    if spec.names == ModuleNames() and not spec.separate_gate:
        return None
    experts = " with experts" if spec.family.startswith("gemma4") else ""
    return f"The fit does not support {spec.family.removesuffix('_text')} models{experts}."
