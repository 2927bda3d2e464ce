"""Checkpoints of verl, slime, NeMo RL, Tinker and FSDP load as the fine-tune, or are rejected.

The layouts follow those projects' own saving code. peft and transformers are the references.
"""

import json
import re
import shlex
import shutil
import sys

import peft
import pytest
import torch
import torch.distributed.checkpoint as dcp
from safetensors.torch import load_file, save_file
from torch.distributed.checkpoint.format_utils import torch_save_to_dcp

from megadistill.common.utils.model_files import ADAPTER_CONFIG, ADAPTER_WEIGHTS
from megadistill.common.utils.tokenizer_location import tokenizer_home
from megadistill.inference.model_checks import check_model
from megadistill.models.convert.conversion import megatron_to_hf
from megadistill.models.convert.peft_files import merge_adapter
from megadistill.models.resolve import resolve_model
from megadistill.models.weight_checks import check_model_weights
from megadistill.models.weights.weight_files import SINGLE_FILE
from tests.helpers.specialists import write_base, write_specialist
from tests.models.convert.conftest import assert_same, read_all
from tests.models.convert.test_peft_files import adapter, edit_settings, loaded, logits

pytestmark = pytest.mark.filterwarnings(
    "ignore:Setting `save_embedding_layers`",
    "ignore:Model (has|with) `tie_word_embeddings=True`",
    "ignore:Input and output",
    "ignore:torch.distributed is",
)
LINEAR = ["q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj"]
HEAD = "lm_head.weight"


@pytest.fixture(scope="module")
def originals(tmp_path_factory):
    folder = tmp_path_factory.mktemp("originals")
    write_base(folder / "tied")
    write_specialist(write_base(folder / "base", tied=False), folder / "tuned")
    adapter(folder / "base", folder / "adapter", target_modules=LINEAR)
    return folder


@pytest.fixture
def base(originals):
    return originals / "base"


@pytest.fixture
def tuned(originals, tmp_path):
    return shutil.copytree(originals / "tuned", tmp_path / "tuned")


def with_peft(base, directory):
    return logits(peft.PeftModel.from_pretrained(loaded(base), str(directory)))


def assert_logits(model, expected):
    torch.testing.assert_close(logits(loaded(model)), expected, atol=1e-5, rtol=1e-4)


def rewrite(file, change):
    """Replace each name and tensor of a file with `change(name, tensor)`, or drop it for None."""
    changed = (change(name, tensor) for name, tensor in load_file(file).items())
    save_file(dict(filter(None, changed)), file)


def refusal(path):
    with pytest.raises(ValueError, match=r".") as caught:
        check_model(resolve_model(str(path)))
    return str(caught.value)


def test_the_output_of_verls_merger_is_the_fine_tuned_model_only_with_its_adapter(
    originals, base, tmp_path
):
    merged = shutil.copytree(base, tmp_path / "merged")
    inner = shutil.copytree(originals / "adapter", merged / "lora_adapter")
    edit_settings(inner / ADAPTER_CONFIG, base_model_name_or_path=None, lora_alpha=0)
    assert f"{inner}::{merged}" in refusal(merged)
    check_model_weights(merged, resuming=True)
    # Another class name makes `resolve_model` return an adjusted copy.
    edit_settings(merged / "config.json", architectures=["FSDPLlamaForCausalLM"])
    assert f"{inner}::{merged}" in refusal(merged)
    with pytest.raises(ValueError, match="lora_alpha: found 0"):
        merge_adapter(inner, tmp_path / "out")
    edit_settings(inner / ADAPTER_CONFIG, lora_alpha=6)
    assert_logits(merge_adapter(inner, tmp_path / "out"), with_peft(base, originals / "adapter"))


