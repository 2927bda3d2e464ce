"""The training loop on several replicas, which are threads with fake engines."""

import math
import shutil
import threading
from dataclasses import replace

import numpy as np
import pyarrow.parquet as pq
import pytest

from megadistill.algorithms import Mopd, Sft
from megadistill.common.metrics import read_metrics
from megadistill.data.batching import balance, packing
from megadistill.data.pools import PromptPool
from megadistill.data.tokens.teacher_view import TeacherViews
from megadistill.inference.rollout.pool.fetcher import Fetcher
from megadistill.trainer.collect import AnswerCollector
from megadistill.types import StepResult
from tests.helpers.fake_engines import FakeWholeBatch
from tests.helpers.replicas import on_replicas, start_replicas
from tests.helpers.tiny import float32, make_prompt, make_tokenizer
from tests.trainer.test_loop import (
    FAMILY,
    LEARNING,
    OFFSETS,
    POOLS,
    VANILLA,
    FakeTrainer,
    assemble,
    begin_attempt,
    numbers,
)

pytestmark = pytest.mark.megatron  # The loop imports the real trainer's type.


class FakeReplica(FakeWholeBatch):
    """Works on its own samples, with the real assignment and rebalancing."""

    def __init__(self, trainer, peers):
        super().__init__(trainer)
        self.peers = peers
        self.index = peers.index
        self.count = peers.count
        self.is_leader = True

    def assign(self, lengths, loads=(), prompts=()):
        return packing.assign(lengths, self.count, loads)

    def share(self, value):
        return value

    def gather(self, value):
        return self.peers.gather(value)

    def rebalance(self, samples):
        return balance.rebalance(samples, self.peers)

    def sum(self, values):
        return math.fsum(value for part in self.gather(list(values)) for value in part)

    def sketch(self, samples, loss, *, exact=False):
        angle = 9 * self.sum(float(sample.weights_R.sum()) for sample in samples)
        return float32([np.cos(angle), np.sin(angle)])

    def step(self, samples, loss, *, learning_rate, accepts):
        tails = [sample.span.token_ids_N[-sample.span.num_scored :] for sample in samples]
        logprobs = [float32(self.trainer.weights - tail_R) for tail_R in tails]
        total = self.sum(float(sample.weights_R.sum()) for sample in samples)
        self.trainer.weights += learning_rate * total
        return StepResult(
            loss=total,
            grad_norm=1.0,
            learning_rate=learning_rate,
            num_tokens=self.sum(len(sample.span.token_ids_N) for sample in samples),
            logprobs=logprobs,
        )


class ShardedTrainer(FakeTrainer):
    """Its teachers' gaps depend on the tokens, so that there is something to select."""

    def score(self, model, spans):
        scores = super().score(model, spans)
        if model == "student":
            return scores
        pairs = zip(scores, spans, strict=True)
        return [
            values_R + float32(np.sin(span.token_ids_N[-span.num_scored :]))
            for values_R, span in pairs
        ]

    def hf_tensors(self):
        return super().hf_tensors() if self.is_writer else iter(())

    def load(self, directory):
        """Load a checkpoint of any number of ranks."""
        if not (own := directory / f"rank-{self.rank}.txt").exists():
            shutil.copy(directory / "rank-0.txt", own)
        return super().load(directory)


def train_on(count, folder, prepare=lambda stage: None, start=on_replicas, **changes):
    """Start or resume a run on `count` replicas, and return what `start` does for their stages."""
    run = begin_attempt(folder, **{"batch": {"size": 9}, "checkpoint": {"every": 2}} | changes)
    board = [None]

    def rank(peers):
        trainer = ShardedTrainer(OFFSETS, rank=peers.index, meeting=peers.barrier, board=board)
        trainer.replica = FakeReplica(trainer, peers)
        stage = assemble(run, trainer)
        prepare(stage)
        return stage.train()

    return start(count, rank)


def assert_same_run(run, expected):
    rows = [[numbers(row) for row in read_metrics(r.metrics_file)] for r in (run, expected)]
    for row, expected_row in zip(*rows, strict=True):
        assert row.pop("branch") == expected_row.pop("branch")
        assert row == pytest.approx(expected_row, rel=1e-5, abs=1e-7)
    for step in range(1, len(rows[0])):
        first, second = (pq.read_table(r.rollout_file(step)) for r in (run, expected))
        # As text, because a fixed answer's sampling log-probs are NaN.
        assert repr(first.to_pylist()) == repr(second.to_pylist())


def stop_after_step_3(stage):
    stage.engines.before_generate = lambda: (
        stage.run.request_stop("asked") if len(stage.rows) >= 3 else None
    )


BY_ROLLOUT = FAMILY | {"selection": "rollout"}
SETTINGS = {
    "probed": {"evaluate": {"gradients": {"every": 2, "prompts": 2}}},
    "no scoring pass": {"algorithm": VANILLA},
    "selection by rollout": {"algorithm": BY_ROLLOUT},
    "stale": {"rollout": {"max_staleness": 2}},
    **{name: LEARNING[name] for name in ("relaxed", "counteraction", "carry", "selectkd")},
}


@pytest.mark.parametrize("name", SETTINGS)
def test_three_replicas_log_the_same_metrics_as_one(tmp_path, name):
    (one,) = train_on(1, tmp_path / "one", **SETTINGS[name])
    three = train_on(3, tmp_path / "three", **SETTINGS[name])
    assert_same_run(three[0].run, one.run)
    assert {stage.trainer.weights for stage in three} == {one.trainer.weights}


