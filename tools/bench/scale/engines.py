"""Synthetic rollout engines, which speak the real protocol on loopback and make up their tokens.

They run in a process of their own, so their work is not measured. They keep every sequence even
after its release, so that a second rank can fetch the same steps later.
"""

import contextlib
import queue
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from multiprocessing.synchronize import Event, Semaphore
from typing import Any

import numpy as np
from pydantic import TypeAdapter

from megadistill.config.schema import scoring_chunk_tokens
from megadistill.inference.rollout import frames, wire
from megadistill.launch.rundir import RunDir
from megadistill.trainer.planning.lengths import Lengths
from megadistill.types import FloatArray
from tools.bench.scale.cases import STEPS, Case

HOST = "127.0.0.1"
STRIDE = 197
"""Consecutive prompts get length quantiles this far apart, so that any batch has the whole range."""

Lines = queue.SimpleQueue[wire.Line]


def token_logprobs(case: Case) -> FloatArray:
    """Return the log-prob of each token ID, on which the engines and the student agree."""
    if case.model == "tiny":
        return np.full(case.vocabulary, -np.log(case.vocabulary), dtype=np.float32)
    return -np.random.default_rng(0).standard_exponential(case.vocabulary, dtype=np.float32)


class Engines:
    """The sequences of all engines, and the order in which they finish."""

    def __init__(self, case: Case) -> None:
        lengths = Lengths(prompt=0, response=case.mean_tokens, longest=case.max_tokens)
        self._case = case
        self._lengths = np.maximum(lengths.quantiles.round().astype(int), 1).tolist()
        self._logprobs_V = token_logprobs(case)
        self._opened: queue.SimpleQueue[tuple[wire.Open, Lines]] = queue.SimpleQueue()
        self._starts: list[wire.Start] = []
        """The request of each key."""

    def open(self, body: wire.Open) -> Iterator[wire.Line]:
        """Yield the response to `body`, as `announce` produces it."""
        assert body.last, "the benchmark sends all of a step's prompts at once"
        lines: Lines = queue.SimpleQueue()
        self._opened.put((body, lines))
        yield wire.Opened()
        for _ in body.requests:
            yield lines.get()
        yield wire.End(count=len(body.requests))

    def announce(self, chunk_tokens: float, wanted: Semaphore) -> None:
        """Finish a step's sequences, shortest first, one scoring chunk each time it is `wanted`.

        This is a trainer that keeps up with its engines, which gives it the most chunks.
        """
        batches = [self._opened.get() for _ in range(self._case.num_engines)]
        starts = [(start, lines) for body, lines in batches for start in body.requests]
        tokens_left = 0.0
        for start, lines in sorted(starts, key=lambda pair: self._length(pair[0])):
            assert isinstance(start, wire.Start)
            if tokens_left <= 0:
                wanted.acquire()
                tokens_left = chunk_tokens
            self._starts.append(start)
            header = wire.Header(
                id=start.id,
                key=len(self._starts) - 1,
                num_prompt_tokens=len(start.prompt_ids_P),
                num_response_tokens=self._length(start),
                finish_reason="stop",
                version=0,
                versions=(0,),
            )
            tokens_left -= header.num_prompt_tokens + header.num_response_tokens
            lines.put(header)

    def fetch(self, body: wire.Keys) -> Iterator[wire.Line]:
        """Yield the sequences with the given keys."""
        for key in body.keys:
            start = self._starts[key]
            random = np.random.default_rng(start.seed)
            ids_R = random.integers(self._case.vocabulary, size=self._length(start), dtype=np.int32)
            response = wire.Tokens(
                ids_R=ids_R, logprobs_R=self._logprobs_V[ids_R], versions_R=np.zeros_like(ids_R)
            )
            yield wire.Held(
                key=key,
                note=start.note,
                prompt_ids_P=start.prompt_ids_P,
                response=response,
                finish_reason="stop",
                version=0,
            )
        yield wire.End(count=len(body.keys))

    def _length(self, request: wire.Start | wire.Resume) -> int:
        return int(self._lengths[request.id * STRIDE % len(self._lengths)])


def serve(case: Case, run: RunDir, wanted: Semaphore, listening: Event) -> None:
    """Run all of a case's engines until the process is terminated."""
    engines = Engines(case)
    routes: dict[str, tuple[TypeAdapter[Any], Any]] = {
        "/open": (TypeAdapter(wire.Open), engines.open),
        "/fetch": (TypeAdapter(wire.Keys), engines.fetch),
        "/release": (TypeAdapter(wire.Keys), lambda _: [wire.Done()]),
    }

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self._begin()
            health = wire.Health(version=0, checksum=None, busy=False)
            self.wfile.write(frames.encode(health))

        def do_POST(self) -> None:
            schema, respond = routes[self.path]
            (body,) = frames.decode([self.rfile.read(int(self.headers["Content-Length"]))], schema)
            self._begin()
            with contextlib.suppress(ConnectionError):  # The rank has failed, and says so itself.
                for line in respond(body):
                    self.wfile.write(frames.encode(line))

        def log_message(self, *_: Any) -> None:
            """Log nothing."""

        def _begin(self) -> None:
            self.send_response(200)
            self.send_header("Content-Type", frames.MEDIA_TYPE)
            self.end_headers()

    for index in range(case.num_engines):
        server = ThreadingHTTPServer((HOST, 0), Handler)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        address = wire.EngineAddress(host=HOST, port=server.server_port, node="synthetic")
        run.engine_file(index).write_text(address.model_dump_json())
    listening.set()
    for _ in range(STEPS):
        engines.announce(scoring_chunk_tokens(run.load_config(), case.num_ranks), wanted)
    threading.Event().wait()
