import http.client
import json
import socket
import subprocess
import sys
import threading

import psutil
import pytest

from megadistill.inference.rollout import frames, wire
from megadistill.inference.rollout.pool.connection import EngineError
from megadistill.inference.rollout.pool.responses import start_of
from megadistill.inference.rollout.server import serve
from megadistill.inference.rollout.server.serve import BODIES, EngineServer
from tests.inference.rollout.fakes import (
    TOKEN,
    EchoEngine,
    OpenBatch,
    pool_of,
    prompt,
    serving,
    wait_until,
)

START = {"id": 0, "prompt_ids_P": [0, [1]], "seed": 0, "max_tokens": 1}
SAMPLING = {"temperature": 1, "top_p": 1, "top_k": 0}


def opening(token: int = 1, **changes: object) -> bytes:
    """Build the frame of an `Open` without validating it."""
    values = {"session": "", "batch": "", "requests": [START], "sampling": SAMPLING, "version": 0}
    document = json.dumps(values | {"last": True} | changes).encode()
    return frames.LENGTHS.pack(len(document), 4) + document + token.to_bytes(4, "little")


def ask(
    port: int, method: str, path: str, body: bytes | None = None, **headers: str
) -> tuple[int, bytes]:
    link = http.client.HTTPConnection("127.0.0.1", port, timeout=5)
    values = {"Authorization": f"Bearer {TOKEN}"}
    values |= {name.replace("_", "-"): value for name, value in headers.items()}
    link.request(method, path, body, values)
    with link.getresponse() as response:
        return response.status, response.read()


@pytest.mark.parametrize(
    "given", ["", "Bearer", "Bearer wrong", TOKEN, "Bearer rightt", "Bearer é"]
)
@pytest.mark.parametrize(("method", "path"), [("GET", "/health"), ("POST", "/sleep")])
def test_requests_without_the_token_are_unauthorized(given: str, method: str, path: str) -> None:
    engine = EchoEngine()
    with serving(engine) as port:
        status, _ = ask(port, method, path, b"{}", Authorization=given)
        assert status == 401
        assert ask(port, "GET", "/health")[0] == 200


def test_no_route_answers_without_the_token() -> None:
    with serving(EchoEngine()) as port:
        assert {ask(port, "POST", path, b"{}", Authorization="")[0] for path in BODIES} == {401}
        for path in ("/docs", "/redoc", "/openapi.json"):
            assert ask(port, "GET", path, Authorization="")[0] == 404


@pytest.mark.parametrize(
    ("body", "status"),
    [
        (opening(), 200),
        (b"", 400),
        (b"{}", 400),
        (opening() * 2, 400),
        (opening(requests=[START | {"seed": -1}]), 400),
        (opening(requests=[START | {"prompt_ids_P": [0, [0]]}]), 400),
        (opening(sampling=SAMPLING | {"temperature": 0}), 400),
        (opening(surprise=1), 400),
        (opening(version=1), 400),
    ],
)
def test_bodies_are_validated(body: bytes, status: int) -> None:
    with serving(EchoEngine()) as port:
        assert ask(port, "POST", "/open", body)[0] == status


def test_unknown_paths_and_unbounded_bodies_are_rejected() -> None:
    with serving(EchoEngine()) as port:
        assert ask(port, "GET", "/secrets")[0] == 404
        assert ask(port, "POST", "/secrets", b"{}")[0] == 404
        too_long = str(wire.MAX_BODY_BYTES + 1)
        assert ask(port, "POST", "/open", Content_Length=too_long)[0] == 413
        assert ask(port, "POST", "/open", Content_Length="-1")[0] == 400
        chunked = b"2\r\n{}\r\n0\r\n\r\n"
        assert ask(port, "POST", "/sleep", chunked, Transfer_Encoding="chunked")[0] == 411


def test_health_answers_while_the_engine_is_busy() -> None:
    engine = EchoEngine()
    with serving(engine) as port:
        pool = pool_of(port)
        waiting = threading.Thread(
            target=pool.generate, args=([prompt(99)], [0]), kwargs={"expected_version": 0}
        )
        waiting.start()
        wait_until(lambda: pool.engines[0].health().busy)
        engine.gate.set()
        waiting.join(5)
        wait_until(lambda: not pool.engines[0].health().busy)


