"""Reading and merging specialists as other tools save them, against transformers and peft."""

import shutil

import peft
import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    GenerationConfig,
    Trainer,
    TrainingArguments,
)

from megadistill.commands.verify.hugging_face import read_model
from megadistill.common.utils.model_files import read_settings
from megadistill.config.lora import LoraConfig
from megadistill.data.tokens.tokenizer import with_content_as_text
from megadistill.data.tokens.vocabularies import Vocabulary
from megadistill.inference.model_checks import check_model
from megadistill.models.architectures.families import read_spec
from megadistill.models.architectures.shapes import EMBEDDING, HEAD
from megadistill.models.convert import peft_files
from megadistill.models.convert.merging import merge_linear, merge_ties
from megadistill.models.convert.peft_files import merge_adapter
from megadistill.models.convert.pruning import prune_change
from megadistill.models.embedding_rows import with_common_rows
from megadistill.models.resolve import resolve_model
from megadistill.models.tokenizers import load_tokenizer
from megadistill.models.weight_checks import check_model_weights
from tests.helpers.specialists import (
    CHATML,
    TIED_FORMS,
    add_labels,
    add_pad,
    contents,
    edit_json,
    remove_tokenizer,
    rename_token,
    store_tied,
    trim,
    use_chatml,
    weights_of,
    write_base,
    write_specialist,
)
from tests.migrations.support import run_cli
from tests.models.convert.conftest import read_all
from tests.models.megatron import oracle

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning:peft")
CASES = {case.name: case for case in oracle.CASES}


def mean_of(first, second, share=0.5):
    return (share * first.double() + (1 - share) * second.double()).to(first.dtype)


@pytest.mark.parametrize("form", TIED_FORMS)
def test_every_form_of_tied_weights_is_read_and_merged_as_transformers_loads_it(tmp_path, form):
    base = write_base(tmp_path / "base")
    specialist = store_tied(write_specialist(base, tmp_path / "specialist"), form)
    before = contents(tmp_path)
    ours, theirs = weights_of(specialist), weights_of(base)
    is_tied = torch.equal(ours[HEAD], ours[EMBEDDING])
    standard = resolve_model(str(specialist))
    check_model(standard)
    assert read_spec(standard).tied_embeddings == is_tied
    assert EMBEDDING in read_all(standard)
    torch.testing.assert_close(weights_of(standard), ours, atol=0, rtol=0)
    for number, models in enumerate(([specialist, base], [base, specialist])):
        merged = merge_linear(models, tmp_path / f"mean-{number}")
        check_model(merged)
        assert read_spec(merged).tied_embeddings == is_tied == (HEAD not in read_all(merged))
        expected = {name: mean_of(ours[name], theirs[name]) for name in ours}
        torch.testing.assert_close(weights_of(merged), expected, atol=0, rtol=0)
    whole = merge_ties([specialist], base, tmp_path / "ties", keep=1.0)
    for result in (whole, prune_change(specialist, base, tmp_path / "pruned", 1.0)):
        torch.testing.assert_close(weights_of(result), ours)
    assert before.items() <= contents(tmp_path).items()
    assert contents(specialist).keys() <= before.keys()


@pytest.mark.parametrize("tied", [True, False])
def test_an_index_may_list_an_lm_head_that_is_not_stored_only_if_it_is_tied(tmp_path, tied):
    base = write_base(tmp_path / "base", max_shard_size="30KB")
    index = base / "model.safetensors.index.json"
    files = read_settings(index)["weight_map"]
    edit_json(index, weight_map=files | {HEAD: files[EMBEDDING]})
    if tied:
        merged = merge_linear([base, base], tmp_path / "merged")
        torch.testing.assert_close(weights_of(merged), weights_of(base))
    else:
        edit_json(base / "config.json", tie_word_embeddings=False)
        with pytest.raises(ValueError, match=f"tie_word_embeddings: found false, but .* no {HEAD}"):
            merge_linear([base, base], tmp_path / "merged")


