"""Tiny models of the newer families, in sizes that vLLM's CPU build can run."""

from transformers import AutoConfig, AutoModelForCausalLM

from megadistill.commands.verify.small_run import make_models, word_settings
from tests.helpers.tiny import CHAT_TEMPLATE, make_bpe_tokenizer
from tests.helpers.wrappers import wrapped

VOCAB_SIZE = 320
CONTROLS = ("<|end|>", "<|system|>", "<|user|>", "<|assistant|>", "<|endoftext|>")
DELTA_NET = {
    "layer_types": ["linear_attention", "full_attention"],
    "linear_num_key_heads": 1,
    "linear_num_value_heads": 2,
    "linear_key_head_dim": 64,
    "linear_value_head_dim": 64,
    "rope_parameters": {
        "rope_type": "default",
        "mrope_section": [2, 1, 1],
        "mrope_interleaved": True,
    },
}
EXPERTS = {
    "num_experts": 4,
    "num_experts_per_tok": 2,
    "moe_intermediate_size": 64,
    "shared_expert_intermediate_size": 64,
    "tie_word_embeddings": False,
}
WINDOWS = {"layer_types": ["sliding_attention", "full_attention"], "sliding_window": 8}
GEMMA4 = {**WINDOWS, "global_head_dim": 64, "final_logit_softcapping": 2.0, "pad_token_id": 0}
SHARED = {
    "num_hidden_layers": 4,
    "layer_types": 2 * WINDOWS["layer_types"],
    "num_kv_shared_layers": 2,
    "hidden_size_per_layer_input": 8,
    "vocab_size_per_layer_input": VOCAB_SIZE,
}
GRANITE = {
    "hidden_size": 128,
    "embedding_multiplier": 6.0,
    "attention_multiplier": 0.2,
    "residual_multiplier": 0.6,
    "logits_scaling": 2.0,
}
GRANITE4 = {
    "layer_types": ["attention"] * 2,
    "position_embedding_type": "rope",
    "num_local_experts": 0,
    "num_experts_per_tok": 0,
    "shared_intermediate_size": 96,
}
YARN = {
    "rope_type": "yarn",
    "factor": 64.0,
    "original_max_position_embeddings": 8,
    "mscale": 1.0,
    "mscale_all_dim": 1.0,
    "llama_4_scaling_beta": 0.3,
}
MROPE = {"rope_type": "default", "mrope_section": [6, 5, 5], "mrope_interleaved": True}
SIGMOID = {
    "n_routed_experts": 4,
    "num_experts_per_tok": 2,
    "moe_intermediate_size": 64,
    "tie_word_embeddings": False,
}
LATENT = {
    **SIGMOID,
    "num_key_value_heads": 4,
    "first_k_dense_replace": 1,
    "q_lora_rank": 32,
    "kv_lora_rank": 512,  # vLLM's CPU kernel has only the published sizes.
    "qk_rope_head_dim": 64,
    "head_dim": 64,
    "qk_nope_head_dim": 32,
    "v_head_dim": 32,
}
MAMBA = {
    **SIGMOID,
    "hybrid_override_pattern": "M-*E",
    "moe_shared_expert_intermediate_size": 64,
    "mamba_num_heads": 4,
    "mamba_head_dim": 32,
    "n_groups": 2,
    "ssm_state_size": 32,
    "time_step_min": 1e-9,  # transformers 5.19, unlike 5.27 and vLLM, clamps steps to it
    "time_step_floor": 0.2,
}
GPT_OSS = {
    **WINDOWS,
    "num_local_experts": 4,
    "num_experts_per_tok": 2,
    "tie_word_embeddings": False,
    "rope_parameters": {
        "rope_type": "yarn",
        "factor": 64.0,
        "original_max_position_embeddings": 8,
        "beta_fast": 32.0,
        "beta_slow": 1.0,
        "truncate": False,
    },
}
GEMMA4_EXPERTS = {
    "enable_moe_block": True,
    "num_experts": 4,
    "top_k_experts": 2,
    "moe_intermediate_size": 64,
    "hidden_size_per_layer_input": 0,
}
MODELS = {
    "qwen3_5_moe": ("qwen3_5_moe", "qwen3_5_moe_text", DELTA_NET | EXPERTS),
    "qwen3_5": (None, "qwen3_5_text", DELTA_NET),
    "gemma3": ("gemma3", "gemma3_text", WINDOWS),
    "gemma4": ("gemma4", "gemma4_text", GEMMA4 | SHARED),
    "gemma4_unified": (
        "gemma4_unified",
        "gemma4_unified_text",
        GEMMA4 | {"attention_k_eq_v": True, "num_global_key_value_heads": 1},
    ),
    "qwen3_vl": ("qwen3_vl", "qwen3_vl_text", {"rope_parameters": MROPE}),
    "ministral3": ("mistral3", "ministral3", {"rope_parameters": YARN}),
    "qwen3_moe": (None, "qwen3_moe", EXPERTS | {"shared_expert_intermediate_size": 0}),
    "granite": (None, "granite", GRANITE),
    "granite4": (None, "granitemoehybrid", GRANITE | GRANITE4),
    "gpt_oss": (None, "gpt_oss", GPT_OSS),
    "deepseek_v3": (None, "deepseek_v3", LATENT | {"n_group": 2, "topk_group": 1}),
    "glm4_moe_lite": (None, "glm4_moe_lite", LATENT),
    "gemma4_moe": ("gemma4", "gemma4_text", GEMMA4 | GEMMA4_EXPERTS),
    "muse_glimmer": (
        "muse_glimmer",
        "muse_glimmer_text",
        {"sliding_window": 8, "tie_word_embeddings": False},
    ),
    "nemotron_h": (None, "nemotron_h", MAMBA | {"hybrid_override_pattern": "M-*-"}),
    "nemotron_h_moe": (None, "nemotron_h", MAMBA),
}
"""The wrapper, the text model's `model_type` and its settings."""


WITHOUT_CPU_KERNELS = ("nemotron_h_moe",)


def make(name):
    wrapper, family, settings = MODELS[name]
    small = {"hidden_size": 64, "num_hidden_layers": 2, "vocab_size": VOCAB_SIZE}
    config = AutoConfig.for_model(family, **word_settings() | small | settings)
    if wrapper:
        return wrapped(wrapper, config)
    return AutoModelForCausalLM.from_config(config)


def write_pair(name, directory):
    """Save two models of a family, `general` and `domain`."""
    make_models(directory, lambda: make(name))
    # transformers rebuilds the tokenizer of some families, which works only for a byte-level one.
    tokenizer = make_bpe_tokenizer(CONTROLS, chat_template=CHAT_TEMPLATE, eos_token=CONTROLS[0])
    for model in ("general", "domain"):
        tokenizer.save_pretrained(directory / model)
