"""Tiny models that read images, with published chat templates and transformers' processors."""

import json
from importlib.util import find_spec
from pathlib import Path

import torch
import transformers
from PIL import Image

from megadistill.commands.verify.small_run import word_settings
from tests.helpers.family_models import DELTA_NET, WINDOWS
from tests.helpers.tiny import make_bpe_tokenizer
from tools.accept.qwen3_5 import image_token_ids, qwen_processor
from tools.accept.qwen3_5 import picture as picture
from tools.accept.reference import reference_logprobs as reference_logprobs

FAMILIES = ("gemma3", "idefics3", "qwen3_5")
MAX_TOKENS = 32
"""A limit that is below the processors' own for SmolVLM and Qwen3.5."""
OPTIONS = {
    "gemma3": {},
    "idefics3": {"size": {"longest_edge": 32}},  # 2 x 2 tiles and one more, of 4 tokens each
    "qwen3_5": {
        "size": {"shortest_edge": 256, "longest_edge": 32 * 64}
    },  # a token has 8 x 8 pixels
}
"""What `MAX_TOKENS` means to each processor."""
_TOWER = {"hidden_size": 32, "intermediate_size": 32, "patch_size": 4, "initializer_range": 0.2}
_SIGLIP = {**_TOWER, "num_attention_heads": 2, "num_hidden_layers": 1, "image_size": 16}
_GEMMA_TOKENS = {
    "boi_token": "<start_of_image>",
    "eoi_token": "<end_of_image>",
    "image_token": "<image_soft_token>",
}


def _template(name):
    return (Path(find_spec("trl").origin).with_name("chat_templates") / f"{name}.jinja").read_text()


def _tokenizer(template, controls, **settings):
    return make_bpe_tokenizer(
        controls, chat_template=_template(template), eos_token=controls[0], **settings
    )


def _gemma3():
    controls = ("<end_of_turn>", "<start_of_turn>")
    tokenizer = _tokenizer(
        "gemma3", controls, bos_token="<bos>", model_specific_special_tokens=_GEMMA_TOKENS
    )
    tokenizer.add_tokens(["\n" * count for count in range(1, 5)])  # vLLM looks these up.
    images = transformers.Gemma3ImageProcessor(size={"height": 16, "width": 16})
    processor = transformers.Gemma3Processor(images, tokenizer, image_seq_length=16)
    settings = {
        "vision_config": _SIGLIP,
        "mm_tokens_per_image": 16,  # More than the sliding window.
        "boi_token_index": tokenizer.boi_token_id,
        "eoi_token_index": tokenizer.eoi_token_id,
        "image_token_index": tokenizer.image_token_id,
    }
    return processor, {"model_type": "gemma3_text", **WINDOWS}, settings


def _idefics3():
    tiles = [f"<row_{row}_col_{column}>" for row in range(1, 7) for column in range(1, 7)]
    controls = ("<end_of_utterance>", "<|im_start|>", "<global-img>", *tiles)
    tokenizer = _tokenizer("smolvlm", controls)
    images = transformers.Idefics3ImageProcessor(
        size={"longest_edge": 64}, max_image_size={"longest_edge": 16}
    )
    processor = transformers.Idefics3Processor(images, tokenizer, image_seq_len=4)
    settings = {
        "vision_config": _SIGLIP,
        "scale_factor": 2,
        "image_token_id": processor.image_token_id,
        "pad_token_id": 0,
    }
    return processor, {"model_type": "llama", "tie_word_embeddings": False}, settings


def _qwen3_5():
    processor = qwen_processor(_template("qwen3_5_nothink"), patch_size=4)
    tower = {"depth": 1, "num_heads": 2, "out_hidden_size": 64, "num_position_embeddings": 16}
    settings = image_token_ids(processor)
    text = {"model_type": "qwen3_5_text", **DELTA_NET, "linear_num_key_heads": 2}
    return processor, text, settings | {"vision_config": _TOWER | tower}


def save_image_model(family, directory, *, seed=0, tower_seed=0):
    """Save a random model with its processor. Equal `tower_seed`s give equal towers."""
    processor, own, settings = {"gemma3": _gemma3, "idefics3": _idefics3, "qwen3_5": _qwen3_5}[
        family
    ]()
    tokenizer = processor.tokenizer
    processor.chat_template = tokenizer.chat_template
    small = {"hidden_size": 64, "num_hidden_layers": 2, "vocab_size": len(tokenizer)}
    text = word_settings() | small | {"eos_token_id": tokenizer.eos_token_id} | own
    config = transformers.AutoConfig.for_model(
        family, text_config=text, tie_word_embeddings=text["tie_word_embeddings"], **settings
    )
    torch.manual_seed(0)
    model = transformers.AutoModelForImageTextToText.from_config(config, dtype=torch.float32)
    generators = [torch.Generator().manual_seed(one) for one in (tower_seed, 1000 + seed)]
    with torch.no_grad():
        for name, parameter in model.named_parameters():
            is_text = any(part in name for part in ("language_model", "text_model", "lm_head"))
            noise = torch.randn(parameter.shape, generator=generators[is_text])
            parameter.add_((0.02 if is_text else 0.2) * noise)
    model.save_pretrained(directory)
    processor.save_pretrained(directory)
    return directory


def write_chats(folder):
    """Write rows of no, one and several images, two of which differ only in their last image.

    Return their file, and each row as a chat for transformers.
    """
    sizes = {"wide": (70, 30), "tall": (24, 50), "square": (40, 40), "other": (40, 40)}
    for seed, (name, size) in enumerate(sizes.items()):
        picture(*size, seed).save(folder / f"{name}.png")
    questions = (
        ["the start", "wide", " and ", "square", "the end?"],
        ["the start", "wide", " and ", "other", "the end?"],
        ["tall", "tall", "what?"],
        ["the turn"],
    )
    chats = []
    for number, question in enumerate(questions):
        parts = [
            {"type": "image", "image": str(folder / f"{part}.png")}
            if part in sizes
            else {"type": "text", "text": part}
            for part in question
        ]
        answer = [{"type": "text", "text": f"the end of {number}"}]
        chats.append([{"role": "user", "content": parts}, {"role": "assistant", "content": answer}])
    file = folder / "rows.jsonl"
    file.write_text("".join(json.dumps({"messages": chat}) + "\n" for chat in chats))
    return file, chats


def reference_inputs(model, family, chat, **flags):
    """Return transformers' inputs for a chat."""
    processor = transformers.AutoProcessor.from_pretrained(model)
    text = processor.apply_chat_template(chat, **flags)
    parts = [part for turn in chat for part in turn["content"]]
    images = [Image.open(part["image"]) for part in parts if part["type"] == "image"]
    options = {"images": [images], **OPTIONS[family]} if images else {}
    return processor(text=text, return_tensors="pt", add_special_tokens=False, **options)
