"""Fixtures for the tests of chat endpoints."""

import pytest

from tests.inference.scripted import Endpoint


@pytest.fixture
def serve(monkeypatch):
    """Return a function that starts a scripted endpoint. Clients retry without long waits."""
    monkeypatch.setattr("openai._base_client.INITIAL_RETRY_DELAY", 0.01)
    running = []

    def start(script):
        running.append(Endpoint(script))
        return running[-1]

    yield start
    for server in running:
        server.stop()
