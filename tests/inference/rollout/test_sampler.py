"""`Sampler` and its checkpoints, against real engine servers with a toy decoder."""

import json
import threading
import time
from contextlib import ExitStack, suppress
from types import SimpleNamespace

import pyarrow.parquet as pq
import pytest

from megadistill.config import dump
from megadistill.inference.rollout import frames, wire
from megadistill.inference.rollout.pool.connection import EngineError, EngineTimeoutError
from megadistill.inference.rollout.protocol import DrawnPrompt, Ticket
from megadistill.inference.rollout.sampler import Sampler
from megadistill.inference.rollout.server.serve import EngineServer
from megadistill.inference.rollout.store import write_rollouts
from megadistill.inference.weight_sync.files import Published
from megadistill.launch.rundir import RunDir, damaged_files
from megadistill.migrations.files.format_3_pending import SINGLE_FILE
from megadistill.migrations.files.migration import migrate
from megadistill.trainer.pending import pending_share, restore_pending
from megadistill.trainer.state import RunState
from megadistill.types import Prompt
from tests.helpers.replicas import on_replicas
from tests.helpers.tiny import camopd_tree, make_config
from tests.inference.rollout.fakes import TOKEN, CountingEngine, pool_of, scripted, wait_until

NUM_STEPS = 8
SIZE = 4
ENDLESS = 7
"""A response to a prompt that starts with this token goes on until the engine's gate opens."""
CONTINUOUS = {"tail": "carry", "max_staleness": 1, "carry": {"after": 0.5, "max_carries": 2}}
STREAM = CONTINUOUS | {"dispatch": "queue", "carry": {"after": 0.5, "max_carries": 9}}
NAMED = r"rollout engine 0 on node7"


class Engine(CountingEngine):
    def __init__(self):
        super().__init__()
        self.endless = set()
        self.has_endless_tokens = False

    def add(self, request):
        super().add(request)
        if request.token_ids_N[0] == ENDLESS:
            self.endless.add(request.name)

    def step(self):
        for name in self.endless & self.running.keys():
            self.running[name] = (99 if self.gate.is_set() else 0, 2)
            self.has_endless_tokens = True
            time.sleep(0.005)
        return super().step()


def pool_at(step):
    return "medical" if step % 4 == 3 else "general"


def prompts_at(step, endless=False):
    """Return prompts whose responses have from 1 to 60 tokens."""
    lengths = [1 + (37 * (SIZE * step + index)) % 60 for index in range(SIZE)]
    first = [ENDLESS if endless and (step, index) == (0, 0) else 1 for index in range(SIZE)]
    return [
        Prompt(id=f"{step}/{i}", pool=pool_at(step), messages=(), token_ids=(first[i], 100 - n))
        for i, n in enumerate(lengths)
    ]


def drawn_at(step, endless=False):
    """Draw those prompts for the branch that has their pool's name."""
    prompts = prompts_at(step, endless)
    return [
        DrawnPrompt(id=prompt.id, pool=prompt.pool, prompts=prompts, row=row, branch=prompt.pool)
        for row, prompt in enumerate(prompts)
    ]


ALGORITHM = SimpleNamespace(
    branches={name: SimpleNamespace(pool=name) for name in ("general", "medical")},
    draws=lambda step: {pool_at(step): SIZE},
)


