"""Runs one broker for the session, and turns forking off for `--cold` and for marked files."""

import os
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.forking.broker import running_broker
from tests.forking.proxy import ADDRESS, COLD


def pytest_addoption(parser):
    parser.addoption("--cold", action="store_true", help="fork no trainer, engine or shard")


def pytest_configure(config):
    config.addinivalue_line("markers", "cold: the file's processes do their own imports")


@pytest.hookimpl(tryfirst=True)
def pytest_sessionstart(session):
    """Start the broker before xdist's workers, which inherit its address."""
    config = session.config
    has_gpu = Path("/dev/nvidiactl").exists()  # CUDA does not survive a fork.
    if ADDRESS in os.environ or config.getoption("cold") or config.getoption("fast") or has_gpu:
        return
    stack = ExitStack()
    config.add_cleanup(stack.close)
    os.environ[ADDRESS] = stack.enter_context(running_broker())


@pytest.fixture(scope="module", autouse=True)
def _cold_starts(request):
    with pytest.MonkeyPatch.context() as patch:
        if request.node.get_closest_marker("cold"):
            patch.setenv(COLD, "megadistill")
        yield
