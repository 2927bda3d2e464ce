"""A batch that is sharded over replicas gives the selection, weights and metrics of the whole."""

from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

import numpy as np
import pytest
import torch

from megadistill.algorithms import Mopd, Sft, make_algorithm
from megadistill.algorithms.fp8_budget import score_errors
from megadistill.algorithms.peers import quantile, shared_errors
from megadistill.algorithms.sharding import whole_batch_reason
from megadistill.config import RunConfig, load
from megadistill.types import Scored, StepResult, TokenScores, TopK
from tests.helpers.replicas import on_replicas, start_replicas
from tests.helpers.tiny import (
    camopd_tree,
    decisions,
    float32,
    make_config,
    make_prompt,
    make_rollout,
    make_scored,
    make_tokenizer,
    raft_tree,
)

CONFIGS = Path(__file__).parents[2] / "configs"
SHIPPED = [
    f"{folder}/{file.stem}"
    for folder in ("mopd", "camopd")
    for file in sorted((CONFIGS / folder).glob("[!_]*.yaml"))
    if load(RunConfig, file).algorithm.needs_rollouts  # The batches here are sampled responses.
]
VARIANTS = {
    "selection by rollout": ("camopd/medical", "selection=rollout"),
    "sampled acceptance": ("mopd/selectkd", "tokens={kind: accepted, rule: sampled}"),
    "token normalizer": ("camopd/medical", "normalise=token", "importance={kind: mis}"),
    "truncated importance": ("camopd/medical", "importance={kind: truncate}"),
}
METHODS = [*SHIPPED, *VARIANTS, "raft"]
STEP = StepResult(loss=0.0, grad_norm=1.0, learning_rate=1.0, num_tokens=1)
TOKENIZER = make_tokenizer(["a b c"])


@cache
def config_of(method):
    if method == "raft":
        return make_config(raft_tree())
    name, *changes = VARIANTS.get(method, [method])
    return load(RunConfig, CONFIGS / f"{name}.yaml", [f"algorithm.{change}" for change in changes])


def algorithm_of(method, late):
    """Return the algorithm at its first step, or at its last, which is in Relaxed OPD's phase II."""
    config = config_of(method)
    state = {"_steps": config.steps - 1} if late and method != "raft" else {}
    return make_algorithm(config, TOKENIZER, state)


def random_scores(rng, logprobs_R, request):
    """Return what an engine would for `request`. The entropies have ties."""
    shape = (len(logprobs_R), request.top_k)
    ids_RK = np.argsort(rng.random((shape[0], shape[1] + 3)))[:, : shape[1]].astype(np.int32)
    return TokenScores(
        logprobs_R=float32(logprobs_R),
        entropy_R=float32(rng.exponential(1, shape[0]).round(1)) if request.entropy else None,
        top_k=TopK(ids_RK=ids_RK, logprobs_RK=float32(-3 - rng.random(shape)))
        if request.top_k
        else None,
        hidden_RD=torch.from_numpy(rng.random((shape[0], 2))) if request.hidden else None,
    )


def random_batch(rng, algorithm, size, max_length=30):
    plan = algorithm.scoring
    batch = []
    for index in range(size):
        length = rng.integers(1, max_length)
        student_R = -rng.exponential(1, length)
        sampler_R, teacher_R, reference_R = student_R + rng.normal(0, 0.5, (3, length))
        prompt = make_prompt(f"p{index}", answer="a b")
        reason = str(rng.choice(["stop", "length"]))
        student = random_scores(rng, student_R, plan.student or plan.teacher)
        teacher = random_scores(rng, teacher_R, plan.teacher)
        if plan.at_student_ids:
            teacher = replace(teacher, at_ids_RK=float32(-rng.random(student.top_k.ids_RK.shape)))
        item = Scored(
            rollout=make_rollout(sampler_R, prompt=prompt, finish_reason=reason),
            branch=str(rng.choice(list(algorithm.branches))),
            student=student,
            teacher=teacher,
            reference_logprobs_R=float32(reference_R) if plan.reference else None,
            expected_gap_R=float32(-rng.random(length)) if plan.compares else None,
            overlap_R=float32(rng.random(length) / 4) if plan.compares else None,
        )
        batch.append(item)
    return batch


