"""Tests how `recover` reads specialists that other tools have saved."""

from dataclasses import replace
from pathlib import Path

import pytest

from megadistill.config.pipelines import RecoverConfig
from megadistill.inference.model_checks import check_model
from megadistill.models.architectures.families import read_spec
from megadistill.models.convert.merging import merge_linear
from megadistill.models.resolve import resolve_model
from megadistill.recipes.pipeline.inputs.checks import input_problems
from megadistill.recipes.pipeline.inputs.model_pair import (
    merge_problem,
    with_comparable_models,
)
from megadistill.recipes.pipeline.inputs.request import PipelineRequest, pipeline_config
from megadistill.recipes.pipeline.inputs.tokenizer_checks import tokenizer_notes
from megadistill.recipes.pipeline.report.model_directory import place_model
from megadistill.recipes.pipeline.workspace.directory import Workspace
from tests.helpers.specialists import (
    TIED_FORMS,
    add_labels,
    add_pad,
    contents,
    edit_json,
    end_at_end_of_turn,
    remove_tokenizer,
    rename_token,
    store_tied,
    trim,
    use_chatml,
    write_base,
    write_specialist,
)


@pytest.fixture(autouse=True)
def _no_gpus(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")


def config_of(specialist, base):
    settings = {"base": base, "output": base.parent / "out"}
    return pipeline_config(RecoverConfig, PipelineRequest(target=specialist, settings=settings))


def assert_recoverable(specialist, base):
    """Follow the models through the checks, the average and the delivery. Return the notes."""
    before = contents(specialist) | contents(base)
    config = config_of(specialist, base)
    assert input_problems(config) == []
    pair = with_comparable_models(Workspace(config)).config
    specs = [read_spec(resolve_model(name)) for name in (pair.specialist, pair.base)]
    assert pair.specialist == config.specialist
    assert specs[0].vocab_size == specs[1].vocab_size
    assert pair.base == config.base or Path(pair.base).is_relative_to(config.root)
    assert merge_problem(specs[0], read_spec(base)) is None
    target = config.root / "average"
    config.root.mkdir(exist_ok=True)
    merge_linear([pair.specialist, pair.base], target)
    for number, source in enumerate((target, resolve_model(pair.specialist))):
        place_model(source, config.root / f"model-{number}", "A card.")
        assert check_model(config.root / f"model-{number}") == check_model(target)
        assert read_spec(config.root / f"model-{number}") == specs[0]
    assert contents(specialist) | contents(base) == before
    return " ".join(tokenizer_notes(config))


@pytest.mark.parametrize(
    ("edit", "padding", "note"),
    [
        (end_at_end_of_turn, 0, ""),
        (trim, 9, ""),
        (add_pad, 0, ""),
        (add_labels, 0, "'<yes>', '<no>'"),
        (add_labels, 9, "'<yes>', '<no>'"),
        (use_chatml, 0, "Its chat template uses some"),
    ],
)
def test_a_specialist_with_an_edited_tokenizer_is_accepted(tmp_path, edit, padding, note):
    base = write_base(tmp_path / "base", padding=padding)
    notes = assert_recoverable(write_specialist(base, tmp_path / "specialist", edit), base)
    assert note in notes if note else not notes


@pytest.mark.parametrize("form", TIED_FORMS)
def test_a_checkpoint_without_a_tokenizer_is_accepted_in_every_tied_form(tmp_path, form, capsys):
    base = write_base(tmp_path / "base")
    checkpoint = store_tied(write_specialist(base, tmp_path / "checkpoint-500"), form)
    notes = assert_recoverable(remove_tokenizer(checkpoint), base)
    assert "tokenizer of the base model" in notes
    assert notes in "".join(capsys.readouterr())


def test_renamed_tokens_are_accepted(tmp_path):
    base = write_base(tmp_path / "base")
    specialist = write_specialist(base, tmp_path / "specialist", end_at_end_of_turn)
    rename_token(specialist, "<|end|>", "<|im_end|>")
    rename_token(specialist, "<|reserved_0|>", "<|verdict|>")
    assert "lacks: '<|verdict|>'." in assert_recoverable(specialist, base)


def test_a_base_that_never_learned_to_end_a_turn_gets_a_warning(tmp_path):
    base = write_base(tmp_path / "base")
    specialist = write_specialist(base, tmp_path / "specialist", end_at_end_of_turn)
    for name in ("config.json", "generation_config.json"):
        edit_json(base / name, eos_token_id=None)
    assert "pretrained, because it does not stop at '<|end|>'" in assert_recoverable(
        specialist, base
    )


def test_a_missing_tokenizer_is_named_if_the_bases_cannot_replace_it(tmp_path):
    base = write_base(tmp_path / "base")
    specialist = remove_tokenizer(write_specialist(base, tmp_path / "specialist", add_labels))
    (problem,) = input_problems(config_of(specialist, base))
    assert problem.startswith("SPECIALIST: ")
    assert "no tokenizer.json" in problem
    problems = input_problems(config_of(specialist, remove_tokenizer(base)))
    assert ["no tokenizer.json" in problem for problem in problems] == [True, True]


def test_models_of_different_depth_cannot_be_merged(tmp_path):
    spec = read_spec(write_base(tmp_path / "base"))
    assert f"{spec.num_parameters:,}" in merge_problem(spec, replace(spec, num_layers=2))
