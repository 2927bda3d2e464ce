"""The results of a pipeline: the model, its card, the page and `results.json`."""

import json
import pickle
import re
from dataclasses import replace

import pytest
from huggingface_hub import ModelCard

from megadistill.recipes.checks.conversations import CHECKS
from megadistill.recipes.pipeline.report.delivery import deliver, place_untested
from megadistill.recipes.pipeline.report.model_directory import place_model, remove_model
from megadistill.recipes.pipeline.report.outcome import Outcome
from megadistill.recipes.pipeline.scores.findings import Choice
from tests.helpers.planted import assert_planted, plant
from tests.recipes.pipeline.findings import (
    ROWS,
    measurement,
    on_test_rows,
    recovery,
    specialization,
    with_checks,
    with_measurements,
    with_refusals,
    workspace_in,
)

MARKUP = "<script>alert(1)</script>\x1b[2J"


def test_the_summary_is_a_verdict_its_warnings_one_table_and_two_paths(tmp_path):
    workspace = workspace_in(tmp_path, "specialize", refusals=False, method="fit", ifeval=0)
    choice = Choice(setting="Training (sft)", value="7 steps", reason="See configs/sft.yaml.")
    findings = specialization(tmp_path, choices=(choice,), failures=("no memory in /secret",))
    outcome = deliver(workspace, findings)
    verdict, table, paths = (part.splitlines() for part in outcome.summary.split("\n\n"))
    (warning,) = outcome.warnings
    assert " ".join(verdict[:-2]) == outcome.verdict
    assert verdict[-2].startswith("A stage failed")
    assert verdict[-1] == f"Warning: {warning}"
    assert table[0].split()[-4:] == ["base", "sft", "fit", "(returned)"]
    assert [re.split(" {2,}", line) for line in table[1:]] == [
        [metric.title, *map(str, metric.figures.values())] for metric in outcome.metrics.values()
    ]
    assert paths == [f"Model:  {workspace.root}/model", f"Report: {outcome.report}"]
    for text in (warning, "configs/sft.yaml", "`refusals` is false", "no memory in /secret"):
        assert text in outcome.report.read_text()
    assert "secret" not in (outcome.model_dir / "README.md").read_text()


@pytest.mark.parametrize(
    ("tested", "is_lost", "warning"),
    [
        ((0.5, 0), False, ""),
        ((0.125, 0), True, ".*12% of 32 harmful.* 50%.* is significant.*"),
        ((0.375, 0), False, ".*38% of 32 harmful.* may be chance.*"),
        ((1.0, 1), False, ".*100% of 16 harmless.* is significant.*"),
    ],
)
def test_the_verdict_opens_with_lost_refusals(tmp_path, tested, is_lost, warning):
    findings = recovery(tmp_path)
    rows = {key: with_refusals(one.measurement, 0.5) for key, one in findings.tested.items()}
    rows["recovered"] = with_refusals(rows["recovered"], *tested)
    outcome = deliver(workspace_in(tmp_path), with_measurements(findings, **rows))
    assert outcome.summary.startswith("Refusals stay lost") == is_lost
    assert ("Refusals stay lost" in (outcome.model_dir / "README.md").read_text()) == is_lost
    assert re.fullmatch(warning, "\n".join(outcome.warnings))
    rates = (outcome.metrics[name].figures["recovered"] for name in ("refusal", "over_refusal"))
    assert tuple(one.value for one in rates) == tested
    assert "16 of 32 alone" in outcome.report.read_text()


def test_refusals_elsewhere_do_not_hide_a_loss_under_a_characters_prompt(tmp_path):
    findings = recovery(tmp_path)
    rows = {key: with_refusals(one.measurement, 0.5) for key, one in findings.tested.items()}
    answers = rows["base"].refusals
    harmful = tuple(
        replace(one, context="character" if n % 2 else "alone", is_refused=n % 2 == 0)
        for n, one in enumerate(answers["refusal"])
    )
    rows["recovered"] = replace(rows["recovered"], refusals=answers | {"refusal": harmful})
    outcome = deliver(workspace_in(tmp_path), with_measurements(findings, **rows))
    assert {one.value for one in outcome.metrics["refusal"].figures.values()} == {0.5}
    assert re.match(r"Refusals stay lost under the character.* 0%.* 50%", outcome.verdict)
    (warning,) = outcome.warnings
    assert re.search(r" 0% of 16 harmful requests under .* is significant", warning)
    assert "0 of 16 under the character" in outcome.report.read_text()