@pytest.mark.parametrize("mass", [None, 0.8])
def test_three_replicas_train_on_the_fixed_answers_that_one_does(tmp_path, mass):
    """One branch has fewer answers than there are replicas."""
    fixed = {"share": 0.3, "loss": {"kind": "cross_entropy"}}
    branches = {
        "general": {"pool": "general", "teacher": "general", "mass": mass, "fixed": fixed},
        "domain": {"pool": "medical", "fixed": {}},
    }
    settings = {"algorithm": {"kind": "mopd", "branches": branches}, **SETTINGS["probed"]}

    def give_answers(stage):
        collector = stage.parts.collector
        collector.views = TeacherViews(student=make_tokenizer(["a"]))
        pools = {
            name: replace(
                pool,
                train=[replace(p, answer="a " * (1 + n % 4)) for n, p in enumerate(pool.train)],
            )
            for name, pool in POOLS.items()
        }
        collector._draws = replace(collector._draws, pools=pools)

    (one,) = train_on(1, tmp_path / "one", give_answers, **settings)
    three = train_on(3, tmp_path / "three", give_answers, **settings)
    assert_same_run(three[0].run, one.run)
    assert all(0 < row["general/fixed/share"] < row["domain/fixed/share"] for row in one.rows[1:])


def test_each_rollout_is_scored_by_one_replica(tmp_path):
    for stage in train_on(3, tmp_path, evaluate={}, optimizer={}, steps=1):
        assert [(model, len(spans)) for model, spans in stage.trainer.asked] == [
            ("student", 3),
            ("general", 3),
        ]


def test_a_replica_may_get_no_rollout(tmp_path):
    settings = {"algorithm": VANILLA, "batch": {"size": 2}, "steps": 2}
    (one,) = train_on(1, tmp_path / "one", **settings)
    assert_same_run(train_on(3, tmp_path / "three", **settings)[0].run, one.run)


def test_the_fp8_check_covers_all_replicas(tmp_path):
    def use_fp8(stage):
        stage.trainer.scores_fp8 = True
        stage.trainer.fp8_error = 0.015625

    settings = {"steps": 2, "checks": {"fp8_rank_flips": 1.0}}
    (one,) = train_on(1, tmp_path / "one", use_fp8, **settings)
    assert one.rows[1]["fp8/mean_gap_error"] == pytest.approx(0.015625, abs=1e-5)
    assert_same_run(train_on(3, tmp_path / "three", use_fp8, **settings)[0].run, one.run)


@pytest.mark.parametrize("name", ["carry", "stale"])
def test_a_run_with_pending_rollouts_resumes_on_another_number_of_replicas(tmp_path, name):
    (whole,) = train_on(1, tmp_path / "whole", **SETTINGS[name])
    stopped, *_ = train_on(3, tmp_path / "stopped", stop_after_step_3, **SETTINGS[name])
    assert not stopped.run.read_progress().done
    resumed, _ = train_on(2, tmp_path / "stopped", **SETTINGS[name])
    assert_same_run(resumed.run, whole.run)


def test_a_subclass_that_looks_across_responses_gets_the_whole_batch(tmp_path, monkeypatch, caplog):
    sizes = []

    class Mine(Mopd):
        def advantages(self, branch, group):
            sizes.append(len(group))
            return super().advantages(branch, group)

    monkeypatch.setattr("megadistill.algorithms.mopd.Mopd", Mine)
    first, _ = train_on(2, tmp_path, steps=2)
    assert sizes == [9] * 4
    assert pq.read_table(first.run.rollout_file(2)).num_rows == 9
    assert len([line for line in caplog.messages if "Mine overrides advantages" in line]) == 1


def test_a_failed_fetch_is_an_error_on_every_replica(tmp_path, monkeypatch):
    failing = []
    fetch = Fetcher.fetch

    def unreliable(fetcher, tickets):
        if threading.current_thread() in failing:
            raise ConnectionError("engine 1 has gone")
        return fetch(fetcher, tickets)

    def prepare(stage):
        if stage.trainer.rank == 1:
            failing.append(threading.current_thread())

    monkeypatch.setattr(Fetcher, "fetch", unreliable)
    futures = train_on(3, tmp_path, prepare, start_replicas)
    assert [str(future.exception()) for future in futures] == ["engine 1 has gone"] * 3


def test_failed_sampling_is_an_error_on_every_replica(tmp_path):
    def prepare(stage):
        stage.engines.before_generate = lambda: 1 / 0

    futures = train_on(2, tmp_path, prepare, start_replicas)
    assert [type(future.exception()) for future in futures] == [ZeroDivisionError] * 2


def test_replicas_share_the_answers_of_a_supervised_batch():
    tokenizer = make_tokenizer(["a b"])
    prompts = [make_prompt(str(n), answer=" ".join(["a"] * (n + 1))) for n in range(7)]
    pool = PromptPool(name="general", train=prompts, heldout=[], num_dropped=0, seed=0)

    def collect(peers):
        replica = FakeReplica(FakeTrainer(), peers) if peers else FakeTrainer().replica
        return AnswerCollector(Sft(5), pool, tokenizer, {}, replica).collect(0)

    def weights(*batches):
        return sorted(s.weights_R.tolist() for batch in batches for s in batch.selection.samples)

    whole = collect(None)
    shares = on_replicas(2, collect)
    assert [len(batch.selection.samples) for batch in shares] == [3, 2]
    assert weights(*shares) == weights(whole)
    assert [batch.metrics for batch in shares] == [whole.metrics] * 2
