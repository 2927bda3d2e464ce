import socket
import threading
import time
from contextlib import ExitStack
from dataclasses import replace
from datetime import date
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

from megadistill.config.rollout import RolloutConfig
from megadistill.inference.rollout import frames, wire
from megadistill.inference.rollout.pool import connection, pool_batch
from megadistill.inference.rollout.pool.client import EnginePool
from megadistill.inference.rollout.pool.connection import EngineError, EngineTimeoutError
from megadistill.inference.rollout.protocol import Order
from megadistill.inference.rollout.server.serve import RequestError
from megadistill.inference.weight_sync.checksum import checksum
from megadistill.launch.rundir import RunDir
from megadistill.types import ChatOptions, Prompt, Target
from tests.inference.rollout.fakes import (
    TOKEN,
    CountingEngine,
    address,
    free_port,
    pool_of,
    prompt,
    scripted,
    send,
    serving,
    trainers_store,
    wait_until,
    write_address,
)

NAMED = r"rollout engine 0 on node7 at 127\.0\.0\.1:\d+"


def generate_one(port: int, timeout_s: int = 5, **settings: Any) -> None:
    pool = pool_of(port, timeout_s=timeout_s, **settings)
    orders = [Order(source=prompt(token), seed=token) for token in (1, 2)]
    pool.sample(orders, 0, lambda *_: False)


def header(index: int, version: int = 0) -> wire.Header:
    return wire.Header(
        id=index,
        key=index,
        num_prompt_tokens=1,
        num_response_tokens=2,
        finish_reason="stop",
        version=version,
        versions=(version,),
    )


def test_rollouts_come_back_in_prompt_order_from_several_engines() -> None:
    first, second = CountingEngine(), CountingEngine()
    with serving(first) as port, serving(second) as other:
        engine = pool_of(port, other)
        prompts = [prompt(7, 100 * index - 2) for index in range(1, 6)]
        rollouts = engine.generate(prompts, list(range(5)), expected_version=0)
    assert [rollout.prompt for rollout in rollouts] == prompts
    assert [rollout.response_ids_R.tolist() for rollout in rollouts] == [
        [100 * index - 1, 100 * index] for index in range(1, 6)
    ]
    assert rollouts[0].logprobs_R.tolist() == [-1.0, -1.0]
    assert {rollout.policy_version for rollout in rollouts} == {0}


def test_a_response_spanning_many_network_reads_is_reassembled() -> None:
    ids = [index % 1000 for index in range(100_000)]
    with serving(CountingEngine()) as port:
        first, second = pool_of(port).generate(
            [prompt(*ids), prompt(1, 98)], [0, 1], expected_version=0
        )
    assert first.span.token_ids_N.tolist() == [*ids, 1000]
    assert second.response_ids_R.tolist() == [99, 100]


def test_the_cap_on_tokens_can_be_lowered_for_one_batch() -> None:
    with serving(CountingEngine()) as port:
        (rollout,) = pool_of(port).generate(
            [prompt(1, 2, 3)], [0], expected_version=0, max_tokens=2
        )
    assert rollout.response_ids_R.tolist() == [4, 5]


def test_an_empty_batch_sends_no_requests() -> None:
    assert pool_of(free_port()).generate([], [], expected_version=0) == []


def test_the_number_of_seeds_must_match_the_number_of_prompts() -> None:
    with pytest.raises(ValueError, match=r"1 seeds .*2 prompts"):
        pool_of(free_port()).generate([prompt(1), prompt(2)], [0], expected_version=0)


def test_a_wrong_token_is_rejected() -> None:
    with serving(CountingEngine()) as port:
        wrong = pool_of(port, token="wrong")
        with pytest.raises(EngineError, match=f"{NAMED}.*wrong token"):
            wrong.generate([prompt(1)], [0], expected_version=0)


def test_an_engine_with_the_wrong_weight_version_rejects_the_batch() -> None:
    with (
        serving(CountingEngine()) as port,
        pytest.raises(EngineError, match="found weights version 0, expected 4"),
    ):
        pool_of(port).generate([prompt(1)], [0], expected_version=4)


def test_a_rollout_of_another_version_is_an_error() -> None:
    with (
        scripted(lambda handler: send(handler, header(0), header(1, version=3))) as port,
        pytest.raises(EngineError, match=f"{NAMED}.*found weights version 3, expected 0"),
    ):
        generate_one(port)