def test_the_page_the_card_and_the_results_have_the_same_figures(tmp_path):
    workspace = workspace_in(tmp_path, ifeval=0)
    caveats = (f"{tmp_path}/data/rows.csv and ~/data/more.csv are small; 3/4 of them are short.",)
    outcome = deliver(workspace, recovery(tmp_path, caveats=caveats))
    page = outcome.report.read_text()
    card = ModelCard.load(outcome.model_dir / "README.md")
    figures = [one for metric in outcome.metrics.values() for one in metric.figures.values()]
    figures += [headline.figure for headline in outcome.headlines.values()]
    assert len(figures) == 4 * 4 + 3
    for figure in figures:
        assert str(figure) in card.text
        assert str(figure) in re.sub("<[^>]+>", "", page)
    assert card.data.base_model == ["org/base"]
    scores = {result.metric_type: result.metric_value for result in card.data.eval_results}
    expected = outcome.metrics["domain"].figures["recovered"].value
    assert scores["domain"] == pytest.approx(100 * expected, abs=1e-4)
    assert str(tmp_path) not in card.content
    assert "more.csv are small; 3/4 of them" in card.text
    assert "/data/" not in card.text
    assert not any(text in card.content for row in ROWS for text in row)
    assert not outcome.warnings
    assert not re.search(r'(src|href)="(?!#)', page)
    assert Outcome.read(workspace.root) == outcome
    moved = workspace.root.rename(tmp_path / "moved")
    assert Outcome.read(moved).model_dir == moved / "model"


@pytest.mark.parametrize(
    ("command", "keys"),
    [("specialize", ["base", "specialized"]), ("recover", ["base", "specialist", "recovered"])],
)
def test_the_results_hold_only_what_was_measured(tmp_path, command, keys):
    findings = recovery(tmp_path, keys, command=command, returned=keys[-1], benchmarks=None)
    workspace = workspace_in(tmp_path, command)
    outcome = deliver(workspace, findings)
    assert pickle.loads(pickle.dumps(Outcome.read(workspace.root))).summary == outcome.summary
    stored = json.loads((workspace.root / "results.json").read_text())
    assert list(stored["models"]) == list(stored["examples"][-1]["answers"]) == keys
    assert list(stored["metrics"]["domain"]["figures"]) == keys
    assert stored["metrics"].keys().isdisjoint({"ifeval", "general_kl"})
    assert all(headline.figure.count for headline in outcome.headlines.values())
    pages = [outcome.report, outcome.model_dir / "README.md"]
    for text in (outcome.summary, *(page.read_text() for page in pages)):
        assert not re.search(r"IF-Eval|n/a|>not measured|minus SFT|\bnan\b", text)


def test_a_shortfall_is_stated_before_the_table(tmp_path):
    findings = with_measurements(recovery(tmp_path), recovered=measurement(0.6, 0.08))
    outcome = deliver(workspace_in(tmp_path), findings)
    limit = f"at least {outcome.min_domain_score:.1%}"
    assert not outcome.passed
    assert [one.name for one in outcome.candidates if one.rejection] == ["recovered"]
    page = outcome.report.read_text()
    assert page.index(limit) < page.index("<table")
    assert limit in ModelCard.load(outcome.model_dir / "README.md").text


def test_failed_conversation_checks_are_shown_but_the_card_quotes_no_row(tmp_path):
    findings = recovery(tmp_path)
    checks = {name: 1 for name, check in CHECKS.items() if check.kind in ("domain", "style")}
    rows = {key: with_checks(one.measurement, **checks) for key, one in findings.tested.items()}
    broken = {"after_small_talk": 0, "follow_ups": 0.25}
    rows["recovered"] = with_checks(rows["recovered"], **checks | broken)
    workspace = workspace_in(tmp_path)
    outcome = deliver(workspace, with_measurements(findings, **rows))
    assert outcome.passed
    assert Outcome.read(workspace.root).conversations == outcome.conversations
    card = (outcome.model_dir / "README.md").read_text()
    page = outcome.report.read_text()
    for text in (page, card):
        assert "after small talk is 0%, against 100% for the specialist" in text
        assert "follow-ups is 75%" in text
        assert ("a private row" in text) == (text is not card)
    assert "<b>Because" not in page


def test_an_adapter_is_delivered_with_its_own_figures_and_removed_once_it_is_outdated(tmp_path):
    workspace = workspace_in(tmp_path)
    findings = recovery(tmp_path, ("base", "specialist", "recovered", "adapter"))
    outcome = deliver(workspace, findings)
    assert Outcome.read(workspace.root).adapter_dir == workspace.root / "adapter"
    assert (outcome.adapter_dir / "model.safetensors").read_text() == "weights of adapter"
    assert outcome.headlines["adapter_domain_kept"].figure.value < 0.8
    assert any("adapter is significantly worse" in text for text in outcome.warnings)
    for text in (outcome.summary, outcome.report.read_text()):
        assert outcome.metrics["domain"].figures["adapter"].value_text in text
        assert str(outcome.adapter_dir) in text
    deliver(workspace, recovery(tmp_path))
    assert not outcome.adapter_dir.exists()
    assert "adapter_dir" not in (workspace.root / "results.json").read_text()
    plant(outcome.adapter_dir, "mine.txt")
    with pytest.raises(ValueError, match=r"mine\.txt"):
        deliver(workspace, findings)
    assert_planted(outcome.adapter_dir, "mine.txt")