@pytest.mark.parametrize("form", ["only the head", "trained apart"])
def test_the_tied_weights_of_a_wrapper_are_read_as_transformers_loads_them(tmp_path, form):
    model = oracle.write_model(CASES["gemma3_wrapped"], tmp_path)
    (embedding,) = (name for name in read_all(model) if "embed_tokens" in name)
    store_tied(model, form, embedding, "language_model.lm_head.weight")
    standard = resolve_model(str(model))
    check_model_weights(standard)
    assert read_spec(standard).tied_embeddings == (form == "only the head")
    torch.testing.assert_close(read_model(standard).state_dict(), read_model(model).state_dict())


@pytest.mark.parametrize("tied", [True, False])
@pytest.mark.parametrize(
    ("edit", "padding"), [(add_pad, 0), (trim, 9), (add_pad, 9), (add_labels, 0), (add_labels, 9)]
)
def test_shared_rows_are_merged_and_the_specialists_own_are_kept(tmp_path, edit, padding, tied):
    base = write_base(tmp_path / "base", tied=tied, padding=padding)
    specialist = write_specialist(base, tmp_path / "specialist", edit)
    ours, theirs = weights_of(specialist), weights_of(base)
    shared, known = (len(AutoTokenizer.from_pretrained(one)) for one in (base, specialist))
    merged = merge_linear([specialist, base], tmp_path / "first", [0.75, 0.25])
    reverse = merge_linear([base, specialist], tmp_path / "second", [0.25, 0.75])
    assert read_spec(merged) == read_spec(specialist)
    for result in (merged, reverse):
        check_model(result)
        found = weights_of(result)
        for name in (EMBEDDING, HEAD):
            expected = mean_of(ours[name][:shared], theirs[name][:shared], 0.75)
            assert torch.equal(found[name][:shared], expected)
            assert torch.equal(found[name][shared:known], ours[name][shared:known])
        assert (edit is add_labels) == ("<yes>" in load_tokenizer(result).get_vocab())
    ties = merge_ties([specialist], base, tmp_path / "ties", keep=0.1)
    for result in (ties, prune_change(specialist, base, tmp_path / "pruned", 0.1)):
        assert torch.equal(weights_of(result)[HEAD][shared:known], ours[HEAD][shared:known])


def test_a_merge_stops_at_the_end_of_both_models_turns(tmp_path):
    base = write_base(tmp_path / "base")
    specialist = write_specialist(base, tmp_path / "specialist", use_chatml)
    for number, models in enumerate(([specialist, base], [base, specialist])):
        merged = merge_linear(models, tmp_path / str(number))
        tokenizer = AutoTokenizer.from_pretrained(merged)
        assert tokenizer.chat_template == CHATML
        stops = GenerationConfig.from_pretrained(merged).eos_token_id
        assert {"<|im_end|>", "<|end|>"} <= {*tokenizer.convert_ids_to_tokens(stops)}


def test_a_renamed_reserved_token_keeps_its_row_and_a_renamed_marker_is_merged(tmp_path):
    base = write_base(tmp_path / "base")
    specialist = write_specialist(base, tmp_path / "specialist")
    rename_token(specialist, "<|reserved_0|>", "<|verdict|>")
    rename_token(specialist, "<|end|>", "<|im_end|>")
    merged = merge_linear([base, specialist], tmp_path / "merged")
    verdict, end = load_tokenizer(merged).convert_tokens_to_ids(["<|verdict|>", "<|im_end|>"])
    found, ours, theirs = (weights_of(one)[EMBEDDING] for one in (merged, specialist, base))
    assert torch.equal(found[verdict], ours[verdict])
    assert torch.equal(found[end], mean_of(ours[end], theirs[end]))


