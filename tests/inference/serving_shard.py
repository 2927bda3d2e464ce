"""A shard of tests that serves two models: a small server in the place of vLLM's."""

import fcntl
import os
import sys
from pathlib import Path

from megadistill.config.inference import ServedConfig
from megadistill.inference import serving
from megadistill.launch.workflow.shards import ShardArguments

SERVER = """
import fcntl, os, sys
from http.server import BaseHTTPRequestHandler, HTTPServer
from megadistill.inference.vllm_serve import follow_asker
class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
follow_asker()
record = open(sys.argv[2], "w")
fcntl.flock(record, fcntl.LOCK_EX)
print(os.environ["SLURM_STEP_ID"], file=record, flush=True)
HTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
"""


def is_serving(record: Path) -> bool:
    """Whether the server still locks its file. Its pid means nothing outside its node."""
    with record.open() as stream:
        try:
            fcntl.flock(stream, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


class ServeArguments(ShardArguments):
    model: str


def serve_two(directory: Path, arguments: ServeArguments) -> None:
    """Serve two models; the first try dies in their midst."""
    seen: dict[str, Path] = {}

    def command(config: ServedConfig, name: str, port: int, *, gpu: bool) -> list[str]:
        return [sys.executable, "-c", SERVER, str(port), str(seen[name])]

    first = not list(directory.glob("*.0"))
    for name in ("fusion", "judge"):
        seen[name] = directory / f"{name}.{0 if first else 1}"
    serving.serve_command = command
    serving.opening_of = lambda config: ""  # the model has no tokenizer
    model = ServedConfig(path=arguments.model)
    with serving.open_models(dict.fromkeys(seen, model), gpu=False, logs=directory):
        assert all(map(is_serving, seen.values()))
        if first:
            os.kill(os.getpid(), 9)