def test_a_rejected_request_reports_the_reason_and_leaves_the_engine_usable() -> None:
    with serving(CountingEngine()) as port:
        pool = pool_of(port)
        with pytest.raises(EngineError, match="request 1: found token id -1"):
            pool.generate([prompt(1), prompt(-1)], [0, 1], expected_version=0)
        assert len(pool.generate([prompt(1)], [0], expected_version=0)) == 1


def test_a_missing_sequence_is_an_error() -> None:
    with (
        scripted(lambda handler: send(handler, header(1), wire.End(count=1))) as port,
        pytest.raises(EngineError, match=r"without 1 of 2 sequences, e\.g\. \[0\]"),
    ):
        generate_one(port)


@pytest.mark.parametrize("end", [[], [wire.End(count=3)]])
def test_a_stream_without_a_valid_end_marker_is_an_error(end: list[wire.End]) -> None:
    lines: list[wire.Line] = [header(0), header(1), *end]
    with (
        scripted(lambda handler: send(handler, *lines)) as port,
        pytest.raises(EngineError, match=r"ended with .*, expected End\(count=2\)"),
    ):
        generate_one(port)


def test_a_duplicate_sequence_is_an_error() -> None:
    with (
        scripted(lambda handler: send(handler, header(1), header(1))) as port,
        pytest.raises(EngineError, match=r"sequence 1 .*duplicate"),
    ):
        generate_one(port)


def test_a_fetched_sequence_that_differs_from_its_ticket_is_an_error() -> None:
    with serving(CountingEngine()) as port:
        pool = pool_of(port)
        (ticket,) = pool.sample([Order(source=prompt(95), seed=0)], 0, lambda *_: False).values()
        with pytest.raises(EngineError, match=f"{NAMED}.*found 5 tokens.*expected 4"):
            pool.fetcher.fetch([replace(ticket, num_response_tokens=4)])


