"""`megadistill.fit` from start to end, with a stand-in for the engine that samples answers."""

import logging
import math
import re
import shutil
from types import SimpleNamespace
from unittest import mock

import peft
import pytest
import torch
from transformers import AutoModelForCausalLM

import megadistill
from megadistill.commands.api.fitting import fit_config, with_inputs
from megadistill.commands.verify.small_run import WORDS
from megadistill.models.convert.merging import merge_linear
from megadistill.recipes.fit import mistakes, program, rounds, solver, work
from megadistill.recipes.fit.calibration import Calibration
from tests.helpers.planted import assert_planted, plant
from tests.models.convert.conftest import assert_same, read_all
from tests.recipes.fit.chat_models import (
    SINGLE_PROMPTS,
    SMALL,
    divergence,
    packaged_rows,
    questions,
    write_rows,
)
from tests.recipes.fit.models import fine_tuned

pytestmark = pytest.mark.usefixtures("asked")


class Killed(BaseException):
    """Ends a fit at a chosen place. No `except Exception` catches it."""


def fit(chat, target, **settings):
    specialist = settings.pop("specialist", chat.specialist)
    defaults = {"base": chat.base, "domain": chat.domain, "rounds": 2, "general_weight": 1, **SMALL}
    return megadistill.fit(specialist, target, **defaults | settings)


def fit_until(chat, target, owner, name, call=1, **settings):
    """Run a fit, and kill it when it calls a function for the `call`-th time."""
    original = getattr(owner, name)
    calls = iter(range(1, call + 1))

    def counted(*args, **kwargs):
        if next(calls) == call:
            raise Killed
        return original(*args, **kwargs)

    with pytest.MonkeyPatch.context() as patch, pytest.raises(Killed):  # noqa: PT012
        patch.setattr(owner, name, counted)
        fit(chat, target, **settings)


def test_a_fit_writes_a_model_and_its_card_and_leaves_nothing_else(chat, tmp_path, asked, caplog):
    caplog.set_level(logging.INFO, "megadistill.recipes.fit")
    summary = fit(chat, tmp_path / "fit", tokens=1500, overrides=[SINGLE_PROMPTS])
    assert summary.model == tmp_path / "fit"
    assert list(tmp_path.iterdir()) == [summary.model]
    assert asked == ["base"]
    assert [one.path for one in summary.teachers] == [str(chat.specialist), str(chat.base)]
    assert all(one.checked for one in summary.teachers)
    assert summary.warnings == []
    assert "Round 2 of 2" in caplog.text
    assert "block 1 of 2" in caplog.text
    card = (summary.model / "README.md").read_text()
    assert f"| specialist | {summary.teachers[0].rows} |" in card
    average = merge_linear([chat.specialist, chat.base], tmp_path / "average")
    for teacher, rows in ((chat.specialist, questions(220)), (chat.base, packaged_rows())):
        before, after = (divergence(teacher, one, rows[-20:]) for one in (average, summary.model))
        assert after < before


def test_each_of_several_specialists_answers_its_own_prompts(chat, tmp_path, asked):
    second = fine_tuned(chat.base, tmp_path / "second", seed=2)
    rows = questions(120, WORDS[100:120], answered=False)
    domains = [chat.domain, write_rows(tmp_path / "second.jsonl", rows[:100])]
    specialists = [chat.specialist, second]
    summary = fit(
        chat,
        tmp_path / "fit",
        specialist=specialists,
        domain=domains,
        tokens=800,
        overrides=[SINGLE_PROMPTS],
    )
    assert asked == ["second", "base"]
    assert [one.path for one in summary.teachers] == [*map(str, specialists), str(chat.base)]
    average = merge_linear([*specialists, chat.base], tmp_path / "average", [1, 1, 2])
    for teacher, unseen in zip(specialists, (questions(220)[200:], rows[100:]), strict=True):
        assert divergence(teacher, summary.model, unseen) < divergence(teacher, average, unseen)


def test_a_general_weight_of_zero_returns_the_specialist(chat, tmp_path, asked):
    summary = fit(chat, tmp_path / "fit", general_weight=0)
    assert_same(read_all(summary.model), read_all(chat.specialist))
    assert asked == []


