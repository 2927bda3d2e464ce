"""The releases that must keep working, their fixtures, and a scripted chat endpoint."""

import json
import math
import os
import tarfile
import threading
from decimal import Decimal
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

RELEASES = {
    "0.1": "c5949ed",
    "0.2": "4fc742b",
    "0.3": "cbbd0e9",
    "0.4": "018c36f4",
    "0.5": "13fcd257",
    "0.6": "fe339e27",
    "0.7": "cb5a172e",
    "0.8": "792cd4a2",
}
"""Version -> commit."""
FIXTURES = Path(__file__).with_name("releases")
HERE = "/proc/self/cwd"
"""The root of all stored paths. Absolute paths are hashed into shard keys, and this one is the same
wherever a fixture is unpacked."""
_STOPPED_RUN = ("train", "sft.yaml", "name=stopped", "steps=30", "checkpoint.keep=1")
STOPPED_RUNS = {
    "0.5": _STOPPED_RUN,
    "0.6": (
        *_STOPPED_RUN,
        "evaluate={every: 2, answers: {words: {pool: words, prompts: 2}}}",
        "evaluate.best={metrics: {words/nll: 1}, keep: 1, patience: null}",
    ),
    "0.7": (*_STOPPED_RUN, f"data.pools.words.sources=[{{kind: file, path: {HERE}/chats.jsonl}}]"),
    "0.8": ("train", "lenient.yaml", *_STOPPED_RUN[2:]),
}
"""Version -> the command of the run that is stored as Ctrl-C left it."""


def snapshot(version, name):
    return json.loads((FIXTURES / f"{version}-{name}.json").read_text())


@cache
def archived(name):
    """Return path -> content and mtime in nanoseconds (or None), for each file of an archive."""
    files = {}
    with tarfile.open(FIXTURES / f"{name}.tar.xz") as archive:
        for member in archive:
            if member.islnk():
                files[member.name] = files[member.linkname]
            else:
                seconds = member.pax_headers.get("mtime")
                mtime_ns = int(Decimal(seconds) * 10**9) if seconds else None
                files[member.name] = archive.extractfile(member).read(), mtime_ns
    return files


def unpack(name, directory, prefix=""):
    """Write the files of an archive that are under `prefix` to `directory`."""
    for path, (content, mtime_ns) in archived(name).items():
        if path.startswith(prefix):
            file = directory / path.removeprefix(prefix)
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(content)
            if mtime_ns is not None:
                os.utime(file, ns=(mtime_ns, mtime_ns))


def upgrade_config(file):
    """Give the settings of a user's config today's names."""
    from megadistill.config.core_yaml import read_yaml, write_yaml
    from megadistill.migrations.settings.renamed_settings import respelled

    tree = read_yaml(file.read_text())
    if respelled(tree) != tree:
        file.write_text(write_yaml(respelled(tree)))


def run_cli(line):
    """Run a command line in this process and return its exit code."""
    from megadistill.commands.cli import main

    try:
        main(line.split())
    except SystemExit as error:
        return error.code
    return 0


def contents(directory):
    return {file: file.read_bytes() for file in directory.rglob("*") if file.is_file()}


def assert_includes(new, old, path=""):
    """Assert that two JSON values are equal, except that the new one may have gained fields."""
    if isinstance(old, dict):
        assert old.keys() <= new.keys(), f"{path}: lacks {old.keys() - new.keys()}"
        for key, value in old.items():
            assert_includes(new[key], value, f"{path}.{key}")
    elif isinstance(old, list):
        assert len(new) == len(old), f"{path}: found {new}, expected {old}"
        for index, value in enumerate(old):
            assert_includes(new[index], value, f"{path}[{index}]")
    elif isinstance(old, float):  # The last digits of an interval may depend on SciPy's version.
        assert math.isclose(new, old, abs_tol=1e-12), f"{path}: found {new}, expected {old}"
    else:
        assert new == old, f"{path}: found {new!r}, expected {old!r}"


class ScriptedEndpoint(ThreadingHTTPServer):
    """An OpenAI-compatible server on loopback that answers, fuses and judges by fixed rules."""

    daemon_threads = True

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/v1"
        self.prompts = []
        self.max_replies = math.inf
        """Later requests wait until `resumed` is set."""
        self.resumed = threading.Event()
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    def __exit__(self, *_):
        self.resumed.set()
        self.shutdown()
        self.server_close()


def _reply(prompt):
    if "<score>" in prompt:
        return "<score>0.95</score>"
    if "<decision>" in prompt:
        return f"<decision>{'yes' if len(prompt) % 2 else 'no'}</decision>"
    return f"word{len(prompt) % 7} word1 word2\nFinal answer: A"


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        prompt = "\n".join(turn["content"] for turn in request["messages"])
        self.server.prompts.append(prompt)
        if len(self.server.prompts) > self.server.max_replies:
            self.server.resumed.wait()
            return
        message = {"role": "assistant", "content": _reply(prompt)}
        completion = {
            "id": "scripted",
            "object": "chat.completion",
            "created": 0,
            "model": "scripted",
            "choices": [{"index": 0, "message": message, "finish_reason": "stop"}],
            "usage": {"prompt_tokens": 10, "completion_tokens": 5, "total_tokens": 15},
        }
        body = json.dumps(completion).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass
