"""Names of models on the hub: their revisions, and what the cache has."""

from pathlib import Path

import pytest

from megadistill.convert.model_card import Origin, model_card
from megadistill.resolve import resolve
from tests.prepare import mock_hub

FIRST, SECOND = "a" * 40, "b" * 40


@pytest.fixture
def cached(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The snapshots of org/name, of which the first is its main branch."""
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    folder = tmp_path / "models--org--name"
    for revision in (FIRST, SECOND):
        (folder / "snapshots" / revision).mkdir(parents=True)
    (folder / "refs").mkdir()
    (folder / "refs" / "main").write_text(FIRST)
    return folder / "snapshots"


def test_a_name_may_pin_a_revision(cached: Path) -> None:
    assert resolve("model", "org/name") == cached / FIRST
    assert resolve("model", f"org/name@{SECOND}") == cached / SECOND
    with pytest.raises(ValueError, match="run `hf download org/name --revision v1`"):
        resolve("model", "org/name@v1")


def test_the_hub_is_told_of_a_base_without_its_revision(cached: Path) -> None:
    bases = {"student": f"org/name@{SECOND}"}
    card = model_card(Origin(name="new", method="Made up.", bases=bases))
    assert "\nbase_model:\n- org/name\n" in card
    assert f"| org/name@{SECOND} | student |" in card


def test_a_refused_download_names_the_http_status(tmp_path, monkeypatch):
    monkeypatch.setattr(mock_hub._Handler, "_response", lambda handler: (403, {}, b""))
    with mock_hub.serve([], tmp_path), pytest.raises(ValueError, match=r"org/model.*403"):
        resolve("model", "org/model")
