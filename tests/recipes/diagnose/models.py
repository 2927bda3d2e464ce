"""Tiny models for diagnoses."""

import json

import numpy as np
from safetensors.numpy import load_file, save_file

from tests.helpers.chat_templates import chat_tokenizer
from tests.helpers.tiny import write_model

SHAPE = {"num_hidden_layers": 1, "hidden_size": 64, "num_attention_heads": 2, "vocab_size": 384}


def write_letter_model(directory, letter, positions=8192):
    """Write a Llama with Qwen3's chat template whose next token is always `letter`."""
    tokenizer = chat_tokenizer("qwen3")
    settings = {"architectures": ["LlamaForCausalLM"], "eos_token_id": tokenizer.eos_token_id}
    write_model(directory, **SHAPE, **settings, max_position_embeddings=positions)
    tokenizer.save_pretrained(directory)
    weights = {k: np.array(v) for k, v in load_file(directory / "model.safetensors").items()}
    weights["model.embed_tokens.weight"][:] = 1
    weights["model.norm.weight"][:] = 1
    weights["lm_head.weight"][tokenizer.convert_tokens_to_ids(letter)] = 1
    save_file(weights, directory / "model.safetensors")
    return directory


def write_negating_adapter(directory, base):
    """Write a LoRA adapter, without a tokenizer, that makes the base model's letter least likely."""
    directory.mkdir()
    head = load_file(base / "model.safetensors")["lm_head.weight"]
    weights = {
        "base_model.model.lm_head.lora_A.weight": np.ones_like(head[:1]),
        "base_model.model.lm_head.lora_B.weight": -2 * head[:, :1],
    }
    save_file(weights, directory / "adapter_model.safetensors")
    settings = {"peft_type": "LORA", "r": 1, "lora_alpha": 1, "target_modules": ["lm_head"]}
    settings["base_model_name_or_path"] = str(base)
    (directory / "adapter_config.json").write_text(json.dumps(settings))
    return directory
