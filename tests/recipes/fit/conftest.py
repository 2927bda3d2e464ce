"""Fixtures for tests of a whole fit."""

from types import SimpleNamespace

import pytest

from megadistill.inference.requests import BatchResponse
from megadistill.launch.workflow.stages import ShardedStage
from tests.inference.scripted import use_engines
from tests.recipes.fit.chat_models import write_chat_models


@pytest.fixture(scope="session")
def chat(tmp_path_factory):
    return write_chat_models(tmp_path_factory.mktemp("chat"))


@pytest.fixture
def asked(monkeypatch):
    """Answer in this process by repeating the prompt backward, and list the models that are asked."""
    models = []

    def generate(requests, sampling):
        for request in reversed(requests):
            token_ids = request.token_ids[::-1][: sampling.max_tokens]
            yield BatchResponse(key=request.key, token_ids=token_ids, finish_reason="length")

    def start(settings):
        models.append(settings.model.name)
        return SimpleNamespace(generate=generate, close=lambda: None)

    def run_here(stage, say):
        stage.prepare(afresh=True)
        for shard in stage.shards:
            folder = stage.folders[shard.key]
            shard.function(folder.output, shard.arguments)
            folder.done_file.write_text("{}")

    use_engines(monkeypatch, start)
    monkeypatch.setattr(ShardedStage, "run_here", run_here)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    return models
