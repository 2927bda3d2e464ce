"""Checks that vLLM can serve an adapter of these models. This module does not import torch."""

from pathlib import Path

from megadistill.common.locate import TOKENIZER_FILES, locate
from megadistill.common.utils.model_files import ADAPTER_CONFIG
from megadistill.config.lora import ATTENTION, DELTA_NET, MLP
from megadistill.data.tokens.vocabularies import Vocabulary, describe_tokens
from megadistill.models.architectures.families import read_spec
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.architectures.shapes import Shape, tensor_shapes
from megadistill.models.computation import computation_problem
from megadistill.models.resolve import resolve_model
from megadistill.recipes.fit.supported import architecture_problem

ADAPTER_DIR = "adapter"
MODULES = (
    *ATTENTION,
    *MLP,
    *DELTA_NET,
    "qkv_proj",
    "gate_up_proj",
    "input_linear",
    "output_linear",
)
"""The linear layers that get adapters. Phi-3 and Granite 4 have the fused ones at the end."""


def adapter_shapes(spec: ModelSpec) -> dict[str, Shape]:
    """Return the shape of each layer that gets an adapter, by the plain name of its module."""
    modules = {name.removesuffix(".weight"): shape for name, shape in tensor_shapes(spec).items()}
    return {name: shape for name, shape in modules.items() if name.rpartition(".")[2] in MODULES}


def adapted_modules(spec: ModelSpec) -> set[str]:
    """Return those of them whose adapters may differ from zero."""
    # vLLM copies these keys' weights to the values, but would not copy their adapters.
    shared = {
        f"model.layers.{index}.self_attn.k_proj"
        for index, layer in enumerate(spec.layer_specs)
        if layer.mixer == "keys_as_values"
    }
    return adapter_shapes(spec).keys() - shared


def adapter_problem(specialist: str, base: str) -> str | None:
    """Return why no adapter on `base` can act like a model made from `specialist`, or None.

    The models are named as in a config. Weights are downloaded only to merge an adapter.
    """
    advice = "Leave the option out, and serve the full model."
    own, other = (Vocabulary.read(_without_weights(name)) for name in (specialist, base))
    if problem := architecture_problem(read_spec(other.directory)):
        return f"adapter_rank: {problem} {advice}"
    if read_spec(other.directory).mixture:
        return f"adapter_rank: {base} is a mixture of experts, which is not supported. {advice}"
    if tokens := own.new_tokens(other):
        return (
            f"adapter_rank: the specialist has tokens that the base model lacks "
            f"({describe_tokens(tokens)}), and vLLM serves no adapter that adds tokens. {advice}"
        )
    if problem := computation_problem(own.directory, other.directory):
        return f"adapter_rank: an adapter cannot change its base model's config. {problem}"
    return None


def _without_weights(name: str) -> Path:
    is_adapter = (locate("model", name, files=TOKENIZER_FILES) / ADAPTER_CONFIG).is_file()
    return resolve_model(name, files=None if is_adapter else TOKENIZER_FILES)
