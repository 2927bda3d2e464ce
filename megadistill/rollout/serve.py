"""The HTTP server of an engine process: it authenticates and queues requests and streams results.

FastAPI runs on its own thread and only queues jobs. The engine runs on a single thread, in
`EngineServer.work`, for two reasons: CUDA's current device and OpenMP's workers are per thread, and
running jobs one at a time ensures that the weights never change during a job.
"""

import asyncio
import hmac
import queue
import socket
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass, field
from typing import Protocol

import uvicorn
from fastapi import Depends, FastAPI, HTTPException, Request, Response
from fastapi.responses import StreamingResponse
from pydantic import ValidationError
from starlette.exceptions import HTTPException as AnyHTTPException
from starlette.requests import ClientDisconnect

from megadistill.rollout import wire

REQUEST_TIMEOUT_S = 60
"""Seconds a client may take to send the body of its request."""

SHUTDOWN_TIMEOUT_S = 10
"""Seconds that clients get to read their responses when the engine shuts down."""

WAKE_EVERY_S = 0.5
"""Polling interval of an idle engine, which a signal delivered to another thread does not wake."""


More = queue.SimpleQueue[wire.More]
"""A queue of additions to the running batch."""


class RequestError(ValueError):
    """The engine cannot serve this request, but it remains usable."""


class HostedEngine(Protocol):
    """The interface that the server needs from an engine."""

    version: int
    checksum: str | None

    def generate(
        self, body: wire.Generate, cancelled: Callable[[], bool], more: More
    ) -> Iterator[wire.Sequence | wire.Alive | wire.End]: ...
    def meet(self, body: wire.Meeting) -> None: ...
    def load_weights(self, body: wire.Weights | wire.Stream) -> wire.Loaded: ...
    def sleep(self) -> None: ...
    def wake(self) -> None: ...
    def close(self) -> None: ...


@dataclass(frozen=True, slots=True)
class Job:
    """One request that is queued for, or running on, the engine's thread."""

    path: str
    body: wire.Body
    loop: asyncio.AbstractEventLoop
    lines: asyncio.Queue[wire.Line | None] = field(default_factory=asyncio.Queue)
    """Response lines, read only by the web server's thread. None marks the end."""
    cancelled: threading.Event = field(default_factory=threading.Event)
    more: More = field(default_factory=queue.SimpleQueue)

    def answer(self, line: wire.Line | None) -> None:
        """Send a response line from the engine's thread."""
        self.loop.call_soon_threadsafe(self.lines.put_nowait, line)


BODIES: dict[str, type[wire.Body]] = {
    "/generate": wire.Generate,
    "/more": wire.More,
    "/weights": wire.Weights,
    "/meet": wire.Meeting,
    "/stream": wire.Stream,
    "/sleep": wire.Empty,
    "/wake": wire.Empty,
}


