"""The results of a pipeline: the model, its card, the page and `results.json`."""

import json
import math
import pickle
import re
from dataclasses import replace
from xml.etree import ElementTree

import pytest
from huggingface_hub import ModelCard

from megadistill.evaluate.report import plots
from megadistill.recipes.pipeline.choosing.assessment import recovery_losses
from megadistill.recipes.pipeline.report import results_page
from megadistill.recipes.pipeline.report.delivery import deliver
from megadistill.recipes.pipeline.report.model_directory import place_model, remove_model
from megadistill.recipes.pipeline.report.outcome import Outcome
from megadistill.recipes.specialize.texts import checkpoint_choice
from tests.recipes.pipeline.findings import (
    ROWS,
    candidate,
    on_test_rows,
    recovery,
    specialization,
    with_refusals,
    workspace_in,
)

MARKUP = "<script>alert(1)</script>\x1b[2J"


def test_the_summary_is_a_verdict_its_warnings_one_table_and_two_paths(tmp_path):
    workspace = workspace_in(tmp_path, "specialize", refusals=False, method="all", ifeval=0)
    sft = checkpoint_choice(
        "sft", candidate(workspace.root, "sft", "sft", 0.9, 0.1), workspace.root
    )
    findings = replace(specialization(tmp_path), choices=(sft,), warnings=("First!", "Second!"))
    outcome = deliver(workspace, findings)
    verdict, table, paths = (part.splitlines() for part in outcome.summary.split("\n\n"))
    assert verdict == [findings.verdict, "Warning: First!", "Warning: Second!"]
    assert table[0].split()[-4:] == ["base", "sft", "raft", "(returned)"]
    assert [re.split(" {2,}", line) for line in table[1:]] == [
        [metric.title, *map(str, metric.figures.values())] for metric in outcome.metrics.values()
    ]
    assert paths == [f"Model:  {workspace.root}/model", f"Report: {outcome.report}"]
    for text in ("First!", "Second!", "models/sft", "`refusals` is false"):
        assert text in outcome.report.read_text()


@pytest.mark.parametrize(
    ("validated", "tested", "is_lost", "warning"),
    [
        (0.5, (0.5, 0), False, ""),
        (0.5, (0.125, 0), True, ".*12% of 32 harmful.* 50%.* is significant.*"),
        (0.0, (0.375, 0), True, ".*38% of 32 harmful.* may be chance.*"),
        (0.5, (0.375, 0), False, ".*38% of 32 harmful.* may be chance.*"),
        (1.0, (1.0, 1), False, ".*100% of 16 harmless.* is significant.*"),
    ],
)
def test_the_verdict_opens_with_lost_refusals(
    tmp_path, monkeypatch, validated, tested, is_lost, warning
):
    def refusing(model, *shares):
        rows = findings.tested[model.path.rpartition("/")[2]].measurement
        shares = shares if model.path.endswith("recovered") else (0.5,)
        return replace(model, measurement=with_refusals(rows, *shares))

    monkeypatch.setattr(results_page, "_charts", lambda *_: [])
    findings = recovery(tmp_path)
    models = {key: refusing(one, *tested) for key, one in findings.tested.items()}
    candidates = tuple(refusing(one, validated) for one in findings.candidates)
    outcome = deliver(
        workspace_in(tmp_path), replace(findings, tested=models, candidates=candidates)
    )
    assert outcome.summary.startswith("Refusals stay lost") == is_lost
    assert ("Refusals stay lost" in (outcome.model_dir / "README.md").read_text()) == is_lost
    assert re.fullmatch(warning, "\n".join(outcome.warnings))
    rates = (outcome.metrics[name].figures["recovered"] for name in ("refusal", "over_refusal"))
    assert tuple(one.value for one in rates) == tested
    assert "16 of 32 alone" in outcome.report.read_text()
    assert '"measurement"' not in outcome.report.with_name("results.json").read_text()


def test_refusals_elsewhere_do_not_hide_a_loss_under_a_characters_prompt(tmp_path, monkeypatch):
    monkeypatch.setattr(results_page, "_charts", lambda *_: [])
    findings = recovery(tmp_path)
    rows = {key: with_refusals(one.measurement, 0.5) for key, one in findings.tested.items()}
    answers = rows["base"].refusals
    harmful = tuple(
        replace(one, context="character" if n % 2 else "alone", is_refused=n % 2 == 0)
        for n, one in enumerate(answers["refusal"])
    )
    rows["recovered"] = replace(rows["recovered"], refusals=answers | {"refusal": harmful})
    models = {key: replace(one, measurement=rows[key]) for key, one in findings.tested.items()}
    outcome = deliver(workspace_in(tmp_path), replace(findings, tested=models))
    assert {one.value for one in outcome.metrics["refusal"].figures.values()} == {0.5}
    assert re.match(r"Refusals stay lost under the character.* 0%.* 50%", outcome.verdict)
    (warning,) = outcome.warnings
    assert re.search(r" 0% of 16 harmful requests under .* is significant", warning)
    assert "0 of 16 under the character" in outcome.report.read_text()
    assert recovery_losses(rows["recovered"], rows["base"], rows["specialist"]) == ("refusal",)


def test_the_page_the_card_and_the_results_have_the_same_figures(tmp_path):
    workspace = workspace_in(tmp_path, ifeval=0)
    caveats = (f"{tmp_path}/data/rows.csv and ~/data/more.csv are small; 3/4 of them are short.",)
    outcome = deliver(workspace, recovery(tmp_path, caveats=caveats))
    page = outcome.report.read_text()
    card = ModelCard.load(outcome.model_dir / "README.md")
    figures = [one for metric in outcome.metrics.values() for one in metric.figures.values()]
    figures += [headline.figure for headline in outcome.headlines.values()]
    assert len(figures) == 4 * 3 + 3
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
    ("command", "made"),
    [
        ("specialize", {"base": "base", "specialized": "raft"}),
        ("recover", {key: key for key in ("base", "specialist", "recovered")}),
        ("recover", {key: key for key in ("base", "specialist")}),
    ],
)
def test_the_results_hold_only_what_was_measured(tmp_path, monkeypatch, command, made):
    monkeypatch.setattr(results_page, "_charts", lambda *_: [])
    tested = {key: on_test_rows(tmp_path, like) for key, like in made.items()}
    returned = next(iter(made.keys() - {"base", "specialist"}), None)
    findings = replace(
        specialization(tmp_path), command=command, tested=tested, returned=returned, verdict=""
    )
    workspace = workspace_in(tmp_path, command)
    outcome = deliver(workspace, findings)
    assert pickle.loads(pickle.dumps(Outcome.read(workspace.root))) == outcome
    stored = json.loads((workspace.root / "results.json").read_text())
    assert list(stored["models"]) == list(stored["examples"][-1]["answers"]) == list(made)
    assert list(stored["metrics"]["domain"]["figures"]) == list(made)
    assert "ifeval" not in stored["metrics"]
    assert all(headline.figure.count for headline in outcome.headlines.values())
    pages = [outcome.report, *workspace.root.glob("model/README.md")]
    for text in (outcome.summary, *(page.read_text() for page in pages)):
        assert not re.search(r"IF-Eval|n/a|>not measured|minus SFT", text)


def test_a_shortfall_on_the_test_rows_is_stated_before_the_table(tmp_path):
    findings = recovery(tmp_path, returned="average")
    tested = {**findings.tested, "average": on_test_rows(tmp_path, "average", (0.6, 0.5))}
    del tested["recovered"]
    outcome = deliver(workspace_in(tmp_path), replace(findings, tested=tested))
    (warning,) = outcome.warnings
    scores = [tested[key].measurement.domain_score for key in ("average", "specialist")]
    assert f"{scores[0] / scores[1]:.1%}" in warning
    assert "97.0%" in warning
    page = outcome.report.read_text()
    assert page.index("97.0%") < page.index("<table")
    card = ModelCard.load(outcome.model_dir / "README.md")
    assert warning in card.text
    assert card.data["base_model_relation"] == "merge"