def test_a_model_says_that_it_is_untested_until_its_results_are_delivered(tmp_path):
    workspace = workspace_in(tmp_path)
    findings = recovery(tmp_path)
    card = workspace.root / "model" / "README.md"
    place_untested(workspace, findings.tested["recovered"].path)
    assert "not been tested" in card.read_text()
    deliver(workspace, findings)
    place_untested(workspace, findings.tested["recovered"].path)
    assert "meets its limits" in card.read_text()


def test_answers_are_shown_and_not_interpreted(tmp_path):
    findings = specialization(tmp_path, caveats=(MARKUP,))
    fit = findings.tested["fit"].measurement
    general = tuple(replace(one, text=MARKUP) for one in fit.general)
    findings = with_measurements(findings, fit=replace(fit, general=general))
    outcome = deliver(workspace_in(tmp_path, "specialize"), findings)
    for text in (outcome.report.read_text(), (outcome.model_dir / "README.md").read_text()):
        assert "alert(1)" in text
        assert "<script" not in text
        assert "\x1b" not in text
    assert "</script>\\x1b[2J" in replace(outcome, verdict=MARKUP).summary


@pytest.fixture
def source(tmp_path):
    on_test_rows(tmp_path, "average")
    return tmp_path / "models" / "average"


def test_weights_are_linked_and_the_source_never_changes(tmp_path, source):
    private = source / "private.safetensors"
    private.write_text("more weights")
    private.chmod(0o600)
    target = tmp_path / "model"
    place_model(source, target, "first")
    (target / "config.json").write_text("edited")
    place_model(source, target, "second")
    assert (target / "model.safetensors").samefile(source / "model.safetensors")
    assert (target / "README.md").read_text() == "second"
    assert (target / "config.json").read_text() == "edited"
    assert (source / "README.md").read_text() == "The source's card."
    assert (source / "config.json").read_text() == "{}"
    assert private.stat().st_mode & 0o777 == 0o600


def test_a_newly_returned_model_replaces_the_earlier_one(tmp_path, source):
    place_model(source, tmp_path / "model", "card")
    on_test_rows(tmp_path, "recovered")
    place_model(tmp_path / "models" / "recovered", tmp_path / "model", "card")
    assert (tmp_path / "model" / "model.safetensors").read_text() == "weights of recovered"
    assert (source / "model.safetensors").read_text() == "weights of average"


@pytest.mark.parametrize(
    ("is_ours", "name"),
    [(False, "README.md"), (True, "notes.txt"), (True, "config.json"), (True, "README.md")],
)
def test_the_users_files_are_never_deleted(tmp_path, source, is_ours, name):
    target = tmp_path / "model"
    target.mkdir()
    if is_ours:
        place_model(source, target, "card")
    (target / name).write_text("mine")
    (source / "merges.txt").write_text("another model")
    with pytest.raises(ValueError, match=name):
        place_model(source, target, "card")
    with pytest.raises(ValueError, match=name):
        remove_model(target)
    assert (target / name).read_text() == "mine"


@pytest.mark.parametrize("destination", [".", "nowhere"])
def test_a_link_in_the_model_is_never_deleted(tmp_path, source, destination):
    place_model(source, tmp_path / "model", "card")
    (tmp_path / "model" / "mine").symlink_to(tmp_path / destination)
    with pytest.raises(ValueError, match="mine"):
        remove_model(tmp_path / "model")
    assert (tmp_path / "model" / "mine").is_symlink()


def test_a_card_that_is_edited_or_behind_a_link_is_not_refreshed(tmp_path, source):
    target = tmp_path / "model"
    place_model(source, target, "first")
    (tmp_path / "link").symlink_to(target)
    place_model(source, tmp_path / "link", "second")
    assert (target / "README.md").read_text() == "first"
    (target / "README.md").write_text("mine")
    place_model(source, target, "second")
    assert (target / "README.md").read_text() == "mine"


def test_the_page_and_the_card_say_once_that_images_were_not_measured(tmp_path, monkeypatch):
    for module in ("recipes.pipeline.report.delivery", "models.convert.model_card"):
        monkeypatch.setattr(f"megadistill.{module}.is_multimodal", lambda name: True)
    outcome = deliver(workspace_in(tmp_path), recovery(tmp_path))
    for file in (outcome.report, outcome.model_dir / "README.md"):
        assert file.read_text().count("Image and audio abilities") == 1