def test_a_lower_general_weight_trades_general_ability_for_the_domain(chat, tmp_path):
    low, high = (
        fit(chat, tmp_path / str(w), general_weight=w, rounds=1, overrides=[SINGLE_PROMPTS]).model
        for w in (0.25, 4)
    )
    domain, general = questions(220)[200:], packaged_rows()[:20]
    assert divergence(chat.specialist, low, domain) < divergence(chat.specialist, high, domain)
    assert divergence(chat.base, low, general) > divergence(chat.base, high, general)


@pytest.mark.integration
def test_an_adapter_gives_the_fit_of_the_model_that_peft_merges(chat, tmp_path):
    torch.manual_seed(0)
    settings = peft.LoraConfig(r=4, target_modules="all-linear", init_lora_weights=False)
    adapted = peft.get_peft_model(AutoModelForCausalLM.from_pretrained(chat.base), settings)
    adapted.save_pretrained(tmp_path / "adapter")
    shutil.copytree(chat.base, tmp_path / "merged")
    adapted.merge_and_unload().save_pretrained(tmp_path / "merged")
    found, expected = (
        read_all(fit(chat, tmp_path / f"of-{name}", specialist=tmp_path / name, rounds=1).model)
        for name in ("adapter", "merged")
    )
    torch.testing.assert_close(found, expected, atol=1e-4, rtol=0)
    name = "model.layers.0.mlp.up_proj.weight"
    assert (found[name] - read_all(chat.base)[name]).abs().max() > 1e-2


def test_a_later_round_adds_the_rows_that_are_wrong(chat, tmp_path, monkeypatch):
    first = fit(chat, tmp_path / "one", rounds=1)
    monkeypatch.setattr(mistakes, "WRONG_KL", 0.0)
    second = fit(chat, tmp_path / "two", rounds=2)
    for before, after in zip(first.teachers, second.teachers, strict=True):
        assert before.checked == 0
        assert after.wrong == after.checked > 0
        assert after.rows > before.rows


def test_a_specialist_with_far_longer_answers_than_the_references_answers_its_rows(
    chat, tmp_path, asked
):
    """The stand-in's answers are as long as their prompts."""
    rows = [row | {"prompt": row["prompt"] + " word1" * 60} for row in questions(16)]
    domain = write_rows(tmp_path / "domain.jsonl", rows)
    fit_until(chat, tmp_path / "fit", solver._Solver, "fit", domain=domain, answer_tokens=None)
    (file,) = tmp_path.glob(".fit.fit/*/calibration.json")
    for row in Calibration.read(file).teachers[0].rows:
        assert len(row.token_ids) - row.prompt_length > 60
    fit(chat, tmp_path / "fit", domain=domain, answer_tokens=None)
    assert asked == ["specialist", "base"] * 2
    assert not (tmp_path / ".fit.fit").exists()


def test_a_round_that_adds_no_row_solves_nothing(chat, tmp_path, monkeypatch):
    monkeypatch.setattr(mistakes, "WRONG_KL", math.inf)
    solve = mock.Mock(wraps=solver.solve_model)
    monkeypatch.setattr(rounds, "solve_model", solve)
    fit_until(chat, tmp_path / "fit", rounds, "FitSummary", 2, overrides=[SINGLE_PROMPTS])
    (first,) = map(read_all, tmp_path.glob(".fit.fit/*/model-1"))
    first = {name: tensor.clone() for name, tensor in first.items()}
    second = fit(chat, tmp_path / "fit", overrides=[SINGLE_PROMPTS])
    assert solve.call_count == 1
    assert_same(read_all(second.model), first)
    assert all(one.checked and not one.wrong for one in second.teachers)


def test_fallbacks_are_in_the_log_the_summary_and_the_card(chat, tmp_path, caplog):
    summary = fit(chat, tmp_path / "fit", tokens=10, rounds=1)
    (warning,) = summary.warnings
    assert re.match(f"{summary.fallbacks['too few tokens']} .*`tokens`", warning)
    assert warning in caplog.text
    assert "fewer tokens" in (summary.model / "README.md").read_text()


KILLS = {
    "while sampling": (program, "with_answers", 1),
    "in the first round": (solver._SavedParts, "write", 2),
    "between the rounds": (rounds, "with_wrong_rows", 2),
    "before the model is written": (solver, "write_merged", 2),
    "after the model is written": (rounds, "FitSummary", 2),
    "while cleaning up": (work, "_discard", 1),
}