def test_rollouts_beyond_the_size_of_one_request_are_put_back(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with serving(CountingEngine()) as port:
        pool = pool_of(port)
        rollouts = pool.generate([prompt(i, 1) for i in range(9)], range(9), expected_version=0)
        monkeypatch.setattr(wire, "MAX_BODY_BYTES", 8000)
        fetched = pool.fetcher.fetch(pool.fetcher.hold(rollouts, range(9), pool.session))
    assert [item.span.token_ids_N.tolist() for item in fetched] == [
        [index, *range(1, 101)] for index in range(9)
    ]


def test_the_fetched_prompt_is_the_one_that_was_sent() -> None:
    sent = Prompt(
        id="a\u2028b",
        pool="p",
        messages=({"role": "user", "content": "é \ud800", "name": "x"},),
        token_ids=(3, 99),
        answer="b",
        answer_fields={"reasoning": "c"},
        chat=ChatOptions(tools=({"name": "f"},), variables={"v": [1]}, date=date(2026, 1, 2)),
        target=Target(token_ids=(1, 2), weights=(1.0, 0.5)),
    )
    engine = CountingEngine()
    with serving(engine) as port:
        (rollout,) = pool_of(port).generate([sent], [0], expected_version=0)
    assert rollout.prompt == sent
    assert len(engine.batches.held) == 0


def test_a_garbage_line_is_an_error() -> None:
    with (
        scripted(lambda handler: send(handler, header(0), b"<html>Bad Gateway</html>")) as port,
        pytest.raises(EngineError, match=f"(?s){NAMED}.*malformed"),
    ):
        generate_one(port)


def test_an_engine_that_dies_midway_is_an_error() -> None:
    with (
        scripted(lambda handler: send(handler, header(0))) as port,
        pytest.raises(EngineError, match="without 1 of 2 sequences"),
    ):
        generate_one(port)


def test_a_failure_reported_midway_is_an_error() -> None:
    failure = wire.Failure(message="RuntimeError: out of memory")
    with (
        scripted(lambda handler: send(handler, header(0), failure)) as port,
        pytest.raises(EngineError, match=f"{NAMED}.*out of memory"),
    ):
        generate_one(port)


def test_a_silent_engine_times_out() -> None:
    def hang(handler: BaseHTTPRequestHandler) -> None:
        send(handler, header(0))
        time.sleep(60)

    with (
        scripted(hang) as port,
        pytest.raises(EngineTimeoutError, match=f"{NAMED}.*no response .*1 s"),
    ):
        generate_one(port, timeout_s=1)


def test_an_engine_that_never_finishes_times_out_despite_heartbeats() -> None:
    def alive(handler: BaseHTTPRequestHandler) -> None:
        send(handler)
        for _ in range(1200):
            handler.wfile.write(frames.encode(wire.Alive()))
            time.sleep(0.05)

    with (
        scripted(alive) as port,
        pytest.raises(EngineTimeoutError, match=f"{NAMED}.*took over 1 s"),
    ):
        generate_one(port, timeout_s=1)


def test_a_connect_timeout_is_distinguished_from_a_read_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(connection, "CONNECT_TIMEOUT_S", 0.3)
    monkeypatch.setattr(connection, "CONNECT_RETRIES", 0)
    with socket.create_server(("127.0.0.1", 0), backlog=0) as listener, ExitStack() as waiting:
        for _ in range(3):  # whom nobody accepts, so that the kernel takes no more
            client = waiting.enter_context(socket.socket())
            client.setblocking(False)
            client.connect_ex(listener.getsockname())
        with pytest.raises(EngineTimeoutError, match=f"{NAMED}.*not connect"):
            generate_one(listener.getsockname()[1])


def test_a_refused_connection_is_retried_and_then_raises(monkeypatch) -> None:
    clock = mock.Mock(monotonic=time.monotonic)
    monkeypatch.setattr(connection, "time", clock)
    with pytest.raises(EngineError, match=f"{NAMED}.*connection lost.*refused"):
        generate_one(free_port())
    clock.sleep.assert_any_call(connection.RETRY_DELAY_S)


def test_connection_retries_reach_an_engine_that_starts_late(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(connection, "CONNECT_RETRIES", 7)  # half a minute, for a busy machine
    port = free_port()
    answers: list[wire.Line] = [header(0), header(1), wire.End(count=2)]

    def begin() -> None:
        with scripted(lambda handler: send(handler, *answers), port):
            served.wait(60)

    served = threading.Event()
    threading.Timer(0.2, begin).start()
    generate_one(port)
    served.set()


def test_engine_requests_ignore_proxy_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY"):
        monkeypatch.setenv(name, f"http://127.0.0.1:{free_port()}")
    monkeypatch.delenv("no_proxy", raising=False)
    with serving(CountingEngine()) as port:
        assert pool_of(port).engines[0].health().version == 0
        assert len(pool_of(port).generate([prompt(1)], [0], expected_version=0)) == 1


def test_an_error_message_arrives_with_all_its_characters() -> None:
    said = "one\u2028two\x0bthree\x85"

    class Refusing(CountingEngine):
        def check(self, *_: object) -> None:
            raise RequestError(said)

    with serving(Refusing()) as port, pytest.raises(EngineError, match=said):
        generate_one(port)


def test_one_failing_engine_stops_the_work_of_the_others() -> None:
    working = CountingEngine()
    working.before_step = lambda: time.sleep(0.2)
    failure = wire.Failure(message="broken")
    with serving(working) as port, scripted(lambda handler: send(handler, failure)) as other:
        with pytest.raises(EngineError, match="broken"):
            pool_of(port, other).generate([prompt(1), prompt(1)], [0, 1], expected_version=0)
        wait_until(lambda: len(working.batches.held) == 1, 15)
        assert working.batches.held.get([0])[0].finish_reason == "cut"


def test_engines_take_from_the_queue_when_they_have_room() -> None:
    """One engine is held up by its first prompts; the other does the rest."""
    stuck, quick = CountingEngine(), CountingEngine()
    stuck.before_step = lambda: wait_until(lambda: len(quick.added) == 10, 20)
    prompts = [prompt(index, 99 - index) for index in range(12)]
    with serving(stuck) as port, serving(quick) as other:
        pool = pool_of(port, other, timeout_s=30, dispatch="queue", max_num_seqs=2)
        rollouts = pool.generate(prompts, range(12), expected_version=0)
    assert [rollout.prompt for rollout in rollouts] == prompts
    assert (len(stuck.added), len(quick.added)) == (2, 10)
    assert pool.lengths == {item.id: index + 1 for index, item in enumerate(prompts)}


def test_an_engine_that_stops_accepting_prompts_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(handler: BaseHTTPRequestHandler) -> None:
        if handler.path == "/open":
            send(handler, wire.Opened(), header(0))
            for _ in range(600):
                handler.wfile.write(frames.encode(wire.Alive()))
                time.sleep(0.1)
        time.sleep(60)

    monkeypatch.setattr(pool_batch, "IDLE_TIMEOUT_S", 1.0)
    with (
        scripted(refuse) as port,
        pytest.raises(EngineTimeoutError, match=f"{NAMED}.*/add: no response .*1 s"),
    ):
        generate_one(port, timeout_s=30, dispatch="queue", max_num_seqs=1)


def test_publishing_reaches_every_engine_and_changes_the_version() -> None:
    first, second = CountingEngine(), CountingEngine()
    with serving(first) as port, serving(second) as other:
        pool = pool_of(port, other)
        pool.publish(3, [Path("a.safetensors")], "c0ffee")
        assert (first.version, second.version) == (3, 3)
        (rollout,) = pool.generate([prompt(1)], [0], expected_version=3)
        assert rollout.policy_version == 3
        assert pool.engines[1].health() == wire.Health(version=3, checksum="c0ffee", busy=False)


@pytest.mark.parametrize(
    "line",
    [
        wire.Loaded(version=3, checksum="other"),
        wire.Loaded(version=2, checksum="c0ffee"),
        wire.Done(),
    ],
)
def test_publishing_is_rejected_unless_version_and_checksum_are_echoed(line: wire.Line) -> None:
    with (
        scripted(lambda handler: send(handler, line)) as port,
        pytest.raises(EngineError, match=NAMED),
    ):
        pool_of(port).publish(3, [Path("a.safetensors")], "c0ffee")


def test_tensors_reach_every_engine_from_memory() -> None:
    first, second = CountingEngine(), CountingEngine()
    with trainers_store(), serving(first) as port, serving(second) as other:
        pool = pool_of(port, other)
        for version in (1, 2):
            tensors = [("a", torch.full((3,), version)), ("b", torch.ones(2, 2))]
            sent = pool.stream(version, iter(tensors))
            assert sent.checksum == checksum(tensors)
            for engine in pool.engines:
                health = engine.health()
                assert (health.version, health.checksum) == (version, sent.checksum)


def test_an_engine_failure_during_weight_streaming_is_reported() -> None:
    with trainers_store(), serving(CountingEngine()) as port, serving(CountingEngine()) as other:
        tensors = [("accident", torch.ones(2))]
        with pytest.raises(EngineError, match=r"engine [01] on node7.*accident happened"):
            pool_of(port, other).stream(1, tensors)


def test_sleep_and_wake_reach_the_engine() -> None:
    engine = CountingEngine()
    with serving(engine) as port:
        pool = pool_of(port)
        pool.sleep()
        pool.wake()
        assert engine.calls == ["sleep", "wake"]


def test_connecting_waits_until_every_engine_has_written_its_address(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = RunDir(tmp_path)
    with serving(CountingEngine()) as port:
        write_address(run.engine_file(0), address(port))
        (tmp_path / "control" / "token").write_text(TOKEN)

        def sleep(_seconds: float) -> None:
            write_address(run.engine_file(1), address(port))

        monkeypatch.setattr("megadistill.inference.rollout.pool.client.time.sleep", sleep)
        pool = EnginePool.connect(run, RolloutConfig(engines=2))
    assert [engine.index for engine in pool.engines] == [0, 1]


def test_an_engine_that_does_not_come_up_is_reported_with_its_log(tmp_path: Path) -> None:
    run = RunDir(tmp_path)
    log = run.log_file("engine-1", 0)
    log.parent.mkdir()
    log.touch()
    with serving(CountingEngine()) as port:
        write_address(run.engine_file(0), address(port))
        (tmp_path / "control" / "token").write_text(TOKEN)
        with pytest.raises(EngineTimeoutError) as raised:
            EnginePool.connect(run, RolloutConfig(engines=2, start_timeout_s=1))
    assert f"1 s: rollout engine 1 (log: {log})" in str(raised.value)


def test_an_engine_startup_failure_aborts_the_wait(tmp_path: Path) -> None:
    run = RunDir(tmp_path)
    write_address(run.engine_file(0), address(0, error="ValueError: no such model"))
    with pytest.raises(EngineError, match=r"engine 0 on node7 .*start: .*no such model"):
        EnginePool.connect(run, RolloutConfig())


def test_an_incomplete_address_file_is_reported(tmp_path: Path) -> None:
    run = RunDir(tmp_path)
    run.engine_file(0).parent.mkdir()
    run.engine_file(0).write_text("{")
    with pytest.raises(EngineError, match=r"engine-0\.json .*address"):
        EnginePool.connect(run, RolloutConfig())
