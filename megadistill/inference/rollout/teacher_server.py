"""Run one server of a teacher. Its arguments are `RUN_DIR --index I`.

Like a rollout engine, it writes its address to the run directory and requires the run's token. It
scores one request at a time, so the results do not depend on what other replicas are asking.
"""

import asyncio
import gc
import logging
import os
import queue
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Protocol

from fastapi import Request, Response
from fastapi.responses import StreamingResponse
from pydantic import TypeAdapter

from megadistill.common.utils.listening import listen_address
from megadistill.config import RunConfig
from megadistill.inference.backend.vllm_import import importing_vllm
from megadistill.inference.rollout import frames, wire
from megadistill.inference.rollout.server.serve import (
    WAKE_EVERY_S,
    QueuedRequest,
    WebServer,
    application,
    read_frame,
)
from megadistill.inference.rollout.vllm_server import LOCALHOST, announce, prepare_process
from megadistill.launch.rundir import RunDir
from megadistill.models.resolve import teacher_directory

log = logging.getLogger("megadistill.inference.rollout.teacher_server")

SCORE = TypeAdapter(wire.ScoreBatch)


class ScoringEngine(Protocol):
    """The interface that the server needs from a teacher's engine."""

    def score(self, body: wire.ScoreBatch) -> Iterator[wire.SequenceScores | wire.Alive]: ...
    def close(self) -> None: ...


class TeacherServer:
    """A teacher's server. It listens once created, and `work` scores until the process ends."""

    def __init__(self, engine: ScoringEngine, token: str, host: str) -> None:
        self._engine = engine
        self._jobs: queue.Queue[QueuedRequest] = queue.Queue()
        self._progress = 0
        """A counter that the engine's thread advances for as long as it is not stuck."""
        app = application(token)
        app.add_api_route("/score", self._handle, methods=["POST"])
        self.web = WebServer(app, host)

    def work(self) -> None:
        """Score the requests in order on the calling thread. An engine failure is raised."""
        while True:
            try:
                job = self._jobs.get(timeout=WAKE_EVERY_S)
            except queue.Empty:
                continue
            try:
                self._serve(job)
            except wire.RequestError as error:
                job.answer_batch(wire.Failure(message=str(error), status=400))
            except Exception as error:
                job.answer_batch(wire.Failure(message=f"{type(error).__name__}: {error}"))
                self.web.close()
                raise
            job.cancelled.set()  # This ends its heartbeats.

    def _serve(self, job: QueuedRequest) -> None:
        assert isinstance(job.body, wire.ScoreBatch)
        if job.cancelled.is_set():
            return
        # Sending each line at once would make the two threads compete for the GIL.
        lines = []
        for line in self._engine.score(job.body):
            self._progress += 1
            if isinstance(line, wire.SequenceScores):
                lines.append(line)
        for line in lines:
            job.answer(line)
        job.answer_batch(wire.End(count=len(job.body.sequences)))

    async def _handle(self, request: Request) -> Response:
        body = await read_frame(request, SCORE)
        job = QueuedRequest("/score", body, asyncio.get_running_loop())
        self._jobs.put(job)
        self._send_heartbeats(job, self._progress)
        return StreamingResponse(_stream(job), media_type=frames.MEDIA_TYPE)

    def _send_heartbeats(self, job: QueuedRequest, progress: int) -> None:
        """Send `Alive` while the engine makes progress, even on the requests before this one."""
        if job.cancelled.is_set():
            return
        if self._progress != progress:
            job.lines.put_nowait(wire.Alive())
        job.loop.call_later(wire.HEARTBEAT_S, self._send_heartbeats, job, self._progress)


async def _stream(job: QueuedRequest) -> AsyncIterator[bytes]:
    """Yield a job's response, with all the lines that are ready in each chunk."""
    try:
        while True:
            lines = [await job.lines.get()]
            lines += (job.lines.get_nowait() for _ in range(job.lines.qsize()))
            yield b"".join(frames.encode(line) for line in lines if line is not None)
            if any(line is None for line in lines):
                return
    finally:
        job.cancelled.set()


def main(arguments: Sequence[str] | None = None) -> None:
    """Run one server until it is stopped."""
    serve(*prepare_process("teacher", arguments))


def serve(run: RunDir, index: int) -> None:
    """Start the engine, announce its address or its startup error, and serve requests."""
    host = os.environ.get("MEGADISTILL_HOST", LOCALHOST)
    try:
        config = run.load_config()
        name, settings = config.teacher_servers[index]
        engine = start_teacher(config, name)
        server = TeacherServer(engine, run.token(), listen_address(host))
    except Exception as error:
        announce(run.teacher_file(index), host, 0, f"{type(error).__name__}: {error}")
        raise
    announce(run.teacher_file(index), host, server.web.port)
    log.info("serving teachers.%s on %s:%d", name, host, server.web.port)
    try:
        server.work()
    finally:
        if settings.tp > 1:
            engine.close()
        run.teacher_file(index).unlink(missing_ok=True)


def start_teacher(config: RunConfig, name: str) -> ScoringEngine:
    """Prepare this process's environment for vLLM, then import it and start the engine."""
    teacher = config.teachers[name]
    assert teacher.serve is not None
    with importing_vllm(teacher_directory(teacher), teacher.serve.threads, gpu=config.on_gpu):
        from megadistill.inference.rollout.teachers.engine import TeacherEngine  # noqa: PLC0415

        gc.freeze()
        return TeacherEngine(config, name)


if __name__ == "__main__":
    main()