class Trainer:
    """The calls that the training loop makes, on its own engines."""

    def __init__(self, servers, settings, endless=False):
        self.servers = servers
        self.engines = [server.engine for server in servers]
        self.endless = endless
        self.pool = pool_of(*(s.server_port for s in servers), **{"timeout_s": 60} | settings)
        self.sampler = Sampler(
            self.pool, self.pool.config, ALGORITHM.draws, seed=0, num_steps=NUM_STEPS
        )

    def tickets(self, step):
        for steps in ([step], self.sampler.steps_ahead(step)):
            self.sampler.prefetch({later: drawn_at(later, self.endless) for later in steps})
        tickets, is_last = self.sampler.take_tickets(step)
        assert is_last
        if self.endless:
            wait_until(lambda: any(engine.has_endless_tokens for engine in self.engines), 30)
        return list(tickets.values())

    def publish(self, version):
        self.sampler.wait_for_round()
        self.sampler.publish(version, Published(files=("weights",), checksum="0"))

    def train(self, steps):
        trained = []
        for step in steps:
            rollouts = self.pool.fetcher.fetch(self.tickets(step))
            trained += [(step, rollout) for rollout in rollouts]
            if self.sampler.scheduler.syncs_after(step + 1):
                self.publish(step + 1)
        return trained

    def on_leaders(self, run, count, function):
        def lead(peers):
            replica = SimpleNamespace(
                index=peers.index, count=count, is_leader=True, gather=peers.gather
            )
            parts = SimpleNamespace(
                run=run,
                config=SimpleNamespace(rollout=self.pool.config),
                trainer=SimpleNamespace(replica=replica, broadcast=lambda v: peers.gather(v)[0]),
                sampler=None if peers.index else self.sampler,
                fetcher=self.pool.fetcher,
            )
            function(parts)

        on_replicas(count, lead)

    def save(self, run, step, num_replicas=2):
        directory = run.new_checkpoint(step)
        self.on_leaders(run, num_replicas, lambda parts: pending_share(parts)(directory))

    def resume(self, run, step, num_replicas=3):
        self.on_leaders(run, num_replicas, lambda p: restore_pending(p, RunState(step=step)))
        self.publish(step)


@pytest.fixture
def start():
    """Return a function that starts a trainer with new engines."""
    with ExitStack() as stack:

        def work(server):
            with suppress(RuntimeError):  # The trainer reports it.
                server.work()

        def start(settings, num_engines=2, endless=False):
            servers = [EngineServer(Engine(), TOKEN, "127.0.0.1") for _ in range(num_engines)]
            for server in servers:
                threading.Thread(target=work, args=(server,), daemon=True).start()
                stack.callback(threading.Thread(target=server.close, daemon=True).start)
                stack.callback(server.engine.gate.set)
            trainer = Trainer(servers, settings, endless)
            stack.callback(trainer.sampler.close)
            return trainer

        yield start


def versions_of(rollout):
    if rollout.versions_R is None:
        return [rollout.policy_version] * len(rollout.response_ids_R)
    return rollout.versions_R.tolist()


def contents(trained):
    return [
        (step, r.prompt, r.response_ids_R.tolist(), r.logprobs_R.tolist(), versions_of(r))
        for step, r in trained
    ]


def assert_sound(trained, max_age):
    """Check that every prompt is trained on once, by its pool, with its tokens' own log-probs."""
    drawn = [prompt.id for step in range(NUM_STEPS) for prompt in prompts_at(step)]
    assert sorted(rollout.prompt.id for _, rollout in trained) == drawn
    for step, rollout in trained:
        versions = versions_of(rollout)
        assert rollout.prompt.pool == pool_at(step)
        assert rollout.response_ids_R[-1] == 100
        assert rollout.logprobs_R.tolist() == [-1.0 - version for version in versions]
        assert step - max_age <= versions[0] <= versions[-1] <= step


def test_a_long_response_spans_weight_syncs_without_a_second_prefill(start):
    trainer = start(STREAM | {"max_num_seqs": 2}, endless=True)
    trained = trainer.train(range(3))
    assert trainer.sampler.measured()["rollout/carried"] >= 1
    assert len(trainer.sampler.aside(3, drawn_at(1))) == SIZE
    for engine in trainer.engines:
        engine.gate.set()
    trained += trainer.train(range(3, NUM_STEPS))
    assert_sound(trained, trainer.sampler.scheduler.max_age())
    ((step, long),) = [(step, rollout) for step, rollout in trained if rollout.prompt.id == "0/0"]
    assert step in (4, 5, 6)
    assert versions_of(long)[0] == 0
    assert versions_of(long)[-1] >= 3
    prefills = [len(request.token_ids_N) for engine in trainer.engines for request in engine.added]
    assert set(prefills) == {2}
    assert [len(engine.batches.held) for engine in trainer.engines] == [0, 0]


