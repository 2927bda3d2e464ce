"""Exported models say what they are made of, and go to the hub, or one line says why not."""

import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from huggingface_hub import constants, metadata_load

from megadistill.convert.conversion import hf_to_megatron, megatron_to_hf
from megadistill.convert.merging import merge_linear
from megadistill.convert.model_card import CARD_FILE, Origin, model_card
from megadistill.convert.pushing import push_model

CARD = "---\nbase_model: org/base\nlicense: {}\n---\n# Mine\n"


@pytest.fixture
def model(models: dict[str, Path], tmp_path: Path) -> Path:
    """A model whose own card names its base on the hub."""
    made = merge_linear([models["llama-tied"], models["llama-tied"]], tmp_path / "model")
    (made / CARD_FILE).write_text(CARD.format("apache-2.0"))
    return made


def test_a_model_card_inherits_metadata_from_its_base_models(model: Path, tmp_path: Path) -> None:
    other = tmp_path / "other"
    other.mkdir()
    for content, licence in (
        (CARD.format("apache-2.0"), "apache-2.0"),
        (CARD.format("mit"), "other"),
        (CARD.format("apache-2.0").replace("org/base", "/data/models/base"), "apache-2.0"),
        ("---\n: [\n---\n", "other"),  # no YAML
        ("nothing", "other"),
    ):
        (other / CARD_FILE).write_text(content)
        bases = {"first": str(model), "second": str(other)}
        origin = Origin(name="new", method="Made up.", bases=bases, teachers={"t": "gone/teacher"})
        (tmp_path / CARD_FILE).write_text(model_card(origin))
        front = metadata_load(tmp_path / CARD_FILE)
        assert front is not None
        assert (front["license"], front["base_model"]) == (licence, ["org/base"])
    text = (tmp_path / CARD_FILE).read_text()
    assert f"| {tmp_path.name}/other | second | unknown |\n| gone/teacher | t | unknown |" in text
    assert str(tmp_path) not in text
    assert "\n| torch | 2." in text


def test_conversions_and_merges_have_cards(model: Path, tmp_path: Path) -> None:
    hf_to_megatron(model, tmp_path / "megatron")
    converted = megatron_to_hf(tmp_path / "megatron", tmp_path / "hf")
    merged = merge_linear([converted, model], tmp_path / "merged", [1, 3])
    for made, relation in ((converted, "finetune"), (merged, "merge")):
        front = metadata_load(made / CARD_FILE)
        assert front is not None
        assert front["base_model"] == ["org/base"]
        assert (front["license"], front["base_model_relation"]) == ("apache-2.0", relation)
    assert "/model | merged 2, weight 3 | apache-2.0 |" in (merged / CARD_FILE).read_text()


def test_a_push_dry_run_lists_the_files_or_reports_missing_requirements(
    model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    *files, total = push_model(model, "org/name", dry_run=True)
    names = ["README.md", "config.json", "generation_config.json", "model.safetensors"]
    assert [line.split()[1] for line in files] == names
    assert "https://huggingface.co/org/name (public" in total
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    with pytest.raises(ValueError, match="HF_HUB_OFFLINE=1"):
        push_model(model, "org/name")
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    monkeypatch.setattr("megadistill.convert.pushing.get_token", lambda: None)
    with pytest.raises(ValueError, match="`hf auth login`"):
        push_model(model, "org/name")
    with pytest.raises(ValueError, match="name: expected ORG/NAME"):
        push_model(model, "name")
    with pytest.raises(ValueError, match=r"no config\.json"):
        push_model(model.parent, "org/name")


class Hub(BaseHTTPRequestHandler):
    """Knows one repository, which is public, and lets nobody write."""

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        code = 409 if self.path == "/api/repos/create" else 403
        self._answer(code, {"error": "not yours", "url": f"{constants.ENDPOINT}/org/name"})

    def do_GET(self) -> None:
        self._answer(200, {"id": "org/name", "private": False, "siblings": []})

    def _answer(self, code: int, content: object) -> None:
        data = json.dumps(content).encode()
        self.send_response(code)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, *_: object) -> None:
        """Nothing."""


@pytest.fixture
def hub(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with HTTPServer(("127.0.0.1", 0), Hub) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        monkeypatch.setattr(constants, "ENDPOINT", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setenv("HF_TOKEN", "hf_test")
        yield
        server.shutdown()


@pytest.mark.usefixtures("hub")
def test_a_hub_failure_gives_a_one_line_error(model: Path) -> None:
    with pytest.raises(ValueError, match=r"/org/name: .*403") as caught:
        push_model(model, "org/name")
    assert "\n" not in str(caught.value)
    with pytest.raises(ValueError, match=r"/org/name: .*is public"):
        push_model(model, "org/name", private=True)
