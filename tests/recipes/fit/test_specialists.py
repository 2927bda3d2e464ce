"""The fit of specialists with added tokens, resized embeddings and other forms of tied weights."""

import json

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from megadistill.commands.api.fitting import fit_config, with_inputs
from megadistill.inference.model_checks import check_model
from megadistill.models.architectures.families import read_spec
from megadistill.models.architectures.shapes import EMBEDDING, HEAD
from megadistill.models.convert.merging import merge_linear
from megadistill.recipes.fit.chunks import FIRST_TOKEN_WEIGHT
from megadistill.recipes.fit.embeddings import PRIOR_COUNT
from megadistill.recipes.fit.least_squares import RIDGE
from megadistill.recipes.fit.rows import Teacher
from tests.commands.test_cli import run_cli
from tests.helpers.specialists import (
    TIED_FORMS,
    add_labels,
    contents,
    remove_tokenizer,
    store_tied,
    weights_of,
    write_base,
    write_specialist,
)
from tests.recipes.fit.chat_models import OPTIONS, SINGLE_PROMPTS, divergence, questions, write_rows
from tests.recipes.fit.dense import dense_fit
from tests.recipes.fit.models import fit
from tests.recipes.fit.test_solver import distinct_rows


@pytest.mark.parametrize("form", TIED_FORMS)
def test_every_form_of_tied_weights_gives_the_dense_solution(tmp_path, form):
    base = write_base(tmp_path / "base")
    specialist = store_tied(write_specialist(base, tmp_path / "specialist"), form)
    is_untied = form in ("trained apart", "untied")
    references = [tmp_path / "specialist reference", tmp_path / "base reference"]
    for source, target in zip((specialist, base), references, strict=True):
        config = AutoModelForCausalLM.from_pretrained(source).config
        config.tie_word_embeddings = not is_untied
        model = AutoModelForCausalLM.from_config(config)
        model.load_state_dict(weights_of(source))
        model.save_pretrained(target)

    def teachers(paths):
        return [
            Teacher(path=str(p), rows=distinct_rows(n), weight=1.0) for n, p in enumerate(paths)
        ]

    fit(teachers([specialist, base]), tmp_path / "fit")
    check_model(tmp_path / "fit")
    expected = dense_fit(
        teachers(references),
        ridge=RIDGE,
        first_token_weight=FIRST_TOKEN_WEIGHT,
        prior_count=PRIOR_COUNT,
        corrects_stream=True,
    )
    found = weights_of(tmp_path / "fit")
    torch.testing.assert_close(found, expected.float().state_dict(), atol=1e-4, rtol=0)
    assert torch.equal(found[HEAD], found[EMBEDDING]) != is_untied


def fit_command(chat, target, *specialists, domain=None, settings=()):
    domains = [word for _ in specialists for word in ("--domain", domain or chat.domain)]
    words = [*specialists, target, "--base", chat.base, *domains, *OPTIONS, *settings]
    return run_cli("convert", "fit", *map(str, words))


@pytest.mark.usefixtures("asked")
def test_added_labels_keep_their_rows_in_both_rounds_of_a_fit(chat, tmp_path, caplog):
    specialist = write_specialist(chat.base, tmp_path / "specialist", add_labels)
    rows = [row | {"prompt": f"{row['prompt']} <no>", "answer": "<yes>"} for row in questions(200)]
    domain = write_rows(tmp_path / "domain.jsonl", rows)
    before = contents(specialist) | contents(chat.base)
    assert fit_command(chat, tmp_path / "fit", specialist, domain=domain) == 0
    assert "'<yes>', '<no>'" in caplog.text
    assert read_spec(tmp_path / "fit") == read_spec(specialist)
    labels = AutoTokenizer.from_pretrained(tmp_path / "fit").convert_tokens_to_ids(
        ["<yes>", "<no>"]
    )
    found, own = (weights_of(one)[EMBEDDING][labels] for one in (tmp_path / "fit", specialist))
    assert torch.equal(found, own)
    average = merge_linear([specialist, chat.base], tmp_path / "average")
    plain = tmp_path / "plain"
    assert fit_command(chat, plain, specialist, domain=domain, settings=[SINGLE_PROMPTS]) == 0
    errors = [divergence(specialist, one, rows[:20]) for one in (plain, average)]
    assert errors[0] < errors[1]
    assert f"{chat.base.parent.name}/base |" in (tmp_path / "fit" / "README.md").read_text()
    assert contents(specialist) | contents(chat.base) == before


@pytest.mark.usefixtures("asked")
def test_a_checkpoint_without_a_tokenizer_is_fitted_with_the_bases(chat, tmp_path, caplog):
    checkpoint = remove_tokenizer(write_specialist(chat.base, tmp_path / "checkpoint-500"))
    assert fit_command(chat, tmp_path / "fit", checkpoint) == 0
    assert "tokenizer of the base model" in caplog.text
    assert check_model(tmp_path / "fit") == check_model(chat.base)
    assert not any(file.is_symlink() for file in (tmp_path / "fit").iterdir())


@pytest.mark.usefixtures("asked")
def test_the_specialist_with_added_tokens_must_come_first(chat, tmp_path, capsys):
    second = write_specialist(chat.base, tmp_path / "second", add_labels)
    assert fit_command(chat, tmp_path / "fit", chat.specialist, second) == 2
    message = capsys.readouterr().err
    assert "specialists[1].path" in message
    assert "'<yes>'" in message


def test_specialists_with_different_prompt_formats_need_a_choice(tmp_path):
    base = write_base(tmp_path / "base")
    models = [str(write_specialist(base, tmp_path / name)) for name in ("chat", "alpaca")]
    text = (
        "Below is an instruction that describes a task. Write a response that appropriately "
        "completes the request.\n\n### Instruction:\nWhy?\n\n### Response:\nBecause."
    )
    files = [tmp_path / "chat.jsonl", tmp_path / "alpaca.jsonl"]
    for file, row in zip(files, [{"prompt": "Why?", "answer": "So."}, {"text": text}], strict=True):
        file.write_text(json.dumps(row) + "\n")
    settings = {"base": str(base), "target": str(tmp_path / "out"), "gpus": 0}
    with pytest.raises(ValueError, match="--prompt-format"):
        with_inputs(fit_config(models, list(map(str, files)), settings, []))
    settings["prompt_format"] = "alpaca"
    assert (
        len(with_inputs(fit_config(models, list(map(str, files)), settings, [])).specialists) == 2
    )
