"""Trajectories from the sampler to the fetched rollout, with real servers and tool processes."""

import itertools
import re
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace

import numpy as np
import psutil
import pytest

from megadistill.config.environments import EnvironmentConfig
from megadistill.inference.environments.trajectory import TurnFormat
from megadistill.inference.rollout import wire
from megadistill.inference.rollout.pool.client import pool_config
from megadistill.inference.rollout.pool.connection import EngineError
from megadistill.inference.rollout.pool.notes import note_of
from megadistill.inference.rollout.pool.responses import start_of
from megadistill.inference.rollout.protocol import DrawnPrompt, Order
from megadistill.inference.rollout.sampler import Sampler
from megadistill.inference.rollout.server.batches import Batches, Decoded
from megadistill.inference.rollout.server.episodes import Environments
from megadistill.inference.rollout.store import read_rollouts, write_rollouts
from megadistill.types import Prompt
from tests.helpers.published_templates import published_tokenizer
from tests.helpers.tiny import camopd_tree, make_bpe_tokenizer, make_config
from tests.inference.rollout.fakes import EchoEngine, OpenBatch, ask, pool_of, serving, wait_until
from tests.inference.rollout.test_vllm import running
from tests.inference.rollout.tiny_models import llama, oracle_logprobs, save

pytestmark = pytest.mark.integration

CHAT_ML = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
TOKENIZER = make_bpe_tokenizer(
    ["<|im_start|>", "<|im_end|>"], eos_token="<|im_end|>", chat_template=CHAT_ML
)
GAME = {"import_path": "tests.inference.rollout.games:Scripted"}
EPISODE = wire.EpisodeStart(branch="general", seed=1)
SLOTS = 2


class TalkingEngine(EchoEngine):
    """Writes its seed. As in bf16, its log-probs depend on the other sequences of each step."""

    def __init__(self, environments):
        super().__init__()
        self.batches = Batches(self, environments)

    def add(self, request):
        self.added.append(request)
        ids = TOKENIZER.encode(f"{request.seed}{'x' * (request.seed % 20)}<|im_end|>")
        self.running[request.name] = ids[: request.max_tokens]

    def step(self):
        logprob = -float(sum(map(len, self.running.values())))
        reports = []
        for name, ids in list(self.running.items()):
            token = ids.pop(0)
            reason = None if ids else "stop" if token == TOKENIZER.eos_token_id else "length"
            reports.append(Decoded([token], [logprob], name=name, finish_reason=reason))
            if reason:
                del self.running[name]
        return reports


@pytest.fixture(scope="module")
def engine():
    configs = {
        "general": EnvironmentConfig(**GAME),
        "broken": EnvironmentConfig(import_path="tests.inference.rollout.games:Missing"),
    }
    turn_format = TurnFormat(TOKENIZER, [TOKENIZER.eos_token_id])
    with closing(Environments(configs, turn_format, context=400, num_slots=SLOTS)) as environments:
        engine = TalkingEngine(environments)
        with serving(engine) as engine.port:
            yield engine


def connect(engine, **settings):
    return pool_of(engine.port, timeout_s=120, max_num_seqs=SLOTS, **settings)


def row(name, **columns):
    messages = ({"role": "user", "content": f"Game {name}"},)
    text = TOKENIZER.apply_chat_template(messages, tokenize=False, add_generation_prompt=True)
    ids = tuple(TOKENIZER.encode(text))
    return Prompt(id=str(name), pool="p", messages=messages, token_ids=ids, columns=columns)


def drawn(name, branch="general"):
    return DrawnPrompt(id=name, pool="p", prompts=[row(name)], row=0, branch=branch)


def play(pool, rows, episode=EPISODE, finished=lambda *_: False):
    orders = [Order(source=one, seed=seed, episode=episode) for seed, one in enumerate(rows)]
    tickets = pool.sample(orders, 0, finished)
    return pool.fetcher.fetch([tickets[index] for index in range(len(rows))])


def contents(rollouts):
    return [
        (
            one.span.token_ids_N.tolist(),
            one.logprobs_R.tobytes(),
            one.span.scored_positions_R.tolist(),
            one.episode,
        )
        for one in rollouts
    ]


def waiting_batch(engine, directory, **fields):
    """Open a batch of one trajectory, and return it with the PID of its tool, which now waits."""
    prompt = row(0, gate=str(directory / "gate"))
    start = start_of(
        prompt, request_id=0, seed=0, max_tokens=300, note=note_of(prompt), episode=EPISODE
    )
    batch = OpenBatch(connect(engine).engines[0], [start], cuttable=False, last=True, **fields)
    wait_until(lambda: any(directory.glob("*.pid")), 60)
    return batch, int(next(directory.glob("*.pid")).stem)


def algorithm_with(environment):
    algorithm = camopd_tree()["algorithm"]
    algorithm["general"]["environment"] = environment
    return algorithm