def test_two_specialists_that_added_different_tokens_at_one_id_are_not_merged(tmp_path):
    base = write_base(tmp_path / "base")
    first, second = (write_specialist(base, tmp_path / name, add_labels) for name in "ab")
    rename_token(second, "<yes>", "<spam>")
    with pytest.raises(ValueError, match=r"b/tokenizer\.json: 1 ids .*'<spam>'.*'<yes>'"):
        merge_ties([first, second], base, tmp_path / "merged")


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16], ids=str)
@pytest.mark.parametrize(("edit", "padding"), [(add_labels, 0), (trim, 9)])
def test_a_resized_copy_has_the_rows_that_transformers_gives_it(tmp_path, edit, padding, dtype):
    base = write_base(
        tmp_path / "base", tied=False, padding=padding, dtype=dtype, max_shard_size="30KB"
    )
    specialist = write_specialist(base, tmp_path / "specialist", edit)
    names = [str(specialist), str(base)]
    same, copy = with_common_rows(names)
    assert (same, with_common_rows(names)[1]) == (str(specialist), copy)
    directory = resolve_model(copy)
    check_model(directory)
    assert {file.is_symlink() for file in directory.glob("*.safetensors")} == {True, False}
    expected = AutoModelForCausalLM.from_pretrained(base)
    expected.resize_token_embeddings(read_spec(specialist).vocab_size)
    # transformers adds a little noise to the mean row.
    torch.testing.assert_close(weights_of(copy), expected.state_dict(), atol=1e-4, rtol=0)
    card = (merge_linear([same, copy], tmp_path / "merged") / "README.md").read_text()
    assert directory.name not in card


def test_a_rotary_table_that_only_one_model_stores_does_not_prevent_merging(tmp_path):
    base = write_base(tmp_path / "base")
    specialist = write_specialist(base, tmp_path / "specialist")
    expected = weights_of(merge_linear([specialist, base], tmp_path / "plain"))
    table = {"model.layers.0.self_attn.rotary_emb.inv_freq": torch.ones(4)}
    file = base / "model.safetensors"
    tensors = {name: tensor.clone() for name, tensor in load_file(file).items()}
    save_file(tensors | table, file, {"format": "pt"})
    for number, models in enumerate(([specialist, base], [base, specialist])):
        merged = merge_linear(models, tmp_path / f"merged-{number}")
        torch.testing.assert_close(weights_of(merged), expected, rtol=0, atol=0)
    prune_change(specialist, base, tmp_path / "pruned", 0.5)
    assert weights_of(tmp_path / "pruned").keys() == expected.keys()


def test_gemma_4s_per_layer_embeddings_are_resized_and_merged_too(tmp_path):
    base = oracle.write_model(CASES["gemma4_shared"], tmp_path)
    model = read_model(base)
    model.resize_token_embeddings(read_spec(base).vocab_size + 3, mean_resizing=False)
    model.save_pretrained(tmp_path / "specialist")
    merged = merge_linear([base, tmp_path / "specialist"], tmp_path / "merged")
    torch.testing.assert_close(read_model(merged).state_dict(), model.state_dict())
    _, copy = with_common_rows([str(tmp_path / "specialist"), str(base)])
    check_model_weights(resolve_model(copy))
    assert read_spec(copy) == read_spec(merged)


def test_a_trainer_checkpoint_uses_the_tokenizer_of_its_run_or_of_the_named_base(tmp_path):
    base = write_base(tmp_path / "base")
    arguments = TrainingArguments(
        tmp_path / "run", max_steps=1, use_cpu=True, report_to=[], disable_tqdm=True
    )
    rows = [{"input_ids": [1, 2, 3], "labels": [1, 2, 3]}]
    Trainer(AutoModelForCausalLM.from_pretrained(base), arguments, train_dataset=rows).train()
    checkpoint = tmp_path / "run" / "checkpoint-1"
    before = contents(checkpoint)
    with pytest.raises(ValueError, match=r"no tokenizer\.json.*MODEL::BASE"):
        check_model(resolve_model(str(checkpoint)))
    tokenizer = AutoTokenizer.from_pretrained(base)
    assert check_model(resolve_model(f"{checkpoint}::{base}")) == tokenizer.get_vocab()
    assert check_model(merge_linear([checkpoint, base], tmp_path / "mean")) == tokenizer.get_vocab()
    tokenizer.chat_template = CHATML
    tokenizer.save_pretrained(tmp_path / "run")
    assert load_tokenizer(checkpoint).chat_template == CHATML
    assert contents(checkpoint) == before


