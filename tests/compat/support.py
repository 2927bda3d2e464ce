"""The releases that must keep working, their fixtures, and a scripted chat endpoint."""

import json
import tarfile
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

RELEASES = {"0.1": "c5949ed", "0.2": "4fc742b", "0.3": "cbbd0e9"}
"""Version -> commit."""
FIXTURES = Path(__file__).with_name("releases")
HERE = "/proc/self/cwd"
"""The root of all stored paths. Absolute paths are hashed into shard keys, and this one is the same
wherever a fixture is unpacked."""


def snapshot(version, name):
    return json.loads((FIXTURES / f"{version}-{name}.json").read_text())


def unpack(name, directory):
    with tarfile.open(FIXTURES / f"{name}.tar.xz") as archive:
        for member in archive:
            file = directory / member.name
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(archive.extractfile(member).read())


def run_cli(line):
    """Run a command line in this process and return its exit code."""
    from megadistill.cli import main

    try:
        main(line.split())
    except SystemExit as error:
        return error.code
    return 0


def contents(directory):
    return {file: file.read_bytes() for file in directory.rglob("*") if file.is_file()}


class ScriptedEndpoint(ThreadingHTTPServer):
    """An OpenAI-compatible server on loopback that answers, fuses and judges by fixed rules."""

    daemon_threads = True

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/v1"
        self.prompts = []
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    def __exit__(self, *_):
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
