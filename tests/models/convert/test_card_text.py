"""Names and licenses stay text in model and dataset cards."""

import json

import pytest
import yaml
from huggingface_hub import metadata_load

from megadistill.models.convert.model_card import CARD_FILE, Origin, model_card
from megadistill.prepare.card import describe
from tests.helpers.parsers import AWKWARD, rendered

TEXT = " ".join(AWKWARD)
TABLE_TAGS = {"h1", "h2", "p", "table", "thead", "tbody", "tr", "th", "td"}


@pytest.mark.parametrize("license_", [TEXT, "mit\n---\ntags: [other]"])
def test_a_model_card_shows_names_as_text(license_, tmp_path):
    (tmp_path / "config.json").write_text("{}")
    (tmp_path / CARD_FILE).write_text(f"---\nlicense: {json.dumps(license_)}\n---\n")
    tables = {TEXT: [("key", "value"), (TEXT, [0.9, 0.95])]}
    card = model_card(Origin(name=TEXT, method=TEXT, bases={TEXT: str(tmp_path)}, tables=tables))
    _, front, body = f"\n{card}".split("\n---\n")
    one_line = license_.replace("\n", " ")
    (tmp_path / "new.md").write_text(card)
    assert yaml.safe_load(front) == metadata_load(tmp_path / "new.md")
    assert yaml.safe_load(front)["license"] == one_line
    page = rendered(body)
    assert page.tags == TABLE_TAGS
    assert page.texts("h1") == page.texts("h2")[:1] == page.texts("p")[:1] == [TEXT]
    assert page.texts("td")[1:5] == [TEXT, one_line, TEXT, "[0.9, 0.95]"]


def test_a_dataset_card_shows_names_as_text():
    counts = dict.fromkeys(("read", "kept", "train", "heldout", "unusable", "near_duplicates"), 1)
    named = {key: {TEXT: 1} for key in ("unusable_by_reason", "excluded", "contaminated")}
    card = {
        "name": TEXT,
        "outputs": {TEXT: "0"},
        "length_unit": TEXT,
        "sources": {TEXT: {"from": TEXT, "licence": TEXT, "files": {}}},
        "parts": {TEXT: counts | named | {"prompt_length": {"min": 1}}},
        "benchmarks": {},
        "unchecked_benchmarks": {TEXT: TEXT},
        "departures": AWKWARD,
        "settings": {"contamination": None},
    }
    page = rendered(describe(card))
    assert page.tags == TABLE_TAGS | {"ul", "li", "code"}
    assert page.texts("li")[1:-1] == AWKWARD
    assert page.texts("code")[:2] == [TEXT, TEXT]
    assert page.texts("td") == [
        *(TEXT, TEXT, TEXT, "0"),
        *(TEXT, "1", "1", "1", "1", f"1 (1 {TEXT})", "1", f"{TEXT} 1", "1"),
        *(TEXT, TEXT, "1"),
    ]