def test_the_bases_tokenizer_is_not_used_for_a_model_with_more_rows(tmp_path):
    base = write_base(tmp_path / "base")
    specialist = remove_tokenizer(write_specialist(base, tmp_path / "specialist", add_labels))
    rows = read_spec(specialist).vocab_size
    with pytest.raises(ValueError, match=rf"no tokenizer\.json.* {rows} rows"):
        resolve_model(f"{specialist}::{base}")


def test_labels_that_were_added_as_special_tokens_stay_in_a_decoded_answer(tmp_path):
    def add_special_label(model, tokenizer):
        tokenizer.add_tokens(["<spam>"], special_tokens=True)
        add_pad(model, tokenizer)

    base = write_base(tmp_path / "base")
    tokenizer = load_tokenizer(write_specialist(base, tmp_path / "specialist", add_special_label))
    token_ids = tokenizer.encode("<|assistant|>It is <spam>.<|end|>[PAD]<|endoftext|>")
    spelled = with_content_as_text(token_ids, tokenizer)
    texts = tokenizer.batch_decode([token_ids, spelled], skip_special_tokens=True)
    assert texts == ["It is .", "It is <spam>."]


NEW = "the IDs of the new tokens"
ADAPTERS = {
    "frozen": {},
    "both saved": {"modules_to_save": ["embed_tokens", "lm_head"]},
    "embedding saved": {"modules_to_save": ["embed_tokens"]},
    "head saved": {"modules_to_save": ["lm_head"]},
    "saved and tied": {"modules_to_save": ["embed_tokens"], "ensure_weight_tying": True},
    "tokens": {"trainable_token_indices": NEW},
    "tokens of both": {"trainable_token_indices": {"embed_tokens": NEW, "lm_head": NEW}},
    "other tokens": {"trainable_token_indices": {"embed_tokens": NEW, "lm_head": [3, 4]}},
    "head adapted": {"target_modules": ["q_proj", "lm_head"]},
    "both adapted": {"target_modules": ["q_proj", "embed_tokens", "lm_head"]},
    "adapted and tied": {"target_modules": ["q_proj", "embed_tokens"], "ensure_weight_tying": True},
}
STAY_TIED = ("frozen", "saved and tied", "tokens", "tokens of both", "adapted and tied")


def write_adapter(base, directory, edit, settings, **saving):
    """Train an adapter by adding noise, save it with its tokenizer, and return the peft model."""
    torch.manual_seed(1)
    model = AutoModelForCausalLM.from_pretrained(base)
    tokenizer = AutoTokenizer.from_pretrained(base)
    edit(model, tokenizer)
    new = [len(tokenizer) - 2, len(tokenizer) - 1]
    settings = {"r": 2, "lora_alpha": 4, "target_modules": ["q_proj"], **settings}
    if tokens := settings.get("trainable_token_indices"):
        by_module = {k: new if v == NEW else v for k, v in tokens.items()} if tokens != NEW else {}
        settings["trainable_token_indices"] = by_module or new
    adapted = peft.get_peft_model(model, peft.LoraConfig(**settings)).eval()
    for parameter in adapted.parameters():
        if parameter.requires_grad:
            parameter.data += 0.1 * torch.randn_like(parameter)
    adapted.save_pretrained(directory, **saving)
    tokenizer.save_pretrained(directory)
    return adapted


@torch.no_grad()
def logits(model, num_tokens):
    return model(input_ids=torch.arange(num_tokens - 20, num_tokens)[None]).logits


@pytest.mark.parametrize("tied", [True, False])
@pytest.mark.parametrize("name", ADAPTERS)
def test_an_adapter_with_added_tokens_computes_what_the_trained_model_did(tmp_path, name, tied):
    base = write_base(tmp_path / "base", tied=tied)
    # peft saves only the adapted half of an untied pair, so the other half's new rows are lost.
    edit = trim if (name, tied) in (("head adapted", False), ("adapted and tied", False)) else None
    if edit:
        base = write_base(tmp_path / "padded", tied=tied, padding=9)
    trained = write_adapter(base, tmp_path / "adapter", edit or add_labels, ADAPTERS[name])
    merged = merge_adapter(tmp_path / "adapter", tmp_path / "merged")
    num_tokens = len(check_model(merged))
    assert read_spec(merged).tied_embeddings == (tied and name in STAY_TIED)
    found = logits(AutoModelForCausalLM.from_pretrained(merged), num_tokens)
    torch.testing.assert_close(found, logits(trained, num_tokens), atol=1e-5, rtol=1e-4)