@pytest.mark.parametrize("settings", [CONTINUOUS, {"max_staleness": 2}])
def test_round_robin_resumes_with_the_same_requests_under_another_layout(start, settings, tmp_path):
    def requests(engine, first=0):
        return [(item.token_ids_N.tolist(), item.seed) for item in engine.added[first:]]

    run = RunDir(tmp_path)
    whole = start(settings)
    before = whole.train(range(4))
    whole.save(run, 4)
    counts = [len(engine.added) for engine in whole.engines]
    after = whole.train(range(4, NUM_STEPS))
    assert_sound(before + after, whole.sampler.scheduler.max_age())
    assert any(r.versions_R is not None for _, r in after) == (settings is CONTINUOUS)

    resumed = start(settings)
    resumed.resume(run, 4)
    assert contents(resumed.train(range(4, NUM_STEPS))) == contents(after)
    assert list(map(requests, resumed.engines)) == list(
        map(requests, whole.engines, counts, strict=False)
    )


@pytest.mark.parametrize(
    "settings", [{"tail": "carry", "carry": {"after": 0.5}}, CONTINUOUS, STREAM]
)
def test_groups_stay_whole_across_steps_and_a_checkpoint(start, settings, tmp_path):
    def grouping():
        trainer = start(settings)
        sizes = {"general": 2, "medical": 2}
        pool = trainer.pool
        trainer.sampler = Sampler(
            pool, pool.config, ALGORITHM.draws, seed=0, num_steps=NUM_STEPS, group_sizes=sizes
        )
        return trainer

    run = RunDir(tmp_path)
    run.make_directories()
    first, second = grouping(), grouping()
    trained = first.train(range(3))
    first.save(run, 3)
    first.sampler.close()
    second.resume(run, 3)
    trained += second.train(range(3, NUM_STEPS))
    second.sampler.close()
    steps = {rollout.prompt.id: step for step, rollout in trained}
    assert len(steps) == len(trained) >= NUM_STEPS * SIZE - 2 * SIZE
    for name, step in steps.items():
        drawn, index = name.split("/")
        assert steps[f"{drawn}/{int(index) ^ 1}"] == step


def migrate_checkpoint(run, step, number):
    """Complete a checkpoint in format `number`, and migrate its run."""
    run.complete_checkpoint(step, {})
    listing = run.checkpoint(step) / "WHOLE"
    listing.write_text(json.dumps(json.loads(listing.read_text()) | {"format": number}))
    branches = {name: {"pool": name, "teacher": "general"} for name in ("general", "medical")}
    branches = {name: branch | {"role": "recover"} for name, branch in branches.items()}
    algorithm = {"kind": "mopd", "branches": branches}
    config = make_config(camopd_tree() | {"algorithm": algorithm, "batch": {"size": SIZE}})
    run.make_directories()
    run.config_file.write_text(dump(config))
    old = {file: file.read_bytes() for file in run.checkpoint(step).iterdir()}
    migrate(run.path)
    for file in old.keys() - set(run.checkpoint(step).iterdir()):  # as after an interruption
        file.write_bytes(old[file])
    (run.path / "FORMAT").unlink()
    migrate(run.path)
    assert [number for number, _ in run.whole_checkpoints()] == [step]
    assert damaged_files(run.checkpoint(step)) == []


def test_the_single_file_of_a_released_checkpoint_still_resumes(start, tmp_path):
    run = RunDir(tmp_path)
    whole = start({"max_staleness": 2})
    whole.train(range(2))
    tickets = [item.source for item in whole.sampler.pending()]
    rollouts = whole.pool.fetcher.fetch(tickets, release=False)
    write_rollouts(run.new_checkpoint(2) / SINGLE_FILE, rollouts)
    table = pq.read_table(run.checkpoint(2) / SINGLE_FILE)
    pq.write_table(table.drop_columns("chat"), run.checkpoint(2) / SINGLE_FILE)
    migrate_checkpoint(run, 2, 2)
    resumed = start({"max_staleness": 2})
    resumed.resume(run, 2)
    assert contents(resumed.train([2, 3])) == contents(whole.train([2, 3]))


def test_a_released_checkpoint_without_branches_still_resumes(start, tmp_path):
    run = RunDir(tmp_path)
    whole = start(CONTINUOUS)
    whole.train(range(4))
    whole.save(run, 4)
    for file in run.checkpoint(4).glob("pending-*.json"):
        places = json.loads(file.read_text())
        for place in places:
            del place["branch"]
        file.write_text(json.dumps(places))
    migrate_checkpoint(run, 4, 3)
    resumed = start(CONTINUOUS)
    resumed.resume(run, 4)
    steps = range(4, NUM_STEPS)
    assert contents(resumed.train(steps)) == contents(whole.train(steps))


