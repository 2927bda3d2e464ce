"""Token rules against worked examples."""

from dataclasses import replace

import numpy as np
import pytest
from pydantic import TypeAdapter

from megadistill.algorithms.tokens import accepted_in_draws, largest_share, token_weights
from megadistill.config.distillation import Tokens
from megadistill.types import FloatArray, Scored, TokenScores, TopK
from tests.helpers.tiny import Tree, float32, make_scored

W8_ENTROPY = [0.1, 2.0, 0.5, 1.2, 0.05]


def weights(
    rule: Tree, *group: Scored, explores: bool = False, floor: float | None = None
) -> list[list[float]]:
    made: Tokens = TypeAdapter(Tokens).validate_python(rule)
    found = token_weights(made, group, explores=explores, floor=floor, seed=0)
    assert all(own_R.dtype == np.float32 for own_R in found)
    return [own_R.tolist() for own_R in found]


def scored(gaps: list[float], **teacher: object) -> Scored:
    return make_scored([0.0] * len(gaps), gaps, **teacher)  # type: ignore[arg-type]


def with_entropy(entropy: list[float], side: str = "student") -> Scored:
    item = scored([0.0] * len(entropy))
    scores = TokenScores(logprobs_R=item.student.logprobs_R, entropy_R=float32(entropy))
    return replace(item, student=scores) if side == "student" else replace(item, teacher=scores)


def test_the_all_rule_gives_every_token_weight_one() -> None:
    assert weights({"kind": "all"}, scored([1.0, -1.0])) == [[1.0, 1.0]]


def test_the_highest_entropy_tokens_of_the_branch_are_kept() -> None:
    """W8: the threshold is 1.36; over two responses it is that of both together."""
    assert weights({"kind": "entropy", "share": 0.2}, with_entropy(W8_ENTROPY)) == [[0, 1, 0, 0, 0]]
    halves = [with_entropy(W8_ENTROPY[:2]), with_entropy(W8_ENTROPY[2:])]
    assert weights({"kind": "entropy", "share": 0.2}, *halves) == [[0, 1], [0, 0, 0]]
    (kept_R,) = largest_share([float32(W8_ENTROPY)], 0.4)
    assert kept_R.tolist() == [0, 1, 0, 1, 0]


def test_relaxed_opd_masks_tokens_below_the_floor_during_exploration() -> None:
    """W8: gaps (0.5, -0.2, -3) with the floor of lambda = 0.3, -0.847298."""
    rule = {"kind": "entropy", "share": 0.2, "explore": 0.5}
    assert weights(rule, scored([0.5, -0.2, -3.0]), explores=True, floor=0.3) == [[1, 1, 0]]


def ids(rows: list[list[int]]) -> TopK:
    return TopK(ids_RK=np.array(rows, dtype=np.int32), logprobs_RK=float32(np.zeros_like(rows)))


def test_a_token_is_accepted_if_the_student_argmax_is_in_the_teacher_top_k() -> None:
    """W8: accepted (1, 0, 1) gives weights (1, 0.01, 1)."""
    item = scored([0.0] * 3)
    student = TokenScores(logprobs_R=item.student.logprobs_R, top_k=ids([[4, 9], [5, 1], [6, 1]]))
    teacher = TokenScores(logprobs_R=item.student.logprobs_R, top_k=ids([[1, 4], [2, 3], [6, 5]]))
    found = weights(
        {"kind": "accepted", "size": 2}, replace(item, student=student, teacher=teacher)
    )
    np.testing.assert_allclose(found, [[1, 0.01, 1]], atol=1e-7)
    fewer = weights(
        {"kind": "accepted", "size": 1}, replace(item, student=student, teacher=teacher)
    )
    np.testing.assert_allclose(fewer, [[0.01, 0.01, 1]], atol=1e-7)


@pytest.mark.parametrize("num_draws", [1, 5])
def test_the_sampled_acceptance_rate_matches_explicit_spec_k_sampling(num_draws: int) -> None:
    """SelecTKD's Spec-k by its definition on W4's pair, against one random number a token."""
    student, teacher = np.array([0.5, 0.3, 0.2]), np.array([0.2, 0.5, 0.3])
    generator = np.random.default_rng(0)
    drawn_RK = generator.choice(3, size=(40000, num_draws), p=student)
    passed_RK = generator.random(drawn_RK.shape) < np.minimum(1, teacher / student)[drawn_RK]
    overlap_R = float32([np.minimum(student, teacher).sum()] * len(drawn_RK))
    found_R = accepted_in_draws(overlap_R, num_draws, [0])
    assert found_R.mean() == pytest.approx(passed_RK.any(axis=1).mean(), abs=0.01)
    np.testing.assert_array_equal(found_R, accepted_in_draws(overlap_R, num_draws, [0]))
    assert (found_R != accepted_in_draws(overlap_R, num_draws, [2])).any()


def test_sampled_acceptance_accepts_identical_models_and_rejects_disjoint_ones() -> None:
    rule = {"kind": "accepted", "rule": "sampled", "weight": 0.5}
    item = replace(scored([5.0, 5.0]), overlap_R=float32([1.0, 0.0]))
    assert weights(rule, item) == [[1.0, 0.5]]


def test_the_prefix_rule_keeps_the_first_tokens() -> None:
    assert weights({"kind": "prefix", "tokens": 2}, scored([0.0] * 3), scored([0.0])) == [
        [1, 1, 0],
        [1],
    ]


def test_the_teacher_entropy_rule_keeps_tokens_above_the_threshold() -> None:
    item = with_entropy([0.8, 0.81, 0.1], side="teacher")
    assert weights({"kind": "teacher_entropy", "above": 0.8}, item) == [[0, 1, 0]]


def test_selectkd_loss_matches_the_worked_example() -> None:
    """W8: V = (1, .01, 1), A = (.4, -2, .1), log pi = (-.5, -1, -.1): 0.063333."""
    weights_R: FloatArray = float32([1, 0.01, 1])
    loss = -(weights_R * float32([0.4, -2, 0.1]) * float32([-0.5, -1, -0.1])).mean()
    assert loss == pytest.approx(0.063333, abs=1e-6)