def test_a_trajectory_is_the_conversation_with_a_mask_of_the_sampled_tokens(engine):
    (rollout,) = play(connect(engine), [row("a")])
    seeds = [request.seed for request in engine.added[-3:]]
    assert len(set(seeds)) == 3
    turns = [f"{seed}{'x' * (seed % 20)}" for seed in seeds]
    episode = rollout.episode
    texts = [f"Game a #{episode.reward:.0f}"]
    for turn in turns:
        texts += [turn, f"heard {len(turn)}"]
    roles = itertools.cycle(["user", "assistant"])
    messages = [{"role": next(roles), "content": text} for text in texts[:-1]]
    assert [*rollout.prompt.messages, *episode.messages] == messages
    expected = TOKENIZER.apply_chat_template(messages, tokenize=False)
    assert TOKENIZER.decode(rollout.span.token_ids_N) + "\n" == expected
    own = TOKENIZER.decode(rollout.response_ids_R[rollout.sampled_R])
    assert own == "".join(f"{turn}<|im_end|>" for turn in turns)
    np.testing.assert_array_equal(rollout.logprobs_R < 0, rollout.sampled_R)
    assert (episode.num_turns, episode.end_reason, rollout.finish_reason) == (3, "done", "stop")


def test_tool_timing_changes_nothing_with_round_robin(engine):
    fast = play(connect(engine), [row(n, turns=1 + n % 3) for n in range(10)])
    slow = play(connect(engine), [row(n, turns=1 + n % 3, delay_s=n % 4 / 40) for n in range(10)])
    assert contents(slow) == contents(fast)


def test_waiting_tools_hold_no_slots_with_a_queue(engine, tmp_path):
    """The first tools return only once all other trajectories have ended."""
    gate = tmp_path / "gate"
    rows = [row(n, gate=str(gate) if n <= SLOTS else None) for n in range(10)]
    ended = []

    def finished(index, _):
        ended.append(index)
        if len(ended) == 7:
            gate.touch()

    rollouts = play(connect(engine, dispatch="queue"), rows, finished=finished)
    assert sorted(ended[7:]) == [0, 1, 2]
    assert {rollout.episode.end_reason for rollout in rollouts} == {"done"}


def test_an_engine_whose_tool_waits_sends_heartbeats_and_does_not_sleep(engine, tmp_path):
    batch, _ = waiting_batch(engine, tmp_path, idle_s=3, heartbeat_s=0.1)
    with ThreadPoolExecutor() as threads:
        headers = threads.submit(batch.headers, wire.End)
        time.sleep(3.5)
        with pytest.raises(EngineError, match="1 unfinished"):
            ask(batch.link, "/sleep", wire.Sleep())
        (tmp_path / "gate").touch()
    assert [header.finish_reason for header in headers.result()] == ["stop"]


@pytest.mark.parametrize("cause", ["cut", "disconnect", "new trainer"])
def test_an_interrupted_batch_ends_its_episodes(engine, tmp_path, cause):
    batch, pid = waiting_batch(engine, tmp_path)
    if cause == "cut":
        batch.add(cut=True)
        (header,) = batch.headers(wire.End)
        with pytest.raises(EngineError, match=r"rollout\.tail"):
            OpenBatch(batch.link, [wire.Resume(id=0, key=header.key, seed=0, max_tokens=9)])
    elif cause == "disconnect":
        batch.lines.close()
    else:
        play(connect(engine), [row(0)])
    wait_until(lambda: not psutil.pid_exists(pid), 20)
    assert not batch.link.health().busy


@pytest.mark.parametrize(
    ("branch", "tail", "named"),
    [
        (GAME["import_path"], "wait", "games:Scripted' has no environment"),
        ("broken", "wait", "Missing"),
        ("general", "carry", r"rollout\.tail"),
    ],
)
def test_an_unplayable_order_fails_only_its_batch(engine, branch, tail, named):
    with pytest.raises(EngineError, match=named):
        play(connect(engine, tail=tail), [row(0), row(1)], wire.EpisodeStart(branch=branch, seed=0))
    assert play(connect(engine), [row(0)])[0].episode.end_reason == "done"


def test_an_episode_records_lists_failures_and_a_truncated_last_turn(tmp_path):
    tokenizer = published_tokenizer("qwen3")
    call = '<tool_call>{"name": "misbehave", "arguments": {"how": "%s"}}</tool_call>'
    turns = [call % "rows" + call % "raise" + "<|im_end|>", "<think>Let me"]

    class CallingEngine(TalkingEngine):
        def add(self, request):
            self.running[request.name] = tokenizer.encode(turns.pop(0))

    configs = {
        "general": EnvironmentConfig(tools=["tests.inference.environments.user_code:misbehave"])
    }
    environments = Environments(configs, TurnFormat(tokenizer), context=4000, num_slots=SLOTS)
    with closing(environments), serving(CallingEngine(environments)) as port:
        rollouts = play(pool_of(port, timeout_s=120, max_tokens=1000), [row(0)])
    write_rollouts(tmp_path / "step.parquet", rollouts)
    (rollout,) = read_rollouts(tmp_path / "step.parquet")
    assert "[('pear', " in tokenizer.decode(rollout.response_ids_R)
    assert rollout.episode.messages[1]["content"] == [["pear", 3, "crate"]] * 4
    assert rollout.episode.tool_outcomes == {"misbehave": [None, "division by zero"]}
    assert rollout.episode.end_reason == "length"