def test_a_trainer_killed_with_sequences_in_flight_loses_none(start, tmp_path):
    run = RunDir(tmp_path)
    settings = STREAM | {"max_num_seqs": 2, "max_staleness": 3}
    killed = start(settings, endless=True)
    trained = killed.train(range(2))
    killed.save(run, 2)  # This returns although one response never ends.
    killed.train([2])

    # The next attempt finds one of the engines, still busy with the old batch.
    resumed = Trainer(killed.servers[:1], settings)
    resumed.resume(run, 2)
    resumed.engines[0].gate.set()
    trained += resumed.train(range(2, NUM_STEPS))
    resumed.sampler.close()
    assert_sound(trained, resumed.sampler.scheduler.max_age())
    (long,) = [rollout for _, rollout in trained if rollout.prompt.id == "0/0"]
    assert versions_of(long)[0] == 0
    assert len(resumed.engines[0].batches.held) == 0


def test_a_token_that_is_too_old_is_rejected(start):
    trainer = start(STREAM, 1)
    trainer.tickets(0)
    trainer.tickets(1)  # No weights were sent in between.
    with pytest.raises(EngineError, match=r"step 3: .*version 0, .*least 1 .*max_staleness 1"):
        trainer.tickets(2)


def test_a_step_that_never_completes_times_out_although_the_batch_may_live_longer(start):
    trainer = start(STREAM | {"carry": {"after": 1.0}, "timeout_s": 2}, 1, endless=True)
    with pytest.raises(EngineTimeoutError, match=f"{NAMED}.*step 1 .*rollout.timeout_s"):
        trainer.tickets(0)


def test_an_engine_that_dies_with_unfetched_sequences_is_reported(start):
    def crash():
        raise RuntimeError("out of memory")

    trainer = start(STREAM, 1, endless=True)
    tickets = trainer.tickets(0)
    trainer.engines[0].before_step = crash
    with pytest.raises(EngineError, match=f"{NAMED}.*out of memory"):
        wait_until(trainer.sampler.wait_for_round, 30)
    trainer.servers[0].close()
    with pytest.raises(EngineError, match=f"{NAMED}.*/fetch"):
        trainer.pool.fetcher.fetch(tickets)


def test_an_engine_that_hangs_with_unfetched_sequences_is_reported_at_the_checkpoint(start):
    trainer = start(STREAM | {"timeout_s": 2}, 1, endless=True)
    trainer.tickets(0)
    (engine,) = trainer.engines
    is_stuck = threading.Event()
    engine.before_step = lambda: (is_stuck.set(), engine.gate.wait())
    assert is_stuck.wait(30)
    with pytest.raises(EngineTimeoutError, match=f"{NAMED}.*no response"):
        trainer.sampler.pending()


@pytest.mark.parametrize(("pause_s", "error"), [(0, EngineError), (60, EngineTimeoutError)])
def test_an_engine_that_dies_or_hangs_during_a_fetch_is_reported(pause_s, error):
    def break_off(handler):
        handler.send_response(200)
        handler.send_header("Content-Type", frames.MEDIA_TYPE)
        handler.end_headers()
        handler.wfile.write(frames.encode(wire.End(count=1))[:-3])
        time.sleep(pause_s)

    sizes = {"num_prompt_tokens": 1, "num_response_tokens": 1, "versions": (0,)}
    ticket = Ticket(pool="p", prompt_id="a", finish_reason="stop", **sizes)
    with scripted(break_off) as port, pytest.raises(error, match=f"{NAMED}.*/fetch"):
        pool_of(port, timeout_s=1).fetcher.fetch([ticket])


@pytest.mark.parametrize("hangs", [False, True])
def test_an_engine_that_dies_or_hangs_during_an_in_flight_update_is_reported(start, hangs):
    trainer = start(STREAM | {"timeout_s": 2}, 1, endless=True)
    trainer.tickets(0)
    (engine,) = trainer.engines

    def fail(_):
        engine.gate.wait(60 * hangs)
        raise RuntimeError("a worker died")

    engine.load_weights = fail
    with pytest.raises(EngineTimeoutError if hangs else EngineError, match=f"{NAMED}.*/weights"):
        trainer.publish(1)
    assert trainer.sampler.version == 0