def contents(sample):
    """Return the bytes of everything that a loss reads."""
    arrays = [sample.span.token_ids_N, sample.weights_R, sample.divergence_weights_R]
    arrays += [sample.known_RM, sample.hidden_RD]
    arrays += [sample.top_k.ids_RK, sample.top_k.logprobs_RK] if sample.top_k else []
    return sample.branch, [None if a is None else np.asarray(a).tobytes() for a in arrays]


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("seed", range(4))
def test_any_partition_gives_the_results_of_the_whole_batch(method, seed):
    rng = np.random.default_rng([seed, METHODS.index(method)])
    late = seed % 2
    algorithm = algorithm_of(method, late)
    batch = random_batch(rng, algorithm, size=rng.integers(2, 20))
    whole = algorithm.select(batch)
    # The kept rollouts come first, and RAFT's answers follow in the same order.
    sources = [*whole.selected, *whole.selected][: len(whole.samples)]
    count = int(rng.integers(2, 5))
    owners = rng.choice(count, len(batch), p=rng.dirichlet([0.7] * count))  # Some get nothing.
    if method != "raft":
        algorithm.observe(STEP)

    def check(peers):
        indices = np.flatnonzero(owners == peers.index).tolist()
        local = algorithm_of(method, late)
        selection = local.select_shard([batch[index] for index in indices], indices, peers)
        assert selection.selected == whole.selected
        assert selection.scores == whole.scores
        assert selection.metrics == pytest.approx(whole.metrics, rel=1e-6, abs=1e-12)
        expected = [s for s, index in zip(whole.samples, sources, strict=True) if index in indices]
        assert list(map(contents, selection.samples)) == list(map(contents, expected))
        if method != "raft":
            local.observe(STEP)
            for branch in local.branches:
                assert local.schedule.factor(branch) == pytest.approx(
                    algorithm.schedule.factor(branch)
                )
            assert local.draws(local.steps_taken) == algorithm.draws(local.steps_taken)
        return selection.metrics, local.state()

    first, *others = on_replicas(count, check)
    assert all(other == first for other in others)


def test_data_exchanged_between_replicas_does_not_grow_with_the_token_count():
    def gathered(max_length):
        def select(peers):
            algorithm = algorithm_of("mopd/relaxed_opd", late=True)
            batch = random_batch(np.random.default_rng(0), algorithm, 4, max_length)
            batch = [replace(item, branch="general") for item in batch]
            algorithm.select_shard(batch, range(peers.index, 8, 2), peers)
            return peers.bytes_gathered

        return max(on_replicas(2, select))

    assert gathered(30_000) < gathered(30) + 100


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_a_sharded_quantile_is_bitwise_identical_to_numpy(dtype):
    rng = np.random.default_rng(0)
    cases = [(np.array([1, np.nan, 2]), 0.5), (np.array([-0.0, 0.0, 1e-42]), 0.9)]
    for size in (1, 2, 6, 11, 100_001):
        values = rng.normal(0, 10.0 ** rng.integers(-3, 3), size)
        cases += [(v, q) for v in (values, values.round(1)) for q in (0, 1, 0.8, rng.random())]
    cases = [(values.astype(dtype), fraction) for values, fraction in cases]

    def compute(peers):
        return [quantile(peers, values[peers.index :: 3], fraction) for values, fraction in cases]

    for results in on_replicas(3, compute):
        np.testing.assert_array_equal(results, [np.quantile(*case) for case in cases])


def test_sharded_answers_get_the_weights_of_the_whole_batch():
    answers = [(make_prompt(), list(range(length))) for length in (3, 1, 8)]
    shares = [answers[:2], [], answers[2:]]
    whole = Sft(3).samples(answers)
    selections = on_replicas(3, lambda peers: Sft(3).samples_shard(shares[peers.index], peers))
    samples = [sample for selection in selections for sample in selection.samples]
    assert list(map(contents, samples)) == list(map(contents, whole.samples))
    assert [selection.metrics for selection in selections] == [{"sft/response_tokens": 4}] * 3


def test_fp8_errors_cover_all_replicas():
    rng = np.random.default_rng(0)
    exact = random_batch(rng, decisions(), 9)
    noisy = [item.teacher.logprobs_R + rng.normal(0, 0.5, len(item.gap_R)) for item in exact]
    fp8 = [
        replace(item, teacher=TokenScores(logprobs_R=float32(logprobs_R)))
        for item, logprobs_R in zip(exact, noisy, strict=True)
    ]
    whole = score_errors(fp8, exact, decisions().select)
    assert whole["fp8/rank_flips"] > 0

    def compute(peers):
        indices = [range(0, 9, 2), (), range(1, 9, 2)][peers.index]
        local = [[batch[index] for index in indices] for batch in (fp8, exact)]
        algorithm = decisions()
        return score_errors(
            *local, lambda scored: algorithm.select_shard(scored, indices, peers), indices, peers
        )

    assert on_replicas(3, compute) == [pytest.approx(whole)] * 3


