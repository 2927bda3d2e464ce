"""Model directories as they come: each is read right, or refused in one line that says what to do."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file
from transformers import AutoModelForCausalLM

from megadistill.convert.conversion import hf_to_megatron, megatron_to_hf
from megadistill.convert.weight_files import INDEX_FILE, SINGLE_FILE
from megadistill.data.tokenizer import chat_ids, load_tokenizer
from megadistill.preflight import check_model
from megadistill.rollout.model_files import eos_token_ids
from tests.convert.conftest import read_all
from tests.tiny import CHAT_TEMPLATE, make_tokenizer

POINTER = "version https://git-lfs.github.com/spec/v1\noid sha256:00\nsize 1\n"
HEAD, EMBEDDING = "lm_head.weight", "model.embed_tokens.weight"
Change = Callable[[Path], object]


def settings(name: str = "config.json", **changes: object) -> Change:
    """Change keys of a JSON file; None takes one away."""

    def change(model: Path) -> None:
        file = model / name
        found = json.loads(file.read_text()) if file.exists() else {}
        found = {key: value for key, value in (found | changes).items() if value is not None}
        file.write_text(json.dumps(found))

    return change


def weights(**changes: torch.Tensor | None) -> Change:
    """Change tensors, whose names have `__` for a dot; None takes one away."""

    def change(model: Path) -> None:
        found = read_all(model) | {name.replace("__", "."): new for name, new in changes.items()}
        save_file({n: t for n, t in found.items() if t is not None}, model / SINGLE_FILE)

    return change


def text(name: str, content: str) -> Change:
    def change(model: Path) -> None:
        (model / name).parent.mkdir(exist_ok=True)
        (model / name).write_text(content, encoding="utf-8")

    return change


def index(weight_map: object) -> Change:
    return settings(INDEX_FILE, weight_map=weight_map)


def byte_order_mark(name: str) -> Change:
    return lambda model: (model / name).write_text((model / name).read_text(), encoding="utf-8-sig")


def cut(model: Path) -> None:
    whole = (model / SINGLE_FILE).read_bytes()
    (model / SINGLE_FILE).write_bytes(whole[: len(whole) // 2])


@pytest.fixture
def model(models: dict[str, Path], tmp_path: Path) -> Path:
    """A small untied Llama with a tokenizer."""
    make_tokenizer(["a b c"]).save_pretrained(models["llama-untied"])
    return shutil.copytree(models["llama-untied"], tmp_path / "model")


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (text(SINGLE_FILE, POINTER), "model.safetensors: .*Git LFS pointer"),
        (text(SINGLE_FILE, ""), "model.safetensors: .*safetensors file"),
        (cut, "model.safetensors: .*safetensors file .*Download"),
        (text(INDEX_FILE, POINTER), "index.json: .*Git LFS pointer"),
        (index(None), "index.json: weight_map: found None"),
        (index({"a": 3}), r"index.json: .*\['3'\]"),
        (index({"a": SINGLE_FILE}), "index.json: .* 1 tensors .* a in model.safe"),
        (byte_order_mark("config.json"), "config.json: .*byte order mark"),
        (text("config.json", "{"), "config.json: .*JSON"),
        (weights(lm_head__weight=None), "tie_word_embeddings: found false, but .* no lm_head"),
        (
            settings(tie_word_embeddings=True),
            "config.json: tie_word_embeddings: found true, but lm_head.weight in model.safetensors "
            ".*model.embed_tokens.weight",
        ),
    ],
)
def test_weights_that_would_be_misread_are_refused(
    model: Path, tmp_path: Path, change: Change, expected: str
) -> None:
    change(model)
    for use in (check_model, lambda model: hf_to_megatron(model, tmp_path / "m")):
        with pytest.raises(ValueError, match=expected) as caught:
            use(model)
        assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (text("chat_template.jinja", POINTER), "chat_template.jinja: .*Git LFS pointer"),
        (byte_order_mark("chat_template.jinja"), "jinja: .*byte order mark"),
        (byte_order_mark("tokenizer.json"), "tokenizer.json: .*byte order mark"),
        (settings(vocab_size=7), r"tokenizer\D* 1 \D* 7 .*embedding"),
        (
            lambda model: (
                (model / "additional_chat_templates").mkdir(),
                (model / "chat_template.jinja").rename(model / "additional_chat_templates/a.jinja"),
            ),
            r"no chat template .*'default'.*\['a'\]",
        ),
    ],
)
def test_tokenizers_that_would_be_misread_are_refused(
    model: Path, change: Change, expected: str
) -> None:
    change(model)
    with pytest.raises(ValueError, match=expected) as caught:
        check_model(model)
    assert "\n" not in str(caught.value)


def test_a_tokenizer_that_the_library_refuses_is_named(model: Path) -> None:
    settings("tokenizer.json", model={"type": "New", "vocab": {"a": 0}})(model)
    check_model(model)  # which does not load it
    with pytest.raises(ValueError, match=f"{model}: .*tokenizer.* read: "):
        load_tokenizer(model)


def test_what_is_only_unusual_is_read_as_transformers_reads_it(model: Path, tmp_path: Path) -> None:
    """A tied model that stores its head, buffers, both names of the dtype, several ends, templates."""
    embedding = read_all(model)[EMBEDDING]
    buffers = {"model__layers__0__self_attn__rotary_emb__cos_cached": torch.ones(2)}
    weights(lm_head__weight=embedding.clone(), **buffers)(model)
    settings(tie_word_embeddings=True, dtype="float32", torch_dtype="float32")(model)
    settings("generation_config.json", eos_token_id=[3, 4])(model)
    text("additional_chat_templates/tool_use.jinja", "tools")(model)
    check_model(model)
    assert eos_token_ids(model) == [1, 2, 3, 4]  # 1 is the tokenizer's, 2 that of config.json
    hf_to_megatron(model, tmp_path / "megatron")
    exported = megatron_to_hf(tmp_path / "megatron", tmp_path / "hf")
    found = json.loads((exported / "config.json").read_text())
    assert (found["dtype"], found["torch_dtype"]) == ("bfloat16", "bfloat16")
    assert HEAD not in read_all(exported)
    ids = torch.arange(9)[None]
    logits = [
        AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32)(ids).logits
        for path in (model, exported)
    ]
    assert torch.equal(*logits)
    tokenizer = load_tokenizer(exported)
    assert tokenizer.chat_template == {"default": CHAT_TEMPLATE, "tool_use": "tools"}
    chat = chat_ids([{"role": "user", "content": "a"}], tokenizer)
    assert tokenizer.decode(chat) == "<|user|> a <|end|> <|assistant|>"