def test_an_adapter_in_any_subdirectory_counts_unless_it_is_merged(
    originals, base, tuned, tmp_path
):
    copy = shutil.copytree(base, tmp_path / "copy")
    for model in (copy, tuned):
        shutil.copytree(originals / "adapter", model / "final")
    assert f"{copy / 'final'}::{copy}" in refusal(copy)
    check_model(tuned)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"lora_alpha": 0.0, "alpha_pattern": {"q_proj": 0}}, "lora_alpha: found 0"),
        ({"lora_alpha": float("nan")}, "lora_alpha: found nan"),
        ({"lora_alpha": "16"}, "lora_alpha: found '16'"),
        ({"lora_alpha": 1e-30}, "same weights.*lora_alpha"),
        ({"alpha_pattern": {".*": 0}}, "same weights.*lora_alpha"),
        ({"alpha_pattern": {"q_proj": None}}, "alpha_pattern.q_proj: found None"),
        ({"rank_pattern": 4}, "rank_pattern: found 4"),
        ({"r": 0}, "r: found 0"),
        ({"task_type": "TOKEN_CLS"}, "task_type: .*critic"),
    ],
    ids=str,
)
def test_an_adapter_without_a_usable_scale_is_rejected(originals, tmp_path, settings, message):
    directory = shutil.copytree(originals / "adapter", tmp_path / "adapter")
    edit_settings(directory / ADAPTER_CONFIG, **settings)
    with pytest.raises(ValueError, match=message):
        merge_adapter(directory, tmp_path / "out")
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"use_dora": True},
        {"modules_to_save": ["lm_head", "norm"]},
        {"target_modules": ["embed_tokens", "lm_head"]},
        {"trainable_token_indices": [1]},
    ],
    ids=str,
)
def test_an_untrained_adapter_is_rejected(originals, tmp_path, settings):
    config = peft.LoraConfig(**{"target_modules": LINEAR, **settings})
    peft.get_peft_model(loaded(originals / "tied"), config).save_pretrained(tmp_path / "adapter")
    rewrite(tmp_path / "adapter" / ADAPTER_WEIGHTS, lambda name, tensor: (name, tensor.bfloat16()))
    with pytest.raises(ValueError, match=r"same weights.*lora_B is zero"):
        merge_adapter(tmp_path / "adapter", tmp_path / "out")


@pytest.mark.parametrize(
    ("model", "head", "targets", "saved_targets"),
    [
        ("base", "model.unembed_tokens", LINEAR, "all-linear"),
        ("tied", "model.unembed_tokens", LINEAR[:4], "all-linear"),
        ("tied", "model.embed_tokens", LINEAR, [*LINEAR, "embed_tokens"]),
    ],
    ids=["untied", "tied and without MLP", "exported by build_lora_adapter"],
)
def test_tinkers_adapter_of_the_lm_head_is_merged_as_in_peft(
    originals, tmp_path, model, head, targets, saved_targets
):
    directory = tmp_path / "adapter"
    adapter(originals / model, directory, target_modules=[*targets, "lm_head"])
    expected = with_peft(originals / model, directory)
    rewrite(
        directory / ADAPTER_WEIGHTS,
        lambda name, tensor: (name.replace("lm_head", head), tensor) if "lora_" in name else None,
    )
    settings = {"peft_type": "LORA", "r": 4, "lora_alpha": 6, "target_modules": saved_targets}
    (directory / ADAPTER_CONFIG).write_text(json.dumps(settings))
    assert_logits(merge_adapter(directory, tmp_path / "out", originals / model), expected)


@pytest.mark.parametrize("module", ["mlp.experts.w1", "linear_attn.in_proj_q"])
def test_tinkers_own_layouts_name_its_merge_script(originals, tmp_path, module):
    directory = shutil.copytree(originals / "adapter", tmp_path / "adapter")
    rewrite(directory / ADAPTER_WEIGHTS, lambda n, t: (n.replace("mlp.up_proj", module), t))
    with pytest.raises(ValueError, match=f"{module}.*merge_tinker_adapter_to_hf_model"):
        merge_adapter(directory, tmp_path / "out")


def test_a_state_dict_with_lora_layers_is_refused_and_then_read_as_an_adapter(
    base, tuned, tmp_path
):
    pattern = r".*\.(q|down)_proj"
    adapter(
        base, tmp_path / "a", target_modules=pattern, use_dora=True, modules_to_save=["lm_head"]
    )
    model = peft.PeftModel.from_pretrained(loaded(base), str(tmp_path / "a"))
    state = {
        name.replace("layers.0.", "layers.0._fsdp_wrapped_module."): tensor.clone()
        for name, tensor in model.state_dict().items()
    }
    save_file(state, tuned / SINGLE_FILE)
    assert re.search(f"LoRA.*rename.*{ADAPTER_WEIGHTS}", refusal(tuned))
    (tuned / SINGLE_FILE).rename(tuned / ADAPTER_WEIGHTS)
    shutil.copy(tmp_path / "a" / ADAPTER_CONFIG, tuned)
    edit_settings(tuned / ADAPTER_CONFIG, target_modules=list(pattern))  # as verl saves a string
    assert_logits(merge_adapter(tuned, tmp_path / "out"), logits(model))


