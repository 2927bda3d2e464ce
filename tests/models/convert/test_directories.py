"""Model directories as they come: each is read right, or refused in one line that says what to do."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file
from transformers import AutoModelForCausalLM

from megadistill.config.inference import EngineConfig
from megadistill.data.tokens.tokenizer import generation_ids
from megadistill.inference.backend.model_files import eos_token_ids
from megadistill.inference.backend.vllm_arguments import EngineSettings, vllm_arguments
from megadistill.inference.model_checks import check_model
from megadistill.models.architectures.families import read_spec
from megadistill.models.architectures.shapes import tensor_shapes
from megadistill.models.convert.conversion import hf_to_megatron, megatron_to_hf
from megadistill.models.convert.merging import merge_linear
from megadistill.models.convert.pruning import prune_change
from megadistill.models.tokenizers import load_tokenizer
from megadistill.models.weight_checks import check_before_serving, check_model_weights
from megadistill.models.weights.weight_files import INDEX_FILE, SINGLE_FILE
from megadistill.types import ChatOptions
from tests.helpers.tiny import CHAT_TEMPLATE, make_tokenizer
from tests.models.convert.conftest import read_all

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


def renamed(name: str) -> Change:
    return lambda model: (model / SINGLE_FILE).rename(model / name)


def shards(second_norm: torch.Tensor | None) -> Change:
    """Split off the head into a shard that also has a second final norm, by default an equal one."""

    def change(model: Path) -> None:
        first = read_all(model)
        norm = first["model.norm.weight"] if second_norm is None else second_norm
        save_file({HEAD: first.pop(HEAD), "model.norm.weight": norm}, model / "b.safetensors")
        save_file(first, model / "a.safetensors")
        index(dict.fromkeys(first, "a.safetensors") | {HEAD: "b.safetensors"})(model)
        (model / SINGLE_FILE).unlink()

    return change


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
        (weights(v_head__summary__weight=torch.ones(1, 32)), "1 unexpected .*v_head"),
        (weights(model__layers__0__mlp__up_proj__bias=torch.ones(48)), r"up_proj\.bias"),
        (weights(model__layers__4__eh_proj__weight=torch.ones(32, 64)), r"layers\.4\.eh_proj"),
        (settings(num_hidden_layers=3), r"9 unexpected .*layers\.3"),
        (weights(model__norm__weight=None), r"1 missing .*model\.norm"),
        (weights(model__norm__weight=torch.ones(0)), r"model\.norm.*\(0,\).*ZeRO-3"),
        (settings(num_key_value_heads=4), r"k_proj.*\(16, 32\).*\(32, 32\)"),
        (weights(model__norm__weight=torch.ones(32, dtype=torch.int8)), "norm.weight .*I8"),
        (text("value_head.safetensors", ""), "value_head.safetensors"),
        (text("adapter_model.bin", ""), "adapter_model.bin"),
        (shards(torch.zeros(32)), "model.norm.weight .* a.safetensors and b.safetensors"),
        (renamed("model-00001-of-00002.safetensors"), "model-00001.*index.json"),
        (renamed("model.Q4_K_M.gguf"), "Q4_K_M.gguf"),
        (weights(lm_head__weight=None), "tie_word_embeddings: found false, but .* no lm_head"),
        (
            lambda model: (
                settings(tie_word_embeddings=True)(model),
                weights(lm_head__weight=torch.ones(0))(model),
            ),
            "config.json: tie_word_embeddings: found true, but lm_head.weight in model.safetensors "
            ".*model.embed_tokens.weight",
        ),
    ],
)
def test_weights_that_would_be_misread_are_rejected(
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
        (
            lambda model: make_tokenizer([" ".join(map(str, range(47)))]).save_pretrained(model),
            r"tokenizer\D* 1 \D* 51 .*embedding",
        ),
        (
            lambda model: (
                (model / "additional_chat_templates").mkdir(),
                (model / "chat_template.jinja").rename(model / "additional_chat_templates/a.jinja"),
            ),
            r"no chat template .*'default'.*\['a'\]",
        ),
    ],
)
def test_tokenizers_that_would_be_misread_are_rejected(
    model: Path, change: Change, expected: str
) -> None:
    change(model)
    with pytest.raises(ValueError, match=expected) as caught:
        check_model(model)
    assert "\n" not in str(caught.value)


def test_harmless_files_and_tensors_are_skipped_with_a_warning(
    model: Path, caplog: pytest.LogCaptureFixture
) -> None:
    weights(model__rotary_emb__inv_freq=torch.ones(4))(model)
    shards(None)(model)
    files = ["training_args.bin", "optimizer.pt", "pytorch_model.bin", "consolidated.safetensors"]
    for name in [*files, "original/consolidated.00.pth"]:
        text(name, "")(model)
    check_model(model)
    for name in [*files, "original/", "rotary_emb.inv_freq", "model.norm.weight"]:
        assert name in caplog.text
    engine = EngineSettings(
        model=model, precision="bf16", max_model_len=8, gpu=False, limits=EngineConfig()
    )
    assert vllm_arguments(engine)["load_format"] == "hf"


def test_a_tensor_that_the_index_omits_from_a_listed_file_is_read(model: Path) -> None:
    names = set(read_all(model))
    index(dict.fromkeys(names - {HEAD}, SINGLE_FILE))(model)
    assert set(read_all(model)) == names


def test_the_expected_shapes_are_those_that_transformers_saves(model_dir: Path) -> None:
    saved = {name: tuple(tensor.shape) for name, tensor in read_all(model_dir).items()}
    assert tensor_shapes(read_spec(model_dir)) == saved


def quantized(**tensors: torch.Tensor | None) -> Change:
    """Change the tensors of one linear layer."""
    return weights(**{f"model__layers__0__mlp__up_proj__{n}": t for n, t in tensors.items()})


FP8 = torch.ones(48, 32).to(torch.float8_e4m3fn)
PACKED = torch.ones(48, 4, dtype=torch.int32)
SCALE = torch.ones(1)


@pytest.mark.parametrize(
    ("change", "expected", "is_declared"),
    [
        (settings(quantization_config={"quant_method": "awq"}), "quantization_config.*awq", True),
        (settings(quantization={"group_size": 64, "bits": 4}), "quantization: .*bits", True),
        (settings("hf_quant_config.json", quantization={}), "hf_quant_config.json", True),
        (quantized(weight=FP8), "F8_E4M3", False),
        (quantized(weight=FP8, weight_scale_inv=SCALE), "F8_E4M3", False),
        (quantized(weight_scale=SCALE), "weight_scale", False),
        (quantized(weight=None, weight_packed=PACKED), "weight_packed", False),
        (quantized(weight=None, qweight=PACKED), "qweight", False),
        (quantized(weight=torch.ones(768, 1, dtype=torch.uint8)), "U8", False),
        (quantized(weight=torch.ones(384, 1), weight__absmax=SCALE), "absmax", False),
    ],
)
def test_a_quantized_model_is_rejected_unless_it_is_declared_and_only_served(
    model: Path, tmp_path: Path, change: Change, expected: str, is_declared: bool
) -> None:
    change(model)
    uses: list[Change] = [
        check_model_weights,
        lambda model: hf_to_megatron(model, tmp_path / "out"),
        lambda model: merge_linear([model, model], tmp_path / "out"),
        lambda model: prune_change(model, model, tmp_path / "out", 0.5),
    ]
    if is_declared:
        check_model(model)
    else:
        uses.append(check_before_serving)
    for use in uses:
        with pytest.raises(ValueError, match=f"{expected}.*unquantized"):
            use(model)


def test_a_tokenizer_that_fails_to_load_is_reported_with_its_path(model: Path) -> None:
    settings("tokenizer.json", model={"type": "New", "vocab": {"a": 0}})(model)
    check_model(model)  # which does not load it
    with pytest.raises(ValueError, match=f"{model}: .*tokenizer.* read: "):
        load_tokenizer(model)


def test_unusual_but_valid_models_are_read_as_in_transformers(model: Path, tmp_path: Path) -> None:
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
    chat = generation_ids([{"role": "user", "content": "a"}], tokenizer, ChatOptions())
    assert tokenizer.decode(chat) == "<|user|> a <|end|> <|assistant|>"