@pytest.mark.parametrize(("edit", "padding"), [(use_chatml, 0), (add_labels, 9)])
def test_trained_tokens_are_merged_without_the_rest_of_the_embedding(tmp_path, edit, padding):
    base = write_base(tmp_path / "base", padding=padding)
    directory = tmp_path / "run" / "checkpoint-5"
    trained = write_adapter(base, directory, edit, ADAPTERS["tokens"], save_embedding_layers=False)
    assert not any(
        "base_layer" in key for key in load_file(directory / "adapter_model.safetensors")
    )
    tokenizer = AutoTokenizer.from_pretrained(directory)
    tokenizer.save_pretrained(directory.parent)
    merged = merge_adapter(remove_tokenizer(directory), tmp_path / "merged")
    assert check_model(merged) == tokenizer.get_vocab()
    model = AutoModelForCausalLM.from_pretrained(merged)
    assert tokenizer.eos_token_id in model.generation_config.eos_token_id
    torch.testing.assert_close(logits(model, len(tokenizer)), logits(trained, len(tokenizer)))


def test_unsaved_rows_get_a_warning_and_an_unsaved_tokenizer_is_an_error(tmp_path, caplog):
    base = write_base(tmp_path / "base", tied=False)
    write_adapter(base, tmp_path / "adapter", add_labels, ADAPTERS["head adapted"])
    merged = merge_adapter(tmp_path / "adapter", tmp_path / "merged")
    check_model(merged)
    torch.testing.assert_close(
        weights_of(merged)[EMBEDDING][-1], weights_of(base)[EMBEDDING].mean(0)
    )
    assert f"new rows of {EMBEDDING}" in caplog.text
    with pytest.raises(ValueError, match="no tokenizer"):
        merge_adapter(remove_tokenizer(tmp_path / "adapter"), tmp_path / "other")
    assert not (tmp_path / "other").exists()


@pytest.mark.parametrize("indices", [[1, 10**6], [-1, 2], "all", [1]])
def test_token_indices_that_do_not_fit_the_adapter_are_rejected(tmp_path, indices):
    base = write_base(tmp_path / "base")
    write_adapter(base, tmp_path / "adapter", add_labels, ADAPTERS["tokens"])
    edit_json(tmp_path / "adapter" / "adapter_config.json", trainable_token_indices=indices)
    with pytest.raises(ValueError, match=r"trainable_token(_indices|s_delta): found"):
        merge_adapter(tmp_path / "adapter", tmp_path / "merged")
    assert not (tmp_path / "merged").exists()


def test_an_adapter_on_a_resized_wrapper_is_merged(tmp_path):
    base = oracle.write_model(CASES["gemma3_wrapped"], tmp_path)
    model = read_model(base)
    rows = read_spec(base).vocab_size + 2
    model.resize_token_embeddings(rows, mean_resizing=False)
    settings = peft.LoraConfig(r=2, target_modules=["q_proj"], modules_to_save=["lm_head"])
    adapted = peft.get_peft_model(model, settings).eval()
    adapted.base_model.model.lm_head.modules_to_save["default"].weight.data *= 1.5
    adapted.save_pretrained(tmp_path / "adapter", save_embedding_layers=True)
    merged = merge_adapter(tmp_path / "adapter", tmp_path / "merged", base)
    check_model_weights(merged)
    torch.testing.assert_close(logits(read_model(merged), rows), logits(adapted, rows))


@pytest.mark.parametrize(
    "settings",
    [
        {"target_modules": r".*\.embed_tokens", "ensure_weight_tying": True},
        ADAPTERS["adapted and tied"] | {"alpha_pattern": {"embed_tokens": 16}},
        ADAPTERS["tokens"] | ADAPTERS["head adapted"],
        ADAPTERS["saved and tied"],
        ADAPTERS["adapted and tied"],
    ],
)
def test_a_tied_head_follows_the_embedding_only_where_it_did_in_peft(tmp_path, settings):
    base = write_base(tmp_path / "base", padding=9)
    trained = write_adapter(base, tmp_path / "adapter", add_labels, settings)
    merged = merge_adapter(tmp_path / "adapter", tmp_path / "merged")
    num_tokens = len(check_model(merged))
    found = logits(AutoModelForCausalLM.from_pretrained(merged), num_tokens)
    torch.testing.assert_close(found, logits(trained, num_tokens), atol=1e-4, rtol=1e-4)