def test_a_score_that_is_not_finite_is_an_error_on_every_replica():
    batch = [make_scored([-1], [-2]), make_scored([-1], [-np.inf], prompt_id="bad")]
    futures = start_replicas(
        2, lambda peers: decisions().select_shard([batch[peers.index]], [peers.index], peers)
    )
    for future in futures:
        with pytest.raises(FloatingPointError, match=r"inf.*'bad'"):
            future.result()


def test_an_error_that_cannot_be_pickled_reaches_the_other_replicas_as_text():
    class LocalError(Exception):
        pass

    def work(peers):
        with shared_errors(peers):
            if peers.index:
                raise LocalError("no reward")

    other, own = (future.exception() for future in start_replicas(2, work))
    assert isinstance(own, LocalError)
    assert str(other) == "LocalError: no reward"
    assert "replica 1" in other.__notes__[0]


def subclass(*methods, **attributes):
    overrides = {method: lambda *arguments: None for method in methods}
    return type("Mine", (Mopd,), overrides | attributes).of(make_config(camopd_tree()), {})


@pytest.mark.parametrize("method", ["select", "advantages", "teacher_spans", "observe"])
def test_a_subclass_gets_the_whole_batch_if_it_overrides_a_method_that_sees_it(method):
    assert f"Mine overrides {method}" in whole_batch_reason(subclass(method))


def test_a_subclass_is_sharded_if_it_sees_single_responses_or_opts_in():
    assert whole_batch_reason(subclass("draws", "score", "keep", "scale")) is None
    assert whole_batch_reason(subclass("advantages", supports_sharding=True)) is None
    assert whole_batch_reason(subclass("select", "select_shard", supports_sharding=True)) is None
    # Sharding would bypass its `select`.
    assert "select_shard" in whole_batch_reason(subclass("select", supports_sharding=True))


def test_other_algorithms_that_look_across_samples_get_the_whole_batch():
    @dataclass(frozen=True)
    class Reweighted(Sft):
        def samples(self, answers):
            return super().samples(answers)

    tree = raft_tree()
    assert whole_batch_reason(decisions(tree)) is None
    assert whole_batch_reason(Sft(2)) is None
    tree["algorithm"]["context"] = "other"
    assert "context: other" in whole_batch_reason(decisions(tree))
    assert "samples" in whole_batch_reason(Reweighted(2))
    assert "object" in whole_batch_reason(object())


def with_replies(rng, item):
    """Insert an environment's tokens, with garbage for log-probs, between the sampled ones."""
    rollout = item.rollout
    length = len(rollout.logprobs_R)
    places = rng.integers(1, length + 1, rng.integers(1, 40))
    garbage = rng.choice([np.nan, np.inf, -50.0, 0.0], len(places))
    trajectory = replace(
        rollout,
        response_ids_R=np.insert(rollout.response_ids_R, places, 7),
        logprobs_R=np.insert(rollout.logprobs_R, places, garbage),
        sampled_R=np.insert(np.ones(length, bool), places, False),
    )
    return replace(item, rollout=trajectory)


@pytest.mark.parametrize("method", [*SHIPPED, *VARIANTS])
def test_an_environments_tokens_change_no_weight_and_no_metric(method):
    rng = np.random.default_rng(METHODS.index(method))
    plain = random_batch(rng, algorithm_of(method, True), size=9)
    trajectories = [with_replies(rng, item) for item in plain]

    def outcome(batch, peers):
        indices = range(peers.index, len(batch), peers.count)
        algorithm = algorithm_of(method, True)
        selection = algorithm.select_shard([batch[index] for index in indices], indices, peers)
        samples = [
            (one.span.token_ids_N[one.span.scored_positions_R].tolist(), contents(one)[1][1:])
            for one in selection.samples
        ]
        return selection.selected, selection.scores, selection.metrics, samples

    def check(peers):
        assert outcome(trajectories, peers) == outcome(plain, peers)

    for count in (1, 3):
        on_replicas(count, check)