@pytest.mark.parametrize(
    ("prefix", "layer"),
    [
        ("_orig_mod.", ""),
        ("module.", "_checkpoint_wrapped_module."),
        ("model.", ""),
        ("", "_fsdp_wrapped_module._orig_mod."),
    ],
)
def test_the_names_of_training_wrappers_are_removed(originals, tuned, prefix, layer):
    (tuned / SINGLE_FILE).unlink()
    loaded(originals / "tuned").save_pretrained(tuned, max_shard_size="8KB")
    names = {}
    for file in tuned.glob("*.safetensors"):
        rewrite(file, lambda n, t: (prefix + n.replace("layers.0.", f"layers.0.{layer}"), t))
        names |= dict.fromkeys(load_file(file), file.name)
    edit_settings(tuned / f"{SINGLE_FILE}.index.json", weight_map=names)
    edit_settings(tuned / "config.json", tie_word_embeddings=True)  # Its head still differs.
    model = resolve_model(str(tuned))
    check_model(model)
    assert_logits(model, logits(loaded(originals / "tuned")))


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda n, t: ("score.weight", t[:1]) if n == HEAD else (n, t), "score.weight.*critic"),
        (lambda n, t: (n, t[:1] if n == HEAD else t), "lm_head.weight.*critic"),
        (lambda n, t: (n, t.flatten()), "FSDP.*convert hf"),
        (lambda n, t: (n.replace("norm.weight", "_flat_param"), t), "_flat_param.*convert hf"),
        (lambda n, t: (n, t.chunk(2)[0]), "FSDP.*convert hf"),
        (lambda n, t: (n, torch.cat([t, t]) if re.search("embed|head", n) else t), "--vocab-size"),
    ],
)
def test_critics_ungathered_tensors_and_padding_are_named(tuned, change, message):
    rewrite(tuned / SINGLE_FILE, change)
    assert re.search(message, refusal(tuned))


@pytest.mark.parametrize("damage", ["pickle", "value head"])
def test_the_command_in_the_error_repairs_the_model(originals, tuned, monkeypatch, damage):
    tensors = load_file(tuned / SINGLE_FILE)
    if damage == "pickle":
        torch.save(tensors, tuned / "pytorch_model.bin")
        (tuned / SINGLE_FILE).unlink()
    else:
        save_file(tensors | {"v_head.summary.weight": torch.ones(1, 4)}, tuned / SINGLE_FILE)
    _, _, program, argument = shlex.split(refusal(tuned).split("`")[1])
    monkeypatch.chdir(tuned.parent)
    monkeypatch.setattr(sys, "argv", ["-c", argument])
    exec(program, {})  # Another process would have to import transformers again.
    check_model(tuned.parent / "resaved")
    assert_same(read_all(tuned.parent / "resaved"), read_all(originals / "tuned"))


@pytest.mark.parametrize("config", ["base", "tied"])
@pytest.mark.parametrize(
    "nested",
    [
        lambda state: state,
        lambda state: {"model": {f"_orig_mod.{name}": t for name, t in state.items()}},
        lambda state: {"app": {"model": state, "optim": {n: {"m": t} for n, t in state.items()}}},
    ],
    ids=["flat", "accelerate", "with optimizer"],
)
def test_an_fsdp_checkpoint_is_converted(originals, tuned, tmp_path, nested, config):
    checkpoint = tmp_path / "policy" / "weights"
    dcp.save(nested(loaded(tuned).state_dict()), checkpoint_id=checkpoint, no_dist=True)
    (tuned / "chat_template.jinja").write_text("{{ messages[0].content }}")
    tuned.rename(tmp_path / "policy" / "tokenizer")
    assert f"megadistill convert hf {checkpoint} merged --model" in refusal(tmp_path)
    with pytest.raises(ValueError, match="--model"):
        megatron_to_hf(checkpoint, tmp_path / "out")
    model = megatron_to_hf(checkpoint, tmp_path / "out", model=originals / config)
    assert_logits(model, logits(loaded(originals / "tuned")))
    assert (model / "chat_template.jinja").read_text() == "{{ messages[0].content }}"