def test_a_fit_that_is_killed_anywhere_resumes_with_the_same_result(chat, tmp_path, monkeypatch):
    monkeypatch.setattr(mistakes, "WRONG_KL", 0.0)
    whole = fit(chat, tmp_path / "whole")
    solved = []
    save = solver._Solver._save
    monkeypatch.setattr(solver._Solver, "_save", lambda *a: (save(*a), solved.append(a[1])))
    for place, kill in KILLS.items():
        solved.clear()
        target = tmp_path / place / "fit"
        fit_until(chat, target, *kill)
        assert fit(chat, target).teachers == whole.teachers, place
        assert_same(read_all(target), read_all(whole.model))
        assert solved == [0, 1, 0, 1], place
        assert list(target.parent.iterdir()) == [target], place


def test_work_on_other_rows_is_not_resumed(chat, tmp_path):
    domain = write_rows(tmp_path / "domain.jsonl", questions(50))
    fit_until(chat, tmp_path / "fit", solver._SavedParts, "write", 2, domain=domain, rounds=1)
    write_rows(domain, questions(50, WORDS[100:]))
    for name in ("fit", "fresh"):
        fit(chat, tmp_path / name, domain=domain, rounds=1)
    assert_same(read_all(tmp_path / "fit"), read_all(tmp_path / "fresh"))
    assert not (tmp_path / ".fit.fit").exists()


def test_a_target_with_files_is_rejected_before_any_work(chat, tmp_path):
    plant(tmp_path / "fit", "notes.txt")
    for general_weight in (0, 1):
        with pytest.raises(ValueError, match="fit: already exists"):
            fit(chat, tmp_path / "fit", general_weight=general_weight)
    assert list(tmp_path.rglob("*")) == [tmp_path / "fit", tmp_path / "fit/notes.txt"]
    assert_planted(tmp_path / "fit", "notes.txt")


def test_a_target_that_appears_during_a_fit_is_left_alone(chat, tmp_path):
    fit_until(chat, tmp_path / "fit", solver, "write_merged", rounds=1)
    shutil.copytree(chat.specialist, tmp_path / "fit")
    with pytest.raises(ValueError, match="fit: already exists"):
        fit(chat, tmp_path / "fit", rounds=1)
    assert_same(read_all(tmp_path / "fit"), read_all(chat.specialist))


def test_the_users_files_and_links_in_the_work_directory_survive(chat, tmp_path):
    fit_until(chat, tmp_path / "fit", solver._SavedParts, "write", 4)
    root = tmp_path / ".fit.fit"
    (blocks,) = root.glob("*/round-2/blocks-*")
    directory = blocks.parents[1]
    plant(tmp_path / "elsewhere", "0.safetensors")
    (blocks.parent / f"blocks-{'0' * 16}").symlink_to(tmp_path / "elsewhere")
    planted = {
        root: ["a.txt", "mine/calibration.json"],
        directory: ["b.txt", "model-1/c.safetensors", "answers/d.json"],
        blocks.parent: ["blocks-notes.txt", "blocks-mine/1.safetensors"],
        blocks: ["e.safetensors"],
    }
    for parent, names in planted.items():
        plant(parent, *names)
    fit(chat, tmp_path / "fit")
    left = sorted(file.read_text() for file in root.rglob("*") if file.is_file())
    assert left == sorted(f"my {name}" for names in planted.values() for name in names)
    assert_planted(tmp_path / "elsewhere", "0.safetensors")


def test_a_second_fit_of_the_same_target_is_rejected(chat, tmp_path):
    settings = {"base": str(chat.base), "target": str(tmp_path / "fit")}
    config = with_inputs(fit_config([str(chat.specialist)], [str(chat.domain)], settings))
    with work.Work.of(config).locked(), pytest.raises(ValueError, match="fit: another process"):
        fit(chat, tmp_path / "fit")


def test_a_disk_without_room_is_reported_before_any_work(chat, tmp_path, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=1000))
    with pytest.raises(ValueError, match=f"target: {tmp_path} has 0.0 GiB"):
        fit(chat, tmp_path / "fit")
    assert list(tmp_path.iterdir()) == []
