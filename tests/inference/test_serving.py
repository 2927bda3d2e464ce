"""Models that a shard serves: started, found, and ended, with a small server in vLLM's place."""

import asyncio
import os
import re
import subprocess
import sys
from argparse import Namespace
from pathlib import Path

import httpx2
import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient

from megadistill.config.inference import EngineConfig, ServedConfig
from megadistill.inference import serving
from megadistill.inference.backend import vllm_arguments
from megadistill.inference.backend.vllm_arguments import vllm_environment
from megadistill.inference.chat import Usage
from megadistill.inference.requests import ChatRequest, SamplingParams
from megadistill.inference.serving import HOST, open_models, serve_command, serve_environment
from megadistill.inference.vllm_serve import RequireKey
from tests.helpers.tiny import write_model, write_model_config
from tests.inference.scripted import completion

SERVER = """
import os, sys
from http.server import BaseHTTPRequestHandler, HTTPServer
class Handler(BaseHTTPRequestHandler):
    def do_GET(self): self.answer(200, "")
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        known = self.headers["Authorization"] == "Bearer " + os.environ["VLLM_API_KEY"]
        self.answer(200 if known else 401, sys.argv[2])
    def answer(self, status, text):
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(text.encode())
HTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
"""


def stand_in(_: ServedConfig, name: str, port: int, *, gpu: bool) -> list[str]:
    assert not gpu
    if name == "broken":
        return [sys.executable, "-c", "raise SystemExit('no such weights')"]
    return [sys.executable, "-c", SERVER, str(port), completion(f"I am {name}")]


@pytest.fixture
def config(tmp_path: Path) -> ServedConfig:
    return ServedConfig(path=str(write_model_config(tmp_path / "model")), tries=1)


@pytest.mark.integration
def test_models_are_served_inside_the_context_manager(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, config: ServedConfig
) -> None:
    monkeypatch.setattr(serving, "serve_command", stand_in)
    monkeypatch.setattr(serving, "opening_of", lambda _: "")  # the model has no tokenizer
    for proxy in ("http_proxy", "HTTP_PROXY", "ALL_PROXY"):  # no way for our own traffic
        monkeypatch.setenv(proxy, "http://127.0.0.1:9")
    monkeypatch.delenv("no_proxy", raising=False)
    monkeypatch.delenv("NO_PROXY", raising=False)
    usage = Usage()

    async def ask() -> list[str]:
        request = ChatRequest(
            messages=[{"role": "user", "content": "?"}], sampling=SamplingParams(max_tokens=9)
        )
        answers = [(await model.ask(request, usage)).text for model in models.values()]
        for model in models.values():
            await model.close()
        return answers

    with open_models({"one": config, "two": config}, gpu=False, logs=tmp_path) as models:
        urls = [model.base_url for model in models.values()]
        assert asyncio.run(ask()) == ["I am one", "I am two"]
        assert all(url.startswith(f"http://{HOST}:") for url in urls)
    assert (usage.requests, usage.completion_tokens) == (2, 10)
    for url in urls:
        with pytest.raises(httpx2.ConnectError):
            httpx2.get(url, timeout=5, trust_env=False)


@pytest.mark.integration
def test_a_server_that_exits_is_reported_with_its_log_tail(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, config: ServedConfig
) -> None:
    monkeypatch.setattr(serving, "serve_command", stand_in)
    monkeypatch.setattr(serving, "opening_of", lambda _: "")  # the model has no tokenizer
    models = {"one": config, "broken": config}
    with (
        pytest.raises(ValueError, match=r"(?s)models.broken: broken ended .*no such weights"),
        open_models(models, gpu=False, logs=tmp_path),
    ):
        pass


def test_serve_commands_contain_no_secrets_and_assign_gpus_per_model(
    monkeypatch: pytest.MonkeyPatch, config: ServedConfig
) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,5,6,7")
    two = ServedConfig(path=config.path, engine=EngineConfig(tp=2))
    words = serve_command(two, "judge", 1234, gpu=True)
    assert words[words.index("--tensor-parallel-size") + 1] == "2"
    assert words[words.index("--host") + 1] == "127.0.0.1"
    environment = serve_environment(two, "secret", (2, 3), gpu=True)
    assert environment["CUDA_VISIBLE_DEVICES"] == "6,7"
    assert environment["VLLM_API_KEY"] == "secret"
    assert "secret" not in words
    for quick, dtype in ((True, "bfloat16"), (False, "float32")):
        monkeypatch.setattr(vllm_arguments, "multiplies_bf16", lambda quick=quick: quick)
        words = serve_command(config, "judge", 1234, gpu=False)
        assert words[words.index("--dtype") + 1] == dtype
    assert {"--enforce-eager", "--no-enable-chunked-prefill"} < set(words)
    assert "secret" not in os.environ.values()


def test_every_plain_vllm_serve_command_of_the_manual_listens_on_loopback():
    root = Path(__file__).parents[2]
    pages = [root / "README.md", *(root / "docs").rglob("*.md")]
    lines = [line for page in pages for line in page.read_text().splitlines()]
    commands = [line for line in lines if re.match(r"(\w+=\S+ )*vllm serve ", line)]
    assert commands
    assert [line for line in commands if "--host 127.0.0.1" not in line] == []


@pytest.mark.parametrize("source", ["environment", "option", None])
def test_every_route_but_health_requires_the_servers_key(source, monkeypatch):
    monkeypatch.setenv("VLLM_API_KEY", "right" if source == "environment" else "")
    app = FastAPI()
    app.state.args = Namespace(api_key=["right"] if source == "option" else None)
    app.add_api_route("/{path:path}", lambda path: path, methods=["GET", "POST", "OPTIONS"])
    app.add_middleware(RequireKey)
    with TestClient(app) as client:
        assert client.get("/health").status_code == 200
        for path in ("/v1/models", "/invocations", "/tokenize", "/metrics", "/health/x", "/docs"):
            for method in ("GET", "POST", "OPTIONS"):
                for key in (None, "", "wrong", "right"):
                    headers = {} if key is None else {"Authorization": f"Bearer {key}"}
                    status = client.request(method, path, headers=headers).status_code
                    assert (status == 401) == (source is not None and key != "right")


@pytest.mark.vllm
@pytest.mark.slow
def test_a_real_server_answers_no_route_without_its_token(tmp_path: Path) -> None:
    model = write_model(tmp_path / "model", hidden_size=128, num_hidden_layers=1)
    config = ServedConfig(
        path=str(model), precision="fp32", max_model_len=128, engine={"max_num_seqs": 1}
    )
    with open_models({"judge": config}, gpu=False, logs=tmp_path) as models:
        key = {"Authorization": f"Bearer {models['judge'].key}"}
        address = models["judge"].base_url.removesuffix("/v1")
        with httpx2.Client(base_url=address, trust_env=False, timeout=60) as client:
            routes = client.get("/openapi.json", headers=key).json()["paths"]
            assert "/invocations" in routes
            answered = {
                path
                for path, methods in routes.items()
                for method in methods
                if client.request(method, path).status_code != 401
            }
    assert answered == {"/health"}


@pytest.mark.vllm
@pytest.mark.slow
def test_the_serve_wrapper_starts_the_vllm_cli() -> None:
    command = [sys.executable, "-m", "megadistill.inference.vllm_serve", "--help"]
    environment = {**os.environ, **vllm_environment(1, gpu=False)}
    ended = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr[-2000:]
    assert "vllm serve" in ended.stdout
