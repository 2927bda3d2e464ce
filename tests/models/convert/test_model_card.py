"""Exported models say what they are made of, and go to the hub, or one line says why not."""

import json
import threading
from base64 import b64decode
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import ClassVar

import pytest
from huggingface_hub import constants, metadata_load

from megadistill.models.convert.conversion import hf_to_megatron, megatron_to_hf
from megadistill.models.convert.merging import merge_linear
from megadistill.models.convert.model_card import CARD_FILE, Origin, model_card, public_settings
from megadistill.models.convert.pushing import push_model
from tests.helpers.specialists import edit_json
from tests.migrations.support import run_cli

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
    assert "https://huggingface.co/org/name (private" in total
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    with pytest.raises(ValueError, match="HF_HUB_OFFLINE=1"):
        push_model(model, "org/name")
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    monkeypatch.setattr("megadistill.models.convert.pushing.get_token", lambda: None)
    with pytest.raises(ValueError, match="`hf auth login`"):
        push_model(model, "org/name")
    with pytest.raises(ValueError, match="name: expected ORG/NAME"):
        push_model(model, "name")
    with pytest.raises(ValueError, match=r"no config\.json"):
        push_model(model.parent, "org/name")


class Hub(BaseHTTPRequestHandler):
    """Has the public repository org/name, to which nobody may write, and creates any other."""

    is_private: ClassVar[dict[str, bool]] = {}
    files: ClassVar[dict[str, bytes]] = {}

    def do_POST(self) -> None:
        lines = self.rfile.read(int(self.headers["Content-Length"])).splitlines()
        body = json.loads(lines[0])
        if self.path == "/api/repos/create":
            name = f"{body['organization']}/{body['name']}"
            code = 409 if name in self.is_private else 200
            is_private = body.get("private") or body.get("visibility") == "private"
            self.is_private.setdefault(name, is_private)
            self._answer(code, {"url": f"{constants.ENDPOINT}/{name}"})
        elif "/org/name/" in self.path:
            self._answer(403, {"error": "not yours"})
        elif "/preupload/" in self.path:
            modes = {"uploadMode": "regular", "shouldIgnore": False}
            self._answer(200, {"files": [file | modes for file in body["files"]]})
        else:
            files = [line["value"] for line in map(json.loads, lines) if line.get("key") == "file"]
            self.files.update({file["path"]: b64decode(file["content"]) for file in files})
            url = f"{constants.ENDPOINT}/org/new/commit/{'a' * 40}"
            self._answer(200, {"commitUrl": url, "commitOid": "a" * 40})

    def do_GET(self) -> None:
        name = "/".join(self.path.partition("?")[0].split("/")[3:5])
        self._answer(200, {"id": name, "private": self.is_private[name], "sha": "a" * 40})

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
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_XET", True)
        monkeypatch.setattr(Hub, "is_private", {"org/name": False})
        monkeypatch.setattr(Hub, "files", {})
        monkeypatch.setenv("HF_TOKEN", "hf_test")
        yield
        server.shutdown()


@pytest.mark.usefixtures("hub")
def test_a_hub_failure_gives_a_one_line_error(model: Path) -> None:
    with pytest.raises(ValueError, match=r"/org/name: .*403") as caught:
        push_model(model, "org/name", private=False)
    assert "\n" not in str(caught.value)


@pytest.mark.usefixtures("hub")
def test_a_public_repository_gets_no_upload_by_default(model: Path) -> None:
    with pytest.raises(ValueError, match=r"/org/name: .*is public.*--public"):
        push_model(model, "org/name")


@pytest.mark.usefixtures("hub")
@pytest.mark.parametrize("option", ["", "--private", "--public"])
def test_a_new_repository_is_public_only_on_request(model: Path, option: str) -> None:
    assert run_cli(f"push {model} org/new {option}") == 0
    assert Hub.is_private["org/new"] == (option != "--public")
    assert Hub.files["model.safetensors"] == (model / "model.safetensors").read_bytes()


@pytest.mark.usefixtures("hub")
def test_a_push_uploads_only_the_model_and_no_local_paths(model: Path) -> None:
    own = {file.name for file in model.iterdir()} | {"own.py", "tokenizer.json", "LICENSE"}
    own |= {"adapter/adapter_config.json", "adapter/adapter_model.safetensors"}
    stray = [".env", "rows.jsonl", "train.py", "training_args.bin", "wandb/run/config.json"]
    stray += ["trainer_state.json", "checkpoint-5/config.json", "adapter/notes.txt"]
    for name in (*own, *stray):
        (model / name).parent.mkdir(parents=True, exist_ok=True)
        if not (model / name).exists():
            (model / name).write_text("{}")
    edit_json(model / "config.json", _name_or_path="/home/ann/base", auto_map={"A": "own.Own"})
    edit_json(model / "adapter/adapter_config.json", base_model_name_or_path="/home/ann/base")
    left_out, _ = push_model(model, "org/new")
    assert Hub.is_private["org/new"]
    assert Hub.files.keys() == own
    assert "rows.jsonl" in left_out
    assert not any(b"/home/ann" in content for content in Hub.files.values())
    settings = json.loads((model / "config.json").read_text())
    assert settings["_name_or_path"] == "/home/ann/base"
    assert json.loads(Hub.files["config.json"]) == settings | {"_name_or_path": "base"}


def test_a_card_shows_only_the_numbers_and_names_of_a_config() -> None:
    reward = {"kind": "custom", "import_path": "my.rewards:score", "weight": 0.5, "scale": None}
    secret = {"kwargs": {"pin": 1234}, "url": "http://judge/v1", "prompt": "Ann has the flu."}
    hidden = dict.fromkeys(secret, "(not shown)")
    assert public_settings({"rewards": [reward | secret]}) == {"rewards": [reward | hidden]}
