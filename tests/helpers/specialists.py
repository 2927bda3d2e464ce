"""Tiny base models, and specialists in the forms in which fine-tuning tools save them."""

import json

import torch
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM, AutoTokenizer

from megadistill.commands.verify.small_run import make_model
from megadistill.models.architectures.shapes import EMBEDDING, HEAD
from tests.helpers.tiny import CHAT_TEMPLATE, make_bpe_tokenizer

CONTROLS = ("<|end|>", "<|system|>", "<|user|>", "<|assistant|>", "<|endoftext|>", "<|reserved_0|>")
CHATML = (
    "{% for message in messages %}<|im_start|>{{ message['role'] }}\n{{ message['content'] }}"
    "<|im_end|>\n{% endfor %}{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
TIED_FORMS = ("identical copy", "only the head", "trained apart", "untied")


def write_base(directory, *, tied=True, padding=0, dtype=torch.float32, **saving):
    """Save an instruct model that, like Phi-3, stops at its EOS token and at the end of a turn."""
    tokenizer = make_bpe_tokenizer(CONTROLS, chat_template=CHAT_TEMPLATE, eos_token="<|endoftext|>")
    model = make_model(
        num_hidden_layers=1,
        vocab_size=len(tokenizer) + padding,
        tie_word_embeddings=tied,
        eos_token_id=tokenizer.convert_tokens_to_ids(["<|endoftext|>", "<|end|>"]),
    )
    model.to(dtype).save_pretrained(directory, **saving)
    tokenizer.save_pretrained(directory)
    return directory


def write_specialist(base, directory, edit=lambda model, tokenizer: None, *, seed=1):
    """Load a model, let `edit` change it and its tokenizer, add noise, and save both."""
    torch.manual_seed(seed)
    model = AutoModelForCausalLM.from_pretrained(base)
    tokenizer = AutoTokenizer.from_pretrained(base)
    edit(model, tokenizer)
    for parameter in model.parameters():
        parameter.data += 0.02 * torch.randn_like(parameter)
    model.save_pretrained(directory)
    tokenizer.save_pretrained(directory)
    return directory


def trim(model, tokenizer):
    model.resize_token_embeddings(len(tokenizer), mean_resizing=False)


def add_pad(model, tokenizer):
    tokenizer.add_special_tokens({"pad_token": "[PAD]"})
    trim(model, tokenizer)


def add_labels(model, tokenizer):
    """Add tokens as LLaMA-Factory does, which resizes only if they do not fit in the padding."""
    tokenizer.add_tokens(["<yes>", "<no>"])
    if len(tokenizer) > model.config.vocab_size:
        model.resize_token_embeddings(len(tokenizer), pad_to_multiple_of=64, mean_resizing=False)


def use_chatml(model, tokenizer):
    """Replace the chat template and every EOS token with new ones."""
    markers = {"eos_token": "<|im_end|>", "additional_special_tokens": ["<|im_start|>"]}
    tokenizer.add_special_tokens(markers)
    tokenizer.chat_template = CHATML
    model.config.eos_token_id = model.generation_config.eos_token_id = tokenizer.eos_token_id
    trim(model, tokenizer)


def end_at_end_of_turn(model, tokenizer):
    tokenizer.add_special_tokens({"eos_token": "<|end|>"})


def rename_token(directory, old, new):
    """Rename a token in the saved files, as Axolotl and Unsloth do."""
    for name in ("tokenizer.json", "tokenizer_config.json", "chat_template.jinja"):
        file = directory / name
        file.write_text(file.read_text().replace(old, new))


def store_tied(directory, form, embedding=EMBEDDING, head=HEAD):
    """Rewrite the single weight file of a tied model in one of `TIED_FORMS`."""
    tensors = load_file(directory / "model.safetensors")
    tensors[head] = tensors[embedding].clone()
    if form == "only the head":
        del tensors[embedding]
    elif form != "identical copy":
        tensors[head] += 0.02 * torch.randn_like(tensors[head])
    save_file(tensors, directory / "model.safetensors", {"format": "pt"})
    if form == "untied":
        edit_json(directory / "config.json", tie_word_embeddings=False)
    return directory


def remove_tokenizer(directory):
    for name in ("tokenizer.json", "tokenizer_config.json", "chat_template.jinja"):
        (directory / name).unlink()
    return directory


def edit_json(file, **changes):
    file.write_text(json.dumps(json.loads(file.read_text()) | changes))


def weights_of(directory):
    """Return the tensors that transformers loads, including both halves of a tied pair."""
    model, report = AutoModelForCausalLM.from_pretrained(directory, output_loading_info=True)
    assert not any(report.values()), report
    return model.state_dict()


def contents(directory):
    return {file: file.read_bytes() for file in directory.rglob("*") if file.is_file()}