def test_an_embedding_that_was_only_upcast_stays_as_runs_of_version_0_3_hashed_it(tmp_path):
    base = write_base(tmp_path / "base", dtype=torch.bfloat16)
    adapter = tmp_path / "adapter"
    write_adapter(base, adapter, lambda model, _: model.float(), ADAPTERS["head adapted"])
    found = read_all(merge_adapter(adapter, tmp_path / "merged"))
    torch.testing.assert_close(found[EMBEDDING], read_all(base)[EMBEDDING], atol=0, rtol=0)


def test_an_adapter_that_peft_saved_offline_gets_rows_for_its_tokens(tmp_path, caplog):
    """Without the base's config, peft assumes that the embedding was not resized."""
    base = write_base(tmp_path / "base")
    write_adapter(base, tmp_path / "adapter", add_labels, {}, save_embedding_layers=False)
    merged = merge_adapter(tmp_path / "adapter", tmp_path / "merged")
    row = weights_of(merged)[EMBEDDING][check_model(merged)["<no>"]]
    torch.testing.assert_close(row, weights_of(base)[EMBEDDING].mean(0))
    assert f"new rows of {EMBEDDING}" in caplog.text


@pytest.mark.integration
def test_an_adapter_checkpoint_is_merged_again_after_its_runs_template_changes(tmp_path):
    base = write_base(tmp_path / "base")
    checkpoint = tmp_path / "run" / "checkpoint-5"
    write_adapter(base, checkpoint, add_pad, {})
    AutoTokenizer.from_pretrained(checkpoint).save_pretrained(checkpoint.parent)
    resolve_model(str(remove_tokenizer(checkpoint)))
    (checkpoint.parent / "chat_template.jinja").write_text(CHATML)
    assert load_tokenizer(checkpoint).chat_template == CHATML


def test_an_exported_adapter_names_the_users_model_and_not_its_cached_copy(tmp_path):
    base = write_base(tmp_path / "base")
    student = store_tied(write_specialist(base, tmp_path / "student"), "trained apart")
    name = f"{remove_tokenizer(student)}::{base}"
    peft_files.write_adapter(tmp_path, [], LoraConfig(rank=1, alpha=1), name)
    assert peft.PeftConfig.from_pretrained(tmp_path).base_model_name_or_path == str(student)


def test_an_index_may_list_a_tied_embedding_that_is_stored_only_as_the_head(tmp_path):
    model = store_tied(write_base(tmp_path / "base"), "only the head")
    files = dict.fromkeys([*load_file(model / "model.safetensors"), EMBEDDING], "one.safetensors")
    (model / "model.safetensors").rename(model / "one.safetensors")
    index = model / "model.safetensors.index.json"
    index.write_text("{}")
    edit_json(index, metadata={}, weight_map=files)
    merged = merge_linear([model, model], tmp_path / "merged")
    torch.testing.assert_close(weights_of(merged), weights_of(model))
    edit_json(model / "config.json", tie_word_embeddings=False)
    with pytest.raises(ValueError, match=f"no {EMBEDDING}"):
        merge_linear([model, model], tmp_path / "untied")


def test_half_of_a_tied_heads_lora_pair_is_rejected(tmp_path):
    adapter = tmp_path / "adapter"
    write_adapter(write_base(tmp_path / "base"), adapter, add_pad, ADAPTERS["adapted and tied"])
    file = adapter / "adapter_model.safetensors"
    save_file({k: v.clone() for k, v in load_file(file).items() if "head.lora_B" not in k}, file)
    with pytest.raises(ValueError, match=r"lacks .*lm_head\.lora_B"):
        merge_adapter(adapter, tmp_path / "merged")


