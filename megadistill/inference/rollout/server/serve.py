"""The HTTP server of an engine process: it authenticates and queues requests and streams results.

FastAPI runs on its own thread, where it queues jobs, sends heartbeats and serves held sequences.
The engine runs on a single thread, in `EngineServer.work`, for two reasons: CUDA's current device
and OpenMP's workers are per thread, and running jobs between the engine's steps ensures that the
weights never change during a step.
"""

import asyncio
import hmac
import queue
import socket
import threading
from collections.abc import AsyncIterator, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Protocol

import uvicorn
from fastapi import Depends, FastAPI, HTTPException, Request, Response
from fastapi.responses import StreamingResponse
from pydantic import TypeAdapter, ValidationError
from starlette.background import BackgroundTask
from starlette.exceptions import HTTPException as AnyHTTPException
from starlette.requests import ClientDisconnect

from megadistill.inference.rollout import frames, wire
from megadistill.inference.rollout.server.batches import Batches
from megadistill.inference.rollout.wire import RequestError

REQUEST_TIMEOUT_S = 60
"""Seconds a client may take to send the body of its request."""

SHUTDOWN_TIMEOUT_S = 10
"""Seconds that clients get to read their responses when the engine shuts down."""

WAKE_EVERY_S = 0.5
"""Polling interval of an idle engine, which a signal delivered to another thread does not wake."""


class HostedEngine(Protocol):
    """The interface that the server needs from an engine."""

    version: int
    checksum: str | None
    batches: Batches

    def meet(self, body: wire.Meeting) -> None: ...
    def load_weights(self, body: wire.Weights | wire.Stream) -> wire.Loaded: ...
    def sleep(self, weights: wire.SleepingWeights) -> None: ...
    def wake(self) -> None: ...
    def close(self) -> None: ...


@dataclass(frozen=True, slots=True)
class QueuedRequest:
    """One request that is queued for, or running on, the engine's thread."""

    path: str
    body: wire.Body
    loop: asyncio.AbstractEventLoop
    lines: asyncio.Queue[wire.Line | None] = field(default_factory=asyncio.Queue)
    """Response lines, read only by the web server's thread. None marks the end."""
    cancelled: threading.Event = field(default_factory=threading.Event)

    def answer(self, line: wire.Line | None) -> None:
        """Send a response line from the engine's thread."""
        self.loop.call_soon_threadsafe(self.lines.put_nowait, line)

    def answer_batch(self, line: wire.BatchLine) -> None:
        """Send a line of an open batch, and end the response after its last one."""
        self.answer(line)
        if isinstance(line, wire.End | wire.Failure):
            self.answer(None)


BODIES: dict[str, type[wire.Body]] = {
    "/open": wire.Open,
    "/add": wire.Add,
    "/fetch": wire.Keys,
    "/release": wire.Keys,
    "/hold": wire.Hold,
    "/weights": wire.Weights,
    "/meet": wire.Meeting,
    "/stream": wire.Stream,
    "/sleep": wire.Sleep,
    "/wake": wire.Empty,
}
SCHEMAS = {path: TypeAdapter(body) for path, body in BODIES.items()}