def test_a_pickled_state_dict_is_converted_unless_it_does_not_fit(originals, tuned, tmp_path):
    state = loaded(originals / "tied").state_dict()
    file = tmp_path / "pytorch_model_fsdp.bin"
    torch.save(state, file)
    assert f"torch_to_dcp {file} dcp" in refusal(tmp_path)
    torch_save_to_dcp(file, tmp_path / "dcp")
    model = megatron_to_hf(tmp_path / "dcp", tmp_path / "out", model=originals / "tied")
    assert_same(read_all(model), read_all(originals / "tied"))
    edit_settings(tuned / "config.json", num_hidden_layers=2)
    with pytest.raises(ValueError, match=r"--model.*missing"):
        megatron_to_hf(tmp_path / "dcp", tmp_path / "wrong", model=tuned)
    assert not (tmp_path / "wrong").exists()


@pytest.mark.parametrize(
    ("model", "optimizer"), [("model", "optimizer"), ("pytorch_model_fsdp_0", "optimizer_0")]
)
def test_an_fsdp_step_stands_for_its_model(base, tuned, tmp_path, model, optimizer):
    step = tmp_path / "iter_0000010"
    dcp.save({"model_state": {"model": read_all(tuned)}}, checkpoint_id=step / model, no_dist=True)
    dcp.save({"step": torch.ones(1)}, checkpoint_id=step / optimizer, no_dist=True)
    assert_same(read_all(megatron_to_hf(step, tmp_path / "out", model=base)), read_all(tuned))
    with pytest.raises(ValueError, match=f"Pass {step / model} instead"):
        megatron_to_hf(step / "misspelled", tmp_path / "other", model=base)


def test_the_config_beside_an_fsdp_checkpoint_must_agree_with_the_model(base, tuned, tmp_path):
    dcp.save(read_all(tuned), checkpoint_id=tuned / "pytorch_model_fsdp_0", no_dist=True)
    megatron_to_hf(tuned, tmp_path / "out", model=base)
    edit_settings(tuned / "config.json", rms_norm_eps=0.25)
    with pytest.raises(ValueError, match=r"rms_norm_eps = 0\.25"):
        megatron_to_hf(tuned, tmp_path / "wrong", model=base)


@pytest.mark.parametrize(
    ("name", "problem"),
    [("model.layers.9.mlp.up_proj.weight", "1 unexpected"), ("model.norm.weight", "shape")],
)
def test_a_checkpoint_that_does_not_fit_asks_for_its_own_base(base, tmp_path, name, problem):
    dcp.save(read_all(base) | {name: torch.ones(3)}, checkpoint_id=tmp_path / "dcp", no_dist=True)
    with pytest.raises(ValueError, match=f"--model.*{problem}.*trained from") as caught:
        megatron_to_hf(tmp_path / "dcp", tmp_path / "unwritten", model=base)
    assert not re.search("unwritten|python -c", str(caught.value))