def test_a_new_generation_config_keeps_the_other_token_ids(tmp_path):
    base = write_base(tmp_path / "base")
    specialist = write_specialist(base, tmp_path / "specialist", use_chatml)
    (specialist / "generation_config.json").unlink()
    edit_json(specialist / "config.json", pad_token_id=3)
    merged = merge_linear([specialist, base], tmp_path / "merged")
    assert AutoModelForCausalLM.from_pretrained(merged).generation_config.pad_token_id == 3


def test_only_padding_and_numbered_spare_tokens_are_placeholders(tmp_path):
    words = ["<scratchpad>", "</scratchpad>", "<reserved>", "[UNUSED]", "<preserved_1>"]
    spare = ["[PAD]", "<|PAD_TOKEN|>", "<|finetune_right_pad_id|>", "[PAD151665]", "<SPECIAL_20>"]
    spare += ["<|reserved_special_token_3|>", "[control_8]", "<|dummy_0|>", "<|extra_0|>"]
    added = {token: number for number, token in enumerate(words + spare)}
    (tmp_path / "added_tokens.json").write_text("{}")
    edit_json(tmp_path / "added_tokens.json", **added)
    # A SentencePiece vocabulary may have its spare tokens among the ordinary pieces.
    vocabulary = Vocabulary(directory=tmp_path, ids=added | {"<unused12>": 99})
    assert vocabulary.meaningful == {*words}


def test_a_merge_that_would_lose_tokens_is_rejected(tmp_path):
    base = write_base(tmp_path / "base")
    labels = write_specialist(base, tmp_path / "labels", add_labels)
    rename_token(base, "<|reserved_0|>", "<|verdict|>")
    with pytest.raises(ValueError, match="verdict"):
        merge_linear([labels, base], tmp_path / "merged")


@pytest.mark.parametrize(
    "command", ["merge {0} {1} {2}", "fapm {0} {2} --model {1}", "merge {0} {2} --model {1}"]
)
def test_unrelated_weights_are_mixed_only_with_force(tmp_path, capsys, command):
    base = write_base(tmp_path / "base")
    other = write_specialist(base, tmp_path / "other", lambda model, _: randomize(model))
    command = "convert " + command.format(other, base, tmp_path / "out")
    assert run_cli(command) == 2
    assert "unrelated" in capsys.readouterr().err
    assert not (tmp_path / "out").exists()
    assert run_cli(f"{command} --force") == 0


def randomize(model):
    for parameter in model.parameters():
        parameter.data = 0.02 * torch.randn_like(parameter)


def test_models_with_different_windows_are_not_merged(tmp_path):
    base = write_base(tmp_path / "base")
    edit_json(base / "config.json", model_type="mistral", architectures=None, sliding_window=None)
    other = shutil.copytree(base, tmp_path / "other")
    edit_json(other / "config.json", sliding_window=8)
    with pytest.raises(ValueError, match="sliding_window: found 8"):
        merge_linear([base, other], tmp_path / "merged")


def test_an_adapter_is_merged_only_into_the_base_that_it_was_trained_on(tmp_path):
    base = write_base(tmp_path / "base")
    adapter = tmp_path / "adapter"
    trained = write_adapter(base, adapter, lambda *_: None, {})
    AutoModelForCausalLM.from_pretrained(base).save_pretrained(
        copy := shutil.copytree(base, tmp_path / "copy", ignore=lambda *_: ["model.safetensors"]),
        max_shard_size="8KB",
    )
    merged = AutoModelForCausalLM.from_pretrained(merge_adapter(adapter, tmp_path / "out", copy))
    torch.testing.assert_close(logits(merged, 30), logits(trained, 30), atol=1e-5, rtol=1e-4)
    edit_json(copy / "config.json", rms_norm_eps=0.1)
    sibling = write_specialist(base, tmp_path / "sibling")
    for other, problem in ((copy, "rms_norm_eps"), (sibling, "other base weights")):
        with pytest.raises(ValueError, match=f"{problem}.*--force"):
            merge_adapter(f"{adapter}::{other}", tmp_path / "wrong")
    assert run_cli(f"convert adapter {adapter} {tmp_path / 'forced'} --base {sibling} --force") == 0