def test_a_client_disconnect_cancels_its_batch() -> None:
    engine = EchoEngine()
    with serving(engine) as port:
        link = http.client.HTTPConnection("127.0.0.1", port, timeout=5)
        link.request("POST", "/open", opening(99), {"Authorization": f"Bearer {TOKEN}"})
        link.getresponse().close()
        link.close()
        wait_until(lambda: engine.cancellations == 1)
        (rollout,) = pool_of(port).generate([prompt(5)], [0], expected_version=0)
        assert rollout.response_ids_R.tolist() == [5]


def test_a_failing_engine_notifies_the_client_and_exits() -> None:
    class Broken(EchoEngine):
        def add(self, request):
            raise RuntimeError("CUDA error")

    server = EngineServer(Broken(), TOKEN, "127.0.0.1")
    raised: list[BaseException] = []

    def work() -> None:
        try:
            server.work()
        except RuntimeError as error:
            raised.append(error)

    worker = threading.Thread(target=work)
    worker.start()
    status, content = ask(server.server_port, "POST", "/open", opening())
    worker.join(5)
    assert (status, str(raised[0])) == (500, "CUDA error")
    (line,) = frames.decode([content], wire.LINE)
    assert line == wire.Failure(message="RuntimeError: CUDA error")


def test_a_missing_request_body_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(serve, "REQUEST_TIMEOUT_S", 0.2)
    with serving(EchoEngine()) as port, socket.create_connection(("127.0.0.1", port)) as link:
        head = f"POST /open HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {TOKEN}\r\n"
        link.sendall(f"{head}Content-Length: 1000\r\n\r\nhalf".encode())
        link.settimeout(5)
        assert link.recv(1000).startswith(b"HTTP/1.1 408")
        assert ask(port, "GET", "/health")[0] == 200


def test_results_are_sent_as_they_finish_and_a_failure_is_the_last_line() -> None:
    with serving(EchoEngine()) as port:
        link = pool_of(port).engines[0]
        batch = OpenBatch(link, [start_of(prompt(5), request_id=0, seed=0, max_tokens=1)])
        assert isinstance(next(batch.lines), wire.Header)
        batch.add(requests=[start_of(prompt(0), request_id=1, seed=0, max_tokens=1)])
        with pytest.raises(EngineError, match="request 1: only zeros"):
            next(batch.lines)


@pytest.mark.integration
def test_a_signal_ends_an_engine_in_the_middle_of_a_batch() -> None:
    code = (
        "import signal, sys\n"
        "from megadistill.inference.rollout.server.serve import EngineServer\n"
        "from tests.inference.rollout.fakes import TOKEN, EchoEngine\n"
        "signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))\n"
        "server = EngineServer(EchoEngine(), TOKEN, '127.0.0.1')\n"
        "print(server.server_port, flush=True)\n"
        "server.work()\n"
    )
    process = subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    pool = pool_of(int(process.stdout.readline()))
    raised: list[EngineError] = []

    def generate() -> None:
        try:
            pool.generate([prompt(99)], [0], expected_version=0)
        except EngineError as error:
            raised.append(error)

    waiting = threading.Thread(target=generate)
    waiting.start()
    wait_until(lambda: pool.engines[0].health().busy)
    process.terminate()
    assert process.wait(10) == 143
    waiting.join(10)
    assert "connection lost" in str(raised[0])
    process.stdout.close()


def test_an_engine_listens_on_its_address_only() -> None:
    server = EngineServer(EchoEngine(), TOKEN, "127.0.0.1")
    connections = psutil.Process().net_connections("tcp")
    listening = [c.laddr.ip for c in connections if c.laddr.port == server.server_port]
    server.close()
    assert listening == ["127.0.0.1"]


@pytest.mark.integration
def test_an_idle_engine_handles_a_signal_delivered_to_another_thread() -> None:
    """As any may, where a stopped process is signalled and then goes on."""
    code = (
        "import signal, sys, threading\n"
        "from megadistill.inference.rollout.server.serve import EngineServer\n"
        "from tests.inference.rollout.fakes import EchoEngine\n"
        "server = EngineServer(EchoEngine(), 'token', '127.0.0.1')\n"
        "signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))\n"
        "threading.Timer(0.5, signal.raise_signal, [signal.SIGTERM]).start()\n"
        "server.work()\n"
    )
    assert subprocess.run([sys.executable, "-c", code], timeout=60).returncode == 143