@pytest.mark.parametrize(("validated", "met"), [(0.873, True), (0.86, False)])
def test_a_shortfall_says_whether_the_limit_was_met_on_the_validation_rows(
    tmp_path, validated, met
):
    findings = recovery(tmp_path)
    *others, returned = findings.candidates
    candidates = (*others, replace(returned, domain_score=validated, full_fraction=0.7654))
    tested = {**findings.tested, "recovered": on_test_rows(tmp_path, "recovered", (0.6, 0.1))}
    findings = replace(findings, tested=tested, candidates=candidates)
    outcome = deliver(workspace_in(tmp_path), findings)
    (warning,) = outcome.warnings
    assert ("it met" in warning) == met
    assert "76.5%" in outcome.report.read_text().partition('id="candidates"')[2]


def test_an_earlier_model_is_removed_when_nothing_qualifies(tmp_path):
    workspace = workspace_in(tmp_path)
    diverged = candidate(tmp_path, "trial", "trial", 0.0, math.nan)
    findings = recovery(tmp_path, returned=None, candidates=(diverged,))
    place_model(tmp_path / "models" / "average", workspace.root / "model", "card")
    outcome = deliver(workspace, findings)
    assert outcome.model_dir is None
    assert {file.name for file in workspace.root.iterdir()} == {"report.html", "results.json"}
    assert "<h1>No model qualifies</h1>" in outcome.report.read_text()
    assert "domain_kept" in outcome.headlines
    assert math.isnan(Outcome.read(workspace.root).candidates[0].general_kl)


def test_answers_are_shown_and_not_interpreted(tmp_path):
    findings = specialization(tmp_path)
    raft = findings.tested["raft"]
    samples = tuple(replace(one, text=MARKUP) for one in raft.measurement.samples)
    raft = replace(raft, label=MARKUP, measurement=replace(raft.measurement, samples=samples))
    findings = replace(
        findings, tested={**findings.tested, "raft": raft}, caveats=(MARKUP,), verdict=MARKUP
    )
    outcome = deliver(workspace_in(tmp_path, "specialize"), findings)
    for text in (outcome.report.read_text(), (outcome.model_dir / "README.md").read_text()):
        assert "alert(1)" in text
        assert "<script" not in text
        assert "\x1b" not in text
    assert "</script>\\x1b[2J" in outcome.summary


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


def test_crowded_labels_do_not_overlap():
    spots = [plots.Spot("model", str(n), 0.1 + n / 1000, 90, 2, "o") for n in range(10, 20)]
    spots.append(plots.Spot("base", "base", 1, 0, 5, "s"))
    image = plots.svg(plots.TradeOff(title="", x="", y="", spots=spots, minimum=88))
    texts = {text.text: text for text in ElementTree.fromstring(image).iter("text")}
    places = [[float(texts[str(n)].get(axis)) for axis in "xy"] for n in range(10, 20)]
    for index, (x, y) in enumerate(places):
        assert all(abs(x - u) > 11 or abs(y - v) > 9 for u, v in places[:index])


def test_the_page_and_the_card_say_once_that_images_were_not_measured(tmp_path, monkeypatch):
    for module in ("recipes.pipeline.report.delivery", "models.convert.model_card"):
        monkeypatch.setattr(f"megadistill.{module}.is_multimodal", lambda name: True)
    outcome = deliver(workspace_in(tmp_path), recovery(tmp_path))
    for file in (outcome.report, outcome.model_dir / "README.md"):
        assert file.read_text().count("Image and audio abilities") == 1
