"""Tiny multimodal models from transformers, around a given text model's config."""

import transformers

_ENCODER = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
_SIGLIP = {**_ENCODER, "num_hidden_layers": 1, "image_size": 8, "patch_size": 4}
_QWEN = {"depth": 1, "hidden_size": 16, "intermediate_size": 16, "num_heads": 2, "patch_size": 2}
_GEMMA4 = {
    **_ENCODER,
    "num_hidden_layers": 1,
    "num_key_value_heads": 2,
    "head_dim": 8,
    "patch_size": 2,
    "position_embedding_size": 16,
    "use_clipped_linears": True,  # It stores scalars that are infinite.
}


def wrapped(model_type, text):
    """Return a random model of this `model_type` whose text model has the config `text`."""
    qwen = {**_QWEN, "out_hidden_size": text.hidden_size, "num_position_embeddings": 4}
    settings = {
        "gemma3": {"vision_config": _SIGLIP, "mm_tokens_per_image": 4},
        "gemma4": {"vision_config": _GEMMA4},
        "gemma4_unified": {
            "vision_config": {"mm_embed_dim": 16, "output_proj_dims": 16, "patch_size": 2}
        },
        "mistral3": {"vision_config": {**_SIGLIP, "head_dim": 8}, "image_token_index": 999},
        "muse_glimmer": {
            "vision_config": {
                **_ENCODER,
                "num_hidden_layers": 1,
                "patch_size": 2,
                "output_dim": 64,
            },
            "out_hidden_size": 64,
            "projector_hidden_size": 16,
        },
        "qwen3_vl": {"vision_config": {**qwen, "deepstack_visual_indexes": [0]}},
        "qwen3_5": {"vision_config": qwen},
        "qwen3_5_moe": {"vision_config": qwen},
    }[model_type]
    config = transformers.AutoConfig.for_model(
        model_type,
        text_config=text.to_dict(),
        tie_word_embeddings=text.tie_word_embeddings,
        **settings,
    )
    return transformers.AutoModelForImageTextToText.from_config(config)
