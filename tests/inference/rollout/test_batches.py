"""Open batches and held sequences: a toy decoder behind the real server and connection."""

import math
import threading
import time

import numpy as np
import pytest

from megadistill.inference.rollout import wire
from megadistill.inference.rollout.pool.connection import (
    Connection,
    EngineError,
    EngineTimeoutError,
)
from megadistill.inference.rollout.pool.responses import held_of, rollout_of, start_of
from megadistill.inference.rollout.server import serve
from megadistill.inference.rollout.server.serve import EngineServer
from megadistill.types import Rollout
from tests.inference.rollout.fakes import (
    TOKEN,
    CountingEngine,
    OpenBatch,
    address,
    ask,
    prompt,
    serving,
    wait_until,
)


@pytest.fixture(scope="module")
def served():
    engine = CountingEngine()
    with pytest.MonkeyPatch.context() as patch, serving(engine) as port:
        patch.setattr(serve, "WAKE_EVERY_S", 0.02)
        yield engine, Connection(index=0, address=address(port), token=TOKEN)


@pytest.fixture
def engine(served):
    engine, link = served
    engine.before_step = lambda: None
    engine.keep_cache = True
    engine.version = 0
    ask(link, "/hold", wire.Hold(session="between tests", sequences=[]))
    engine.added.clear()
    return engine


@pytest.fixture
def link(served, engine):
    return served[1]


def start(request_id, first, max_tokens=1000):
    """Build a request that counts from `first` to the next multiple of 100."""
    item = prompt(1, first)
    return start_of(item, request_id=request_id, seed=7, max_tokens=max_tokens, note=f"é{first}")


def sync(link, version):
    ask(link, "/weights", wire.Weights(version=version, files=["file"], checksum="sum"))


def tokens(link, header):
    (held,) = link.fetch([header.key], timeout_s=5)
    response = held.response
    assert response.logprobs_R.tolist() == [-1 - version for version in response.versions_R]
    assert header == held.header(header.id)
    return response.ids_R.tolist(), response.versions_R.tolist()


def test_a_sequence_is_held_until_it_is_released(engine, link):
    first, second = OpenBatch(link, [start(4, 97), start(9, 50, 5)], last=True).headers(wire.End)
    assert (first.id, first.num_prompt_tokens, first.num_response_tokens) == (4, 2, 3)
    assert (first.finish_reason, second.finish_reason) == ("stop", "length")
    for _ in range(2):
        held = link.fetch([second.key, first.key], timeout_s=5)
        assert [item.response.ids_R.tolist() for item in held] == [
            [51, 52, 53, 54, 55],
            [98, 99, 100],
        ]
        assert (held[0].note, held[0].prompt_ids_P.tolist()) == ("é50", [1, 50])
    link.release([first.key, first.key, 10**9], timeout_s=5)
    assert len(engine.batches.held) == 1
    with pytest.raises(EngineError, match=rf"\[{first.key}\]"):
        link.fetch([second.key, first.key], timeout_s=5)


@pytest.mark.parametrize("keep_cache", [True, False])
def test_each_token_has_the_version_that_sampled_it(engine, link, keep_cache):
    engine.keep_cache = keep_cache
    batch = OpenBatch(link, [start(0, 98), start(1, 95)], until=wire.Until(num_finished=1))
    assert [header.id for header in batch.headers(wire.Paused)] == [0]
    sync(link, 1)
    batch.add(requests=[start(2, 99)], until=wire.Until(ids=[2]))
    assert [header.versions for header in batch.headers(wire.Paused)] == [(1,)]
    sync(link, 2)
    batch.add(last=True)
    (header,) = batch.headers(wire.End)
    assert tokens(link, header) == ([96, 97, 98, 99, 100], [0, 0, 1, 2, 2])
    seeds = [request.seed for request in engine.added if request.token_ids_N[1] == 95]
    assert len(set(seeds)) == len(seeds) == (1 if keep_cache else 3)


def test_a_request_that_has_not_begun_is_resubmitted_under_new_weights(engine, link):
    batch = OpenBatch(link, [start(0, 98)], until=wire.Until())
    assert batch.headers(wire.Paused) == []
    sync(link, 1)
    assert [request.seed for request in engine.added] == [7, 7]
    assert list(engine.running) == [engine.added[1].name]


def test_tokens_in_flight_at_a_weight_sync_belong_to_the_old_version(engine, link, monkeypatch):
    batch = OpenBatch(link, [start(0, 98), start(1, 97), start(2, 95)], until=wire.Until(ids=[0]))
    batch.headers(wire.Paused)
    monkeypatch.setattr(engine, "settle", engine.step)
    sync(link, 1)
    batch.add(last=True)
    assert [tokens(link, header)[1] for header in batch.headers(wire.End)] == [
        [0, 0, 0],
        [0, 0, 0, 1, 1],
    ]


def test_a_pause_can_count_only_some_of_the_sequences(link):
    until = wire.Until(num_finished=1, among=[1, 2])
    batch = OpenBatch(link, [start(0, 99), start(1, 96), start(2, 90)], until=until)
    assert [header.id for header in batch.headers(wire.Paused)] == [0, 1]


def test_a_partial_sequence_continues_from_its_key_or_from_its_tokens(engine, link):
    batch = OpenBatch(link, [start(0, 98), start(1, 90)], until=wire.Until(num_finished=1))
    batch.headers(wire.Paused)
    batch.add(cut=True, last=True)
    (cut,) = batch.headers(wire.End)
    partial = rollout_of(prompt(1, 90), link.fetch([cut.key], timeout_s=5)[0])
    restored, _ = ask(link, "/hold", wire.Hold(session="test", sequences=[held_of(partial)]))
    sync(link, 1)
    requests = [
        wire.Resume(id=0, key=cut.key, seed=1, max_tokens=4),
        wire.Resume(id=1, key=restored.key, seed=1, max_tokens=4),
    ]
    resumed, sent = OpenBatch(link, requests, version=1, last=True).headers(wire.End)
    assert tokens(link, resumed) == tokens(link, sent) == ([91, 92, 93, 94], [0, 0, 1, 1])
    assert link.fetch([resumed.key], timeout_s=5)[0].note == "é90"
    with pytest.raises(EngineError, match=rf"\[{cut.key}\]"):
        link.fetch([cut.key], timeout_s=5)
    with pytest.raises(EngineError, match=rf"length under key {sent.key}"):
        OpenBatch(link, [wire.Resume(id=0, key=sent.key, seed=1, max_tokens=9)], version=1)


def test_a_snapshot_has_exactly_the_sequences_that_were_not_announced_before_it(engine, link):
    engine.before_step = lambda: time.sleep(0.002)
    batch = OpenBatch(link, [start(index, 99 - index) for index in range(60)])
    assert next(batch.lines).id == 0
    batch.add(snapshot=True, last=True)
    before = batch.headers(wire.Snapshot)
    copies = batch.latest.headers
    after = batch.headers(wire.End)
    assert [header.id for header in before + copies] == list(range(1, 60))
    assert [header.id for header in after] == [header.id for header in copies]
    for copy, whole in list(zip(copies, after, strict=True))[-2:]:
        assert copy.finish_reason == "cut"
        assert tokens(link, copy)[0] == tokens(link, whole)[0][: len(before) + 1]


def test_a_rollout_survives_being_held_and_fetched(link):
    rollout = Rollout(
        prompt=prompt(1, 2),
        response_ids_R=np.array([3, 4], dtype=np.int32),
        logprobs_R=np.array([-0.1, -1e-30], dtype=np.float32),
        policy_version=5,
        finish_reason="loop",
        versions_R=np.array([4, 5], dtype=np.int32),
        routing_NLE=np.arange(300, 318, dtype=np.uint16).reshape(3, 3, 2),
    )
    header, _ = ask(link, "/hold", wire.Hold(session="test", sequences=[held_of(rollout)]))
    OpenBatch(link, [], last=True).headers(wire.End)
    found = rollout_of(rollout.prompt, link.fetch([header.key], timeout_s=5)[0])
    for name in Rollout.__slots__:
        np.testing.assert_equal(getattr(found, name), getattr(rollout, name))


def test_an_abandoned_batch_leaves_nothing_and_spares_the_others(engine, link):
    OpenBatch(link, [start(0, 99)], name="other", last=True).headers(wire.End)
    batch = OpenBatch(link, [start(0, 99), start(1, 1)], until=wire.Until(num_finished=1))
    batch.headers(wire.Paused)
    assert (len(engine.batches.held), len(engine.running)) == (2, 1)
    batch.lines.close()
    wait_until(lambda: not engine.running)
    assert len(engine.batches.held) == 1
    with pytest.raises(EngineError, match="'batch' is not open"):
        batch.add(requests=[start(2, 99)])
    batch.add(cut=True)


def test_a_new_trainer_drops_what_the_last_one_left(engine, link):
    OpenBatch(link, [start(0, 99)], name="ended", last=True).headers(wire.End)
    old = OpenBatch(link, [start(0, 1)], until=wire.Until())
    old.headers(wire.Paused)
    OpenBatch(link, [], session="restarted", last=True).headers(wire.End)
    assert (len(engine.batches.held), engine.running) == (0, {})
    with pytest.raises(EngineError, match="another trainer"):
        old.headers(wire.End)


@pytest.mark.parametrize(
    ("request_", "message"),
    [
        (start(1, 5), "request 1: this ID"),
        (start(2, -5), "request 2: found token id -5"),
        (wire.Resume(id=2, key=10**9, seed=0, max_tokens=1), r"\[1000000000\]"),
    ],
)
def test_a_bad_request_fails_its_batch_but_not_the_engine(engine, link, request_, message):
    batch = OpenBatch(link, [start(0, 99), start(1, 1)], until=wire.Until(num_finished=1))
    batch.headers(wire.Paused)
    batch.add(requests=[start(3, 1), request_])
    with pytest.raises(EngineError, match=message):
        batch.headers(wire.End)
    assert len(OpenBatch(link, [start(0, 99)], last=True).headers(wire.End)) == 1
    assert (len(engine.batches.held), engine.running) == (1, {})


def test_wrong_versions_reused_names_and_sleeping_while_busy_are_rejected(link):
    with pytest.raises(EngineError, match="version 0, expected 3"):
        OpenBatch(link, [], version=3)
    batch = OpenBatch(link, [start(0, 1)], until=wire.Until())
    batch.headers(wire.Paused)
    with pytest.raises(EngineError, match="'batch' is already open"):
        OpenBatch(link, [])
    with pytest.raises(EngineError, match="1 unfinished"):
        ask(link, "/sleep", wire.Sleep())
    batch.add(last=True)
    assert len(batch.headers(wire.End)) == 1


def test_heartbeats_and_fetches_continue_during_a_weight_sync(engine, link, monkeypatch):
    batch = OpenBatch(link, [start(0, 99)], idle_s=0.5, heartbeat_s=0.02)
    header = next(batch.lines)
    syncing = threading.Event()
    load_weights = engine.load_weights

    def load_slowly(body):
        syncing.set()
        time.sleep(1)
        return load_weights(body)

    monkeypatch.setattr(engine, "load_weights", load_slowly)
    threading.Thread(target=sync, args=(link, 1)).start()
    assert syncing.wait(5)
    assert tokens(link, header) == ([100], [0])
    batch.add(requests=[start(1, 99)], last=True)
    assert engine.version == 0
    assert [header.versions for header in batch.headers(wire.End)] == [(1,)]


def test_heartbeats_stop_when_a_step_hangs(engine, link):
    released = threading.Event()
    engine.before_step = lambda: released.wait(5)
    batch = OpenBatch(link, [start(0, 1)], idle_s=0.3, heartbeat_s=0.02)
    with pytest.raises(EngineTimeoutError):
        batch.headers(wire.End)
    released.set()


def test_a_crash_in_a_step_reaches_the_open_batch():
    engine = CountingEngine()
    engine.before_step = lambda: math.sqrt(-1)
    server = EngineServer(engine, TOKEN, "127.0.0.1")
    worker = threading.Thread(target=pytest.raises, args=(ValueError, server.work))
    worker.start()
    link = Connection(index=0, address=address(server.server_port), token=TOKEN)
    with pytest.raises(EngineError, match="ValueError"):
        OpenBatch(link, [start(0, 1)]).headers(wire.End)
    worker.join(5)
    assert not worker.is_alive()