class WebServer:
    """An application that listens on a free port of `host`, in a thread of its own."""

    def __init__(self, app: FastAPI, host: str) -> None:
        listener = socket.create_server((host, 0))
        self.port: int = listener.getsockname()[1]
        self._server = uvicorn.Server(
            uvicorn.Config(
                app,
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
        self._thread = threading.Thread(target=self._server.run, args=([listener],), daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop listening once the pending responses have been sent."""
        self._server.should_exit = True
        self._thread.join()


def application(token: str) -> FastAPI:
    """Create an application without routes, which requires `token` and reports `Failure`s."""

    async def authorize(request: Request) -> None:
        credentials = request.headers.get("Authorization", "").encode("latin-1")
        if not hmac.compare_digest(credentials, f"Bearer {token}".encode()):
            raise HTTPException(401, "missing or wrong token")

    app = FastAPI(openapi_url=None, dependencies=[Depends(authorize)])

    @app.exception_handler(AnyHTTPException)
    async def handle_http_error(_: Request, error: AnyHTTPException) -> Response:
        return failure(error.detail, error.status_code)

    @app.exception_handler(ValidationError)
    @app.exception_handler(frames.FrameError)
    @app.exception_handler(RequestError)
    async def handle_invalid_body(_: Request, error: ValueError) -> Response:
        return failure(str(error), 400)

    return app


class EngineServer:
    """An engine's server. It listens once created, and `work` runs jobs until the process ends."""

    def __init__(self, engine: HostedEngine, token: str, host: str) -> None:
        self.engine = engine
        self._batches = engine.batches
        self._job: QueuedRequest | None = None
        self._progress = 0
        """A counter that the engine's thread advances for as long as it is not stuck."""
        self._jobs: queue.Queue[QueuedRequest | None] = queue.Queue()
        """None only wakes the engine's thread."""
        self._batches.notify = lambda: self._jobs.put(None)
        app = application(token)
        app.add_api_route("/health", self._health)
        for path in BODIES:
            app.add_api_route(path, self._handle_post, methods=["POST"])
        self._web = WebServer(app, host)
        self.server_port = self._web.port

    def work(self) -> None:
        """Run the engine on the calling thread: first any queued jobs, in order, then a step.

        An engine failure ends the process.
        """
        try:
            while True:
                self._progress += 1
                self._batches.advance()
                try:
                    job = self._jobs.get(block=not self._batches.has_work, timeout=WAKE_EVERY_S)
                except queue.Empty:
                    self._batches.step()
                else:
                    if job is not None:
                        self._serve(job)
        except Exception as error:
            # vLLM's state is unknown after a failure, so report the error and then crash.
            crash = wire.Failure(message=f"{type(error).__name__}: {error}")
            self._batches.report_crash(crash)
            if self._job is not None:
                self._job.answer_batch(crash)
            while not self._jobs.empty():
                if (job := self._jobs.get()) is not None:
                    job.answer_batch(crash)
            self.close()
            raise
        finally:
            self._batches.close()

    def close(self) -> None:
        """Stop listening once the pending responses have been sent."""
        self._web.close()

    def _serve(self, job: QueuedRequest) -> None:
        """Run one job. The response to `Open` stays open until its batch ends."""
        self._job = job
        self._batches.drop_abandoned()
        try:
            if isinstance(job.body, wire.Open):
                self._batches.begin_session(job.body.session)
                self._batches.open(job.body, job.answer_batch, job.cancelled.is_set)
                self._job = None
                return
            for line in self._run_job(job):
                self._progress += 1
                job.answer(line)
        except RequestError as error:
            job.answer(wire.Failure(message=str(error), status=400))
        self._job = None
        job.answer(None)

    def _run_job(self, job: QueuedRequest) -> Iterator[wire.Line]:
        body = job.body
        if isinstance(body, wire.Add):
            self._batches.add(body)
        elif isinstance(body, wire.Hold):
            self._batches.begin_session(body.session)
            for position, sequence in enumerate(body.sequences):
                yield self._batches.held.put(sequence).header(position)
            yield wire.End(count=len(body.sequences))
        elif isinstance(body, wire.Weights | wire.Stream):
            yield self.engine.load_weights(body)
        else:
            self._run_command(job)
            yield wire.Done()

    def _run_command(self, job: QueuedRequest) -> None:
        if isinstance(job.body, wire.Meeting):
            self.engine.meet(job.body)
        elif isinstance(job.body, wire.Sleep):
            if count := self._batches.num_unfinished:
                raise RequestError(
                    f"cannot sleep with {count} unfinished sequences. Cut their batch first."
                )
            self.engine.sleep(job.body.weights)
        elif job.path == "/wake":
            self.engine.wake()

    async def _health(self) -> Response:
        engine = self.engine
        busy = self._job is not None or self._batches.num_unfinished > 0
        return answer(wire.Health(version=engine.version, checksum=engine.checksum, busy=busy))

    async def _handle_post(self, request: Request) -> Response:
        """Queue a job and stream its response. The first line determines the HTTP status."""
        path = request.url.path
        body = await read_frame(request, SCHEMAS[path])
        if isinstance(body, wire.Keys):
            return self._fetch_or_release(path, body)
        job = QueuedRequest(path, body, asyncio.get_running_loop())
        if isinstance(body, wire.Add):
            return self._queue_addition(job, body)
        self._jobs.put(job)
        first = await job.lines.get()
        status = first.status if isinstance(first, wire.Failure) else 200
        if isinstance(body, wire.Open):
            self._send_heartbeats(job, body.heartbeat_s, self._progress)
        return StreamingResponse(
            stream(job, first),
            status,
            media_type=frames.MEDIA_TYPE,
            # This also runs if the client left before `stream` could start.
            background=BackgroundTask(_cancel, job),
        )

    def _send_heartbeats(self, job: QueuedRequest, interval_s: float, progress: int) -> None:
        """Send `Alive` at every interval until the response ends, unless the engine is stuck."""

        def beat() -> None:
            if job.cancelled.is_set():
                return
            # A weight sync can take minutes, and its own request has a timeout.
            running = self._job
            is_syncing = running is not None and isinstance(
                running.body, wire.Weights | wire.Stream | wire.Meeting
            )
            if is_syncing or self._progress != progress:
                job.lines.put_nowait(wire.Alive())
            self._send_heartbeats(job, interval_s, self._progress)

        job.loop.call_later(interval_s, beat)

    def _fetch_or_release(self, path: str, body: wire.Keys) -> Response:
        """Serve held sequences directly, so that they do not wait for a step or a weight sync."""
        if path == "/release":
            self._batches.held.release(body.keys)
            return answer(wire.Done())
        sequences = self._batches.held.get(body.keys)
        lines: list[wire.Line] = [*sequences, wire.End(count=len(sequences))]
        return StreamingResponse(_frames_of(lines), media_type=frames.MEDIA_TYPE)

    def _queue_addition(self, job: QueuedRequest, body: wire.Add) -> Response:
        """Confirm `body` without waiting for the engine. Errors appear in the batch's response."""
        if self._batches.is_open(body.batch):
            self._jobs.put(job)
        elif body.requests or body.snapshot or not body.cut:
            raise HTTPException(409, f"batch {body.batch!r} is not open")
        return answer(wire.Done())


async def _read_body(request: Request) -> bytes:
    length = request.headers.get("Content-Length", "")
    if not length.isdecimal():
        raise HTTPException(411, "Content-Length is missing")
    if int(length) > wire.MAX_BODY_BYTES:
        raise HTTPException(
            413, f"the body has {length} bytes, but the limit is {wire.MAX_BODY_BYTES}"
        )
    try:
        async with asyncio.timeout(REQUEST_TIMEOUT_S):
            return await request.body()
    except (TimeoutError, ClientDisconnect) as error:
        raise HTTPException(408, "the request body was not received") from error


async def read_frame[Body](request: Request, schema: TypeAdapter[Body]) -> Body:
    """Read a request whose body is one binary frame."""
    bodies = list(frames.decode([await _read_body(request)], schema))
    if len(bodies) != 1:
        raise RequestError(f"found {len(bodies)} frames in the body, expected 1")
    return bodies[0]


async def _cancel(job: QueuedRequest) -> None:
    job.cancelled.set()


async def _frames_of(lines: Sequence[wire.Line]) -> AsyncIterator[bytes]:
    for line in lines:
        yield frames.encode(line)


async def stream(job: QueuedRequest, line: wire.Line | None) -> AsyncIterator[bytes]:
    """Yield a job's response, starting with `line`. If the client disconnects, cancel the job."""
    try:
        while line is not None:
            yield frames.encode(line)
            line = await job.lines.get()
    finally:
        job.cancelled.set()


def failure(message: str, status: int) -> Response:
    """Build the error response for a request that was not queued."""
    return answer(wire.Failure(message=message, status=status), status)


def answer(line: wire.Line, status: int = 200) -> Response:
    """Build a one-line response that does not involve the engine's thread."""
    return Response(frames.encode(line), status, media_type=frames.MEDIA_TYPE)
