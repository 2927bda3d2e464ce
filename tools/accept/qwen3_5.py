"""A small random Qwen3.5 with the published head sizes, its processor, and prompts with images."""

import inspect
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import transformers
from PIL import Image

from megadistill.commands.verify.small_run import WORDS, make_bpe_tokenizer, make_models

CONTROLS = ("<|im_end|>", "<|im_start|>", "<|endoftext|>")
IMAGE_TOKENS = {
    "image_token": "<|image_pad|>",
    "video_token": "<|video_pad|>",
    "vision_start_token": "<|vision_start|>",
    "vision_end_token": "<|vision_end|>",
}
TEMPLATE = (
    "{% for message in messages %}<|im_start|>{{ message['role'] + '\n' }}"
    "{% if message['content'] is string %}{{ message['content'] }}{% else %}"
    "{% for part in message['content'] %}{% if part['type'] == 'text' %}{{ part['text'] }}"
    "{% else %}<|vision_start|><|image_pad|><|vision_end|>{% endif %}{% endfor %}{% endif %}"
    "<|im_end|>{{ '\n' }}{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant{{ '\n' }}{% endif %}"
)
TEXT = {
    "hidden_size": 128,
    "intermediate_size": 256,
    "num_hidden_layers": 2,
    "layer_types": ["linear_attention", "full_attention"],
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 256,
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 4,
    "linear_key_head_dim": 128,
    "linear_value_head_dim": 128,
    "max_position_embeddings": 2048,
    "initializer_range": 0.05,
    "tie_word_embeddings": True,
    "rope_parameters": {
        "rope_type": "default",
        "rope_theta": 1e7,
        "partial_rotary_factor": 0.25,
        "mrope_section": [11, 11, 10],
        "mrope_interleaved": True,
    },
}
PATCH_SIZE = 16
TOWER = {
    "depth": 1,
    "hidden_size": 128,
    "intermediate_size": 256,
    "num_heads": 2,
    "patch_size": PATCH_SIZE,
    "out_hidden_size": TEXT["hidden_size"],
    "num_position_embeddings": 16,
    "initializer_range": 0.1,
}
MAX_IMAGE_TOKENS = 32
IMAGE_SIZES = ((64, 64), (128, 96), (64, 160))
"""Widths and heights that need no resizing. A token has 32 x 32 pixels."""


def picture(width: int, height: int, seed: int = 0) -> Image.Image:
    """Draw an image of random pixels."""
    pixels = np.random.default_rng(seed).integers(0, 256, (height, width, 3), dtype=np.uint8)
    return Image.fromarray(pixels)


def qwen_processor(template: str, patch_size: int) -> Any:
    """Build Qwen3.5's processor around a small byte-level tokenizer."""
    tokenizer = make_bpe_tokenizer(
        CONTROLS,
        chat_template=template,
        eos_token=CONTROLS[0],
        model_specific_special_tokens=IMAGE_TOKENS,
    )
    library: Any = transformers  # Its processors are untyped.
    size = {"shortest_edge": 16 * patch_size**2, "longest_edge": 4096 * patch_size**2}
    images = library.Qwen2VLImageProcessor(patch_size=patch_size, size=size)
    videos = library.Qwen3VLVideoProcessor(patch_size=patch_size)
    return library.Qwen3VLProcessor(images, tokenizer, videos, chat_template=template)


def image_token_ids(processor: Any) -> dict[str, int]:
    """Return the settings of a model's config that name the processor's image tokens."""
    return {f"{name}_id": getattr(processor.tokenizer, f"{name}_id") for name in IMAGE_TOKENS}


def write_models(directory: Path) -> Any:
    """Save the models `general` and `domain`, which can then run on the CPU. Return the processor."""
    # Imported here because it takes seconds.
    from transformers.models.qwen3_5 import modeling_qwen3_5  # noqa: PLC0415

    # Some versions call flash-linear-attention if that is installed, even on a CPU.
    rule = inspect.unwrap(modeling_qwen3_5.torch_chunk_gated_delta_rule)
    modeling_qwen3_5.torch_chunk_gated_delta_rule = lambda *args, **options: rule(*args, **options)
    processor = qwen_processor(TEMPLATE, PATCH_SIZE)
    tokens = {
        "vocab_size": len(processor.tokenizer),
        "eos_token_id": processor.tokenizer.eos_token_id,
    }
    config = transformers.AutoConfig.for_model(
        "qwen3_5",
        text_config=TEXT | tokens,
        vision_config=TOWER,
        tie_word_embeddings=True,
        **image_token_ids(processor),
    )
    loader: Any = transformers.AutoModelForImageTextToText
    make_models(directory, lambda: loader.from_config(config))
    for name in ("general", "domain"):
        processor.save_pretrained(directory / name)
    return processor


def write_image_prompts(file: Path) -> dict[str, list[dict[str, Any]]]:
    """Write 30 prompts with an image each. Return their chats by ID."""
    chats = {}
    for index in range(30):
        name = f"{file.stem}-{index}"
        image = file.with_name(f"{name}.png")
        picture(*IMAGE_SIZES[index % len(IMAGE_SIZES)], seed=index).save(image)
        parts = [{"type": "text", "text": WORDS[index]}, {"type": "image", "image": str(image)}]
        chats[name] = [{"role": "user", "content": parts}]
    rows = ({"id": name, "messages": chat} for name, chat in chats.items())
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return chats


def image_inputs(processor: Any, chat: list[dict[str, Any]]) -> Mapping[str, Any]:
    """Return transformers' inputs for one of those chats."""
    text = processor.apply_chat_template(chat, add_generation_prompt=True)
    with Image.open(chat[0]["content"][-1]["image"]) as image:
        return dict(processor(text=text, images=[image], return_tensors="pt"))
