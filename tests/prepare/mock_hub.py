"""A mock Hugging Face Hub on loopback, and caches that the real client fills from it."""

import hashlib
import json
import re
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest

from megadistill.config import PrepareConfig, load
from megadistill.evaluate.benchmarks import locate_files
from megadistill.prepare.files import files_of, tokenizer_directory
from tests.prepare.published import Repository, data_sets, tokenizers

CONFIGS = Path(__file__).parents[2] / "configs" / "prepare"
README_CONFIGS = (CONFIGS / "nemotron_10k.yaml", CONFIGS / "medical_10k.yaml")
_API = re.compile(r"/api/(?:datasets|models)/([^/]+/[^/]+)(?:/(revision|tree)/([^/]+))?")
_FILE = re.compile(r"(?:/datasets)?/([^/]+/[^/]+)/(resolve)/([^/]+)/(.+)")


def fill_cache(directory: Path, *, with_tokenizers: bool = True) -> None:
    """Make `directory` a Hugging Face cache with everything that the README's two recipes read.

    The recipes then run offline with `HF_HUB_CACHE=directory` and `recipe.total=N`, for N up to 400.
    Without tokenizers they also need `tokenizer=PATH` or `tokenizer=null`.
    """
    with serve([*data_sets(), *(tokenizers() if with_tokenizers else ())], directory):
        for recipe in README_CONFIGS:
            config = load(PrepareConfig, recipe)
            for source in config.recipe.sources.values():
                files_of(source, download=True)
            for name, path in config.contamination.benchmarks.items():
                locate_files(name, path)
            if with_tokenizers:
                tokenizer_directory(config.tokenizer, download=True)


class MockHub(ThreadingHTTPServer):
    """Serves the three requests that downloads use: a revision, a listing and a file."""

    def __init__(self, repositories: Iterable[Repository]) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.repositories = {repository.name: repository for repository in repositories}
        self.downloads: list[tuple[str, str]] = []
        """Repository and path of each file that was sent, except for cards."""


@contextmanager
def serve(repositories: Iterable[Repository], cache: Path) -> Iterator[MockHub]:
    """Point this process's Hub client at a mock Hub and at `cache`."""
    with MockHub(repositories) as hub, pytest.MonkeyPatch.context() as patch:
        endpoint = f"http://127.0.0.1:{hub.server_port}"
        settings = {
            "ENDPOINT": endpoint,
            "HUGGINGFACE_CO_URL_TEMPLATE": endpoint + "/{repo_id}/resolve/{revision}/{filename}",
            "HF_HUB_CACHE": str(cache),
            "HF_HUB_OFFLINE": False,
            "HF_HUB_DISABLE_IMPLICIT_TOKEN": True,
            "HF_HUB_DISABLE_TELEMETRY": True,
        }
        for name, value in settings.items():
            patch.setattr(f"huggingface_hub.constants.{name}", value)
        thread = threading.Thread(target=hub.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        try:
            yield hub
        finally:
            hub.shutdown()
            thread.join()


@contextmanager
def offline(cache: Path) -> Iterator[None]:
    """Let this process's Hub client read `cache` and nothing else."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(cache))
        patch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
        yield


class _Handler(BaseHTTPRequestHandler):
    server: MockHub

    def do_GET(self) -> None:
        status, headers, body = self._response()
        self.send_response(status)
        for name, value in (headers | {"Content-Length": str(len(body))}).items():
            self.send_header(name, value)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    def do_HEAD(self) -> None:
        self.do_GET()

    def log_message(self, *_: object) -> None:
        pass

    def _response(self) -> tuple[int, dict[str, str], bytes]:
        url = unquote(urlsplit(self.path).path)
        match = _API.fullmatch(url) or _FILE.fullmatch(url)
        repository = self.server.repositories.get(match[1]) if match else None
        if repository is None:
            return 404, {"X-Error-Code": "RepoNotFound"}, b""
        if match[3] not in (None, "main", repository.commit):
            return 404, {"X-Error-Code": "RevisionNotFound"}, b""
        if match[2] == "resolve":
            return self._file(repository, match[4])
        if match[2] == "tree":
            reply = [
                {"type": "file", "path": path, "size": repository.size(path), "oid": _sha1(path)}
                for path in repository.paths
            ]
        else:
            reply = {"id": repository.name, "sha": repository.commit}
        return 200, {"Content-Type": "application/json"}, json.dumps(reply).encode()

    def _file(self, repository: Repository, path: str) -> tuple[int, dict[str, str], bytes]:
        if path not in repository.paths:
            return 404, {"X-Error-Code": "EntryNotFound"}, b""
        if path != "README.md":
            if repository.is_gated:
                return 401, {"X-Error-Code": "GatedRepo"}, b""
            if self.command == "GET":
                self.server.downloads.append((repository.name, path))
        headers = {"X-Repo-Commit": repository.commit, "ETag": _sha1(repository.commit + path)}
        return 200, headers, repository.content(path)


def _sha1(text: str) -> str:
    return hashlib.sha1(text.encode(), usedforsecurity=False).hexdigest()