class EngineServer:
    """An engine's server. It listens once created, and `work` runs jobs until the process ends."""

    def __init__(self, engine: HostedEngine, token: str, host: str) -> None:
        self.engine = engine
        self._job: Job | None = None
        self._token = token
        self._jobs: queue.Queue[Job] = queue.Queue()
        listener = socket.create_server((host, 0))
        self.server_port: int = listener.getsockname()[1]
        self._web = uvicorn.Server(
            uvicorn.Config(
                self._application(),
                loop="asyncio",
                http="h11",
                ws="none",
                lifespan="off",
                log_config=None,
                access_log=False,  # The engine logs its own work.
                server_header=False,
                proxy_headers=False,
                timeout_graceful_shutdown=SHUTDOWN_TIMEOUT_S,
            )
        )
        # Outside the main thread, uvicorn does not install signal handlers.
        self._thread = threading.Thread(target=self._web.run, args=([listener],), daemon=True)
        self._thread.start()

    def work(self) -> None:
        """Run jobs in order on the calling thread. An engine failure ends the process."""
        while True:
            try:
                job = self._job = self._jobs.get(timeout=WAKE_EVERY_S)
            except queue.Empty:
                continue
            try:
                for line in self._run_job(job):
                    job.answer(line)
            except RequestError as error:
                job.answer(wire.Failure(message=str(error), status=400))
            except Exception as error:
                # vLLM's state is unknown after a failure, so report the error and then crash.
                job.answer(wire.Failure(message=f"{type(error).__name__}: {error}"))
                job.answer(None)
                self.close()
                raise
            finally:
                self._job = None
            job.answer(None)

    def close(self) -> None:
        """Stop listening once the pending responses have been sent."""
        self._web.should_exit = True
        self._thread.join()

    def _run_job(self, job: Job) -> Iterator[wire.Line]:
        body = job.body
        if isinstance(body, wire.Generate):
            if body.version != self.engine.version:
                raise RequestError(
                    f"found weights version {self.engine.version}, expected {body.version}"
                )
            yield from self.engine.generate(body, job.cancelled.is_set, job.more)
        elif isinstance(body, wire.Weights | wire.Stream):
            yield self.engine.load_weights(body)
        else:
            if isinstance(body, wire.Meeting):
                self.engine.meet(body)
            elif job.path == "/sleep":
                self.engine.sleep()
            elif job.path == "/wake":
                self.engine.wake()
            yield wire.Done()

    def _application(self) -> FastAPI:
        app = FastAPI(openapi_url=None, dependencies=[Depends(self._authorize)])
        app.add_api_route("/health", self._health)
        for path in BODIES:
            app.add_api_route(path, self._handle_post, methods=["POST"])

        @app.exception_handler(AnyHTTPException)
        async def handle_http_error(_: Request, error: AnyHTTPException) -> Response:
            return failure(error.detail, error.status_code)

        @app.exception_handler(ValidationError)
        async def handle_invalid_body(_: Request, error: ValidationError) -> Response:
            return failure(str(error), 400)

        return app

    async def _authorize(self, request: Request) -> None:
        credentials = request.headers.get("Authorization", "").encode("latin-1")
        if not hmac.compare_digest(credentials, f"Bearer {self._token}".encode()):
            raise HTTPException(401, "missing or wrong token")

    async def _health(self) -> wire.Health:
        return wire.Health(
            version=self.engine.version, checksum=self.engine.checksum, busy=self._job is not None
        )

    async def _handle_post(self, request: Request) -> Response:
        """Queue a job and stream its response. The first line determines the HTTP status."""
        length = request.headers.get("Content-Length", "")
        if not length.isdecimal():
            raise HTTPException(411, "Content-Length is missing")
        if int(length) > wire.MAX_BODY_BYTES:
            raise HTTPException(
                413, f"the body has {length} bytes, but the limit is {wire.MAX_BODY_BYTES}"
            )
        path = request.url.path
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                content = await request.body()
        except (TimeoutError, ClientDisconnect) as error:
            raise HTTPException(408, "the request body was not received") from error
        body = BODIES[path].model_validate_json(content)
        if isinstance(body, wire.More):
            return self._extend_batch(body)
        job = Job(path, body, asyncio.get_running_loop())
        self._jobs.put(job)
        first = await job.lines.get()
        status = first.status if isinstance(first, wire.Failure) else 200
        return StreamingResponse(stream(job, first), status, media_type="application/x-ndjson")

    def _extend_batch(self, body: wire.More) -> Response:
        """Pass `body` directly to the running batch. As a queued job, it would arrive too late."""
        job = self._job
        if job is not None and isinstance(job.body, wire.Generate):
            job.more.put(body)
        elif not body.cut:
            raise HTTPException(409, "no batch is running")
        return answer(wire.Done())


async def stream(job: Job, line: wire.Line | None) -> AsyncIterator[bytes]:
    """Yield a job's response, starting with `line`. If the client disconnects, cancel the job."""
    try:
        while line is not None:
            yield to_ascii_json(line).encode() + b"\n"
            line = await job.lines.get()
    finally:
        job.cancelled.set()


def failure(message: str, status: int) -> Response:
    """Build the error response for a request that was not queued."""
    return answer(wire.Failure(message=message, status=status), status)


def answer(line: wire.Line, status: int = 200) -> Response:
    """Build a one-line response that does not involve the engine's thread."""
    return Response(to_ascii_json(line), status, media_type="application/json")


def to_ascii_json(line: wire.Line) -> str:
    """Serialize a line as ASCII JSON, so that no Unicode character is read as a line break."""
    return line.model_dump_json(ensure_ascii=True)