VERL = "global_step_10/actor"
FSDP = {f"{VERL}/model_world_size_2_rank_0.pt": "", f"{VERL}/huggingface/config.json": "{}"}
NEMO = "step_10/policy/weights"
LORA = (ADAPTER_CONFIG, ADAPTER_WEIGHTS)
LAYOUTS = {
    "verl FSDP": (
        {**FSDP, f"{VERL}/fsdp_config.json": ""},
        f"-m verl.model_merger merge --backend fsdp --local_dir ROOT/{VERL} ",
    ),
    "older verl": (FSDP, "legacy_model_merger.py merge --backend fsdp"),
    "verl hf_model": (
        {**FSDP, f"{VERL}/huggingface/{SINGLE_FILE}": ""},
        f"Pass ROOT/{VERL}/huggingface ",
    ),
    "verl LoRA": (
        {**FSDP, **{f"{VERL}/lora_adapter/{name}": "" for name in LORA}},
        f"Pass ROOT/{VERL}/lora_adapter ",
    ),
    "verl Megatron": (
        {
            f"{VERL}/model/dist_ckpt/__0_0.distcp": "",
            f"{VERL}/model/huggingface/config.json": '{"tie_word_embeddings": true}',
        },
        f"--backend megatron --tie-word-embedding --local_dir ROOT/{VERL} ",
    ),
    "older verl Megatron": (
        {f"{VERL}/dist_ckpt/__0_0.distcp": ""},
        f"migrate_megatron_checkpoint_layout.py --checkpoint ROOT/{VERL}`",
    ),
    "verl Megatron LoRA": (
        {
            f"{VERL}/dist_ckpt/__0_0.distcp": "",
            f"{VERL}/adapter_checkpoint/mp_rank_00_adapter.pt": "",
        },
        f"lora.adapter_path=ROOT/{VERL}/adapter_checkpoint",
    ),
    "verl Megatron adapter": (
        {f"{VERL}/model/huggingface/adapter/{name}": "" for name in LORA},
        f"Pass ROOT/{VERL}/model/huggingface/adapter ",
    ),
    "slime": (
        {"iter_0000010/__0_0.distcp": "", "iter_0000010/metadata.json": ""},
        "megadistill convert hf ROOT/iter_0000010 merged --model",
    ),
    "NeMo RL Megatron LoRA": (
        {
            f"{NEMO}/iter_0000000/__0_0.distcp": "",
            f"{NEMO}/iter_0000000/run_config.yaml": "peft:\n  dim: 8\n",
        },
        f"--adapter-ckpt ROOT/{NEMO}/iter_0000000 ",
    ),
    "NeMo RL shards": (
        {f"{NEMO}/model/shard-00001-model-00001-of-00001.safetensors": ""},
        f"offline_hf_consolidation.py --model-name BASE --input-dir ROOT/{NEMO}/model ",
    ),
    "Automodel consolidated": (
        {
            "epoch_0_step_10/model/shard-00001-model-00001-of-00001.safetensors": "",
            "epoch_0_step_10/model/consolidated/model-00001-of-00001.safetensors": "",
        },
        "Pass ROOT/epoch_0_step_10/model/consolidated ",
    ),
    "Trainer with FSDP": (
        {"checkpoint-10/pytorch_model_fsdp_0/__0_0.distcp": ""},
        "convert hf ROOT/checkpoint-10/pytorch_model_fsdp_0 ",
    ),
    "DeepSpeed": (
        {"checkpoint-10/zero_to_fp32.py": ""},
        "python ROOT/checkpoint-10/zero_to_fp32.py",
    ),
    "Tinker's log": ({"checkpoints.jsonl": ""}, "tinker_cookbook.weights.download"),
}


def write_files(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.mark.parametrize("name", LAYOUTS)
def test_every_level_of_a_checkpoint_folder_names_its_model_or_the_repair(tmp_path, name):
    files, advice = LAYOUTS[name]
    write_files(tmp_path, files)
    write_files(tmp_path, {file.replace("10/", "09/"): text for file, text in files.items()})
    (tmp_path / "global_step_11").mkdir()  # A save was interrupted.
    parts = next(iter(files)).split("/")[:-1]
    for depth in range(min(len(parts), 2 if parts[1:2] in (["actor"], ["policy"]) else 1) + 1):
        assert advice.replace("ROOT", str(tmp_path)) in refusal(tmp_path.joinpath(*parts[:depth]))


def test_verls_config_without_weights_and_its_critic_point_to_the_actor(tmp_path):
    write_files(tmp_path, FSDP | {file.replace("actor", "critic"): "" for file in FSDP})
    assert f"--local_dir {tmp_path / VERL} " in refusal(tmp_path / VERL / "huggingface")
    assert f"is in {tmp_path / VERL}" in refusal(tmp_path / "global_step_10" / "critic")
    assert "weights.download" in refusal("tinker://run:train:0/sampler_weights/final")


@pytest.mark.parametrize(
    ("weights", "tokenizer"),
    [
        ("actor/lora_adapter", "actor/huggingface"),
        ("merged/lora_adapter", "merged"),
        ("model/huggingface/adapter", "model/huggingface"),
        ("policy/weights/model", "policy/tokenizer"),
        ("policy/weights/model/consolidated", "policy/tokenizer"),
    ],
)
def test_the_tokenizer_that_was_trained_with_is_found(tmp_path, weights, tokenizer):
    write_files(tmp_path, {f"{weights}/{SINGLE_FILE}": "", f"{tokenizer}/tokenizer.json": ""})
    assert tokenizer_home(tmp_path / weights) == tmp_path / tokenizer
