"""Corrects the entries of a `config.json` that trainers leave in a state that servers misread.

transformers chooses a model's class by `model_type`, but vLLM and llama.cpp by `architectures`.
"""

import re
from collections.abc import Mapping
from typing import Any

from megadistill.common.utils.text_config import TEXT_CONFIG, TIED, is_wrapper, text_config
from megadistill.models.architectures.families import WRAPPERS
from megadistill.models.architectures.positions import Json

ARCHITECTURES = "architectures"
CLASS_NAMES: Mapping[str, tuple[str, ...]] = {
    "llama": ("LlamaForCausalLM", "MistralForCausalLM"),
    "mistral": ("MistralForCausalLM", "LlamaForCausalLM", "MinistralForCausalLM"),
    "ministral": ("MinistralForCausalLM", "MistralForCausalLM"),
    "ministral3": ("Ministral3ForCausalLM", "MistralForCausalLM"),
    "mistral3": ("Mistral3ForConditionalGeneration",),
    "qwen2": ("Qwen2ForCausalLM",),
    "qwen2_moe": ("Qwen2MoeForCausalLM",),
    "qwen3": ("Qwen3ForCausalLM",),
    "qwen3_moe": ("Qwen3MoeForCausalLM",),
    "qwen3_vl": ("Qwen3VLForConditionalGeneration",),
    "qwen3_5": ("Qwen3_5ForConditionalGeneration", "Qwen3_5ForCausalLM"),
    "qwen3_5_text": ("Qwen3_5ForCausalLM",),
    "qwen3_5_moe": ("Qwen3_5MoeForConditionalGeneration", "Qwen3_5MoeForCausalLM"),
    "qwen3_5_moe_text": ("Qwen3_5MoeForCausalLM",),
    "phi3": ("Phi3ForCausalLM",),
    "smollm3": ("SmolLM3ForCausalLM",),
    "olmo2": ("Olmo2ForCausalLM",),
    "olmo3": ("Olmo3ForCausalLM",),
    "gemma3": ("Gemma3ForConditionalGeneration",),
    "gemma3_text": ("Gemma3ForCausalLM",),
    "gemma4": ("Gemma4ForConditionalGeneration", "Gemma4ForCausalLM"),
    "gemma4_text": ("Gemma4ForCausalLM",),
    "gemma4_unified": ("Gemma4UnifiedForConditionalGeneration", "Gemma4ForCausalLM"),
    "gemma4_unified_text": ("Gemma4UnifiedForCausalLM", "Gemma4ForCausalLM"),
    "idefics3": ("Idefics3ForConditionalGeneration",),
    "granite": ("GraniteForCausalLM",),
    "granitemoehybrid": ("GraniteMoeHybridForCausalLM",),
    "gpt_oss": ("GptOssForCausalLM",),
    "deepseek_v3": ("DeepseekV3ForCausalLM",),
    "glm4_moe_lite": ("Glm4MoeLiteForCausalLM",),
    "muse_glimmer": ("MuseGlimmerForConditionalGeneration", "MuseGlimmerForCausalLM"),
    "muse_glimmer_text": ("MuseGlimmerForCausalLM",),
    "nemotron_h": ("NemotronHForCausalLM",),
}
"""The class of each `model_type` in transformers, then others that vLLM runs as the same model."""

_FSDP_PREFIX = re.compile(r"^(FSDP)+(?=[A-Z])")
"""The class name prefix that FSDP2's `fully_shard` adds."""
_TRAINING_WRAPPER = re.compile(
    r"(Distributed|FullySharded)?DataParallel|OptimizedModule|DeepSpeedEngine"
    r"|PeftModel(ForCausalLM)?|AutoModelForCausalLM(WithValueHead)?"
)


def standard_config(config: Json) -> dict[str, Any]:
    """Return the config with a class name that servers know, and with unambiguous tying.

    The name of an unrelated class stays, because the model may really be of that class.
    """
    standard = dict(config)
    if names := _class_names(config):
        standard[ARCHITECTURES] = names
    if not is_wrapper(config):
        return standard
    if inner := _listed_names(config[TEXT_CONFIG]):  # llama.cpp prefers these.
        standard[TEXT_CONFIG] = {**config[TEXT_CONFIG], ARCHITECTURES: inner}
    # transformers 4 omits the wrapper's flag if it is true, but version 5 reads only that one.
    is_tied_inside = config.get(TIED) is None and text_config(config).get(TIED)
    if is_tied_inside and str(config.get("model_type")).startswith("qwen3"):
        standard[TIED] = True
    return standard


def _listed_names(config: Json) -> list[str]:
    names = config.get(ARCHITECTURES) or []
    listed = names if isinstance(names, list) else [names]
    return [_FSDP_PREFIX.sub("", str(name)) for name in listed]


def _class_names(config: Json) -> list[str]:
    names = _listed_names(config)
    model_type = str(config.get("model_type"))
    if (known := CLASS_NAMES.get(model_type)) is None:
        return names
    # A trainer that saves only the text model may keep the wrapper's name, or the reverse.
    related = [model_type]
    for name, wrapper in WRAPPERS.items():
        if model_type in (name, wrapper.family):
            related += [name, wrapper.family]
    aliases = {CLASS_NAMES[name][0].lower() for name in related}

    def corrected(name: str) -> str:
        is_alias = name.lower() in aliases or _TRAINING_WRAPPER.fullmatch(name)
        return known[0] if is_alias and name not in known else name

    return [*dict.fromkeys(map(corrected, names))] or [known[0]]