def test_length_limits_end_a_trajectory_with_its_own_token(engine):
    rows = [row(0, turns=8), row(1, padding=400)]
    capped, overlong = play(connect(engine, max_tokens=90), rows)
    assert (capped.finish_reason, capped.episode.end_reason) == ("length", "length")
    assert len(capped.response_ids_R) <= 90
    assert capped.sampled_R[-1]
    assert capped.episode.reward >= 1000
    assert overlong.prompt == rows[1]
    assert (overlong.episode.num_turns, overlong.episode.reward) == (1, None)
    assert "context of 400" in overlong.episode.error


def test_a_group_shares_its_reset_and_other_branches_take_one_turn(engine):
    pool = connect(engine, placement="colocated")
    sampler = Sampler(
        pool,
        pool.config,
        lambda _: (),
        seed=0,
        num_steps=1,
        environments={"general": 2},
        residency="none",
    )
    sampler.prefetch({0: [drawn("a")] * 4 + [drawn("a", "domain")] * 2})
    tickets, _ = sampler.take_tickets(0)
    rollouts = pool.fetcher.fetch([tickets[index] for index in range(6)])
    assert rollouts[0].prompt == rollouts[1].prompt != rollouts[2].prompt == rollouts[3].prompt
    seeds = [rollouts[index].episode.seed for index in range(4)]
    assert seeds[0] == seeds[1] != seeds[2] == seeds[3]
    assert rollouts[0].episode.messages != rollouts[1].episode.messages
    assert (rollouts[4].prompt, rollouts[4].sampled_R) == (row("a"), None)
    played, plain = sampler.aside(1, [drawn("a"), drawn("a", "domain")])
    assert (played.episode.num_turns, plain.episode) == (3, None)
    assert engine.calls[-2:] == ["wake", "sleep"]


def test_pending_trajectories_survive_a_checkpoint(engine, tmp_path):
    played = play(connect(engine), [row(0), row(1, padding=400)])
    played.append(replace(played[0], sampled_R=None, episode=None))
    write_rollouts(tmp_path / "pending.parquet", played)
    pool = connect(engine)
    tickets = pool.fetcher.hold(read_rollouts(tmp_path / "pending.parquet"), range(3), pool.session)
    restored = pool.fetcher.fetch(tickets)
    assert contents(restored) == contents(played)
    assert [one.prompt for one in restored] == [one.prompt for one in played]


@pytest.mark.parametrize(
    ("precision", "environment", "expected"),
    [("fp32", GAME, "round_robin"), ("bf16", GAME, "queue"), ("fp32", None, "queue")],
)
def test_a_queue_stays_deterministic_where_it_is_for_single_turns(precision, environment, expected):
    algorithm = algorithm_with(environment)
    tree = camopd_tree(algorithm=algorithm, precision=precision, rollout={"dispatch": "queue"})
    assert pool_config(make_config(tree)).dispatch == expected


@pytest.mark.vllm
@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_vllm_reuses_earlier_turns_and_agrees_with_transformers(tmp_path):
    models = [llama(0), llama(1)]
    TOKENIZER.save_pretrained(save(models[0], tmp_path / "model"))
    rollout = {"max_tokens": 150, "max_model_len": 256, "max_num_seqs": 3}
    algorithm = algorithm_with(GAME | {"max_turn_tokens": 20})
    with running(tmp_path, models[0], algorithm=algorithm, precision="fp32", rollout=rollout) as up:
        rows = [row(n // 2, padding=60) for n in range(8)]
        first = play(up.pool, rows)
        slow = [row(n // 2, padding=60, delay_s=n % 3 / 20) for n in range(8)]
        assert contents(play(up.pool, slow)) == contents(first)
        up.publish(models[1], 0)
        second = play(up.pool, rows)
    for model, rollouts in zip(models, [first, second], strict=True):
        for one in rollouts:
            assert one.episode.num_turns == 3
            expected_R = oracle_logprobs(model, one).numpy()[one.sampled_R]
            np.testing.assert_allclose(one.sampled_logprobs_R, expected_R, rtol=0, atol=1e-4)
    log = up.run.log_file("engine-0", 0).read_text()
    counts = re.findall(r"(\d+) of the (\d+) tokens of earlier turns", log)
    for (again, earlier), rollouts in zip(counts, [first, first, second], strict=True):
        lengths = [
            len(one.prompt.token_ids) + end
            for one in rollouts
            for end in np.flatnonzero(one.sampled_R[:-1] & ~one.sampled_R[1:])
        ]
        assert int(earlier) == sum(lengths)
        assert int(again) == sum(length % 32 for length in lengths)  # Only partial blocks.
