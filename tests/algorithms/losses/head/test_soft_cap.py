"""The soft cap on the logits, against autograd through dense float64 logits."""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from megadistill.algorithms.losses.head import (
    Divergence,
    logprobs,
    score,
    weighted_divergence,
    weighted_nll,
)
from tests.algorithms.losses.head.dense import (
    WAYS,
    assert_near,
    dense_entropy,
    dense_jsd,
    make_case,
)


def capped_logprobs(case, cap, temperature):
    logits_TV = case.hidden_TD.double() @ case.weight_VD[: case.vocab_size].double().t()
    if cap is not None:
        logits_TV = cap * torch.tanh(logits_TV / cap)
    return torch.log_softmax(logits_TV / temperature, -1)


def gradients(case, loss):
    loss.backward()
    return loss.detach(), *case.gradients()


@settings(max_examples=5, deadline=None)
@given(cap=st.sampled_from([0.7, 30.0]), scale=st.sampled_from([1.0, 300.0]), **WAYS)
def test_scores_and_gradients_match_the_dense_ones(backend, cap, scale, temperature, chunk_tokens):
    case = make_case(num_tokens=5, scale=scale, backend=backend)
    head = case.head(chunk_tokens, soft_cap=cap)
    ids_T1 = case.targets_T[:, None]
    dense_TV = capped_logprobs(case, cap, temperature)
    scores = score(
        head, case.hidden_TD, ids_T1, temperature=temperature, top_k=3, with_entropy=True
    )
    assert_near(scores.entropy_T, dense_entropy(dense_TV), 1e-9)
    assert_near(scores.top_logprobs_TK, dense_TV.topk(3).values, 1e-9)
    expected = gradients(case, -(case.weights_T * dense_TV.gather(1, ids_T1)[:, 0]).sum())
    one_pass, _ = weighted_nll(
        head, case.hidden_TD, case.targets_T, case.weights_T, temperature=temperature
    )
    assert_near(gradients(case, one_pass), expected, 1e-8)
    two_pass_T1 = logprobs(head, case.hidden_TD, ids_T1, temperature=temperature)
    assert_near(gradients(case, -(case.weights_T * two_pass_T1[:, 0]).sum()), expected, 1e-8)


@pytest.mark.parametrize("caps", [(2.0, None), (None, 2.0), (2.0, 3.0)])
def test_student_and_teacher_each_have_their_own_cap(backend, caps):
    student, teacher = (make_case(num_tokens=5, seed=seed, backend=backend) for seed in (0, 1))
    pairs = list(zip((student, teacher), caps, strict=True))
    student_TV, teacher_TV = (capped_logprobs(case, cap, 1.5) for case, cap in pairs)
    dense_T = dense_jsd(student_TV, teacher_TV.detach(), 0.5)
    expected = gradients(student, (student.weights_T * dense_T).sum())
    arguments = [one for case, cap in pairs for one in (case.head(2, soft_cap=cap), case.hidden_TD)]
    loss, _ = weighted_divergence(
        *arguments, student.weights_T, Divergence(name="jsd"), temperature=1.5
    )
    assert_near(gradients(student, loss), expected, 1e-8)


def test_a_bf16_gradient_tile_is_scaled_too(backend):
    case = make_case(dtype=torch.bfloat16, backend=backend)
    picked_T1 = capped_logprobs(case, 2.0, 1.0).gather(1, case.targets_T[:, None])
    _, *expected = gradients(case, -(case.weights_T * picked_T1[:, 0]).sum())
    loss, _ = weighted_nll(case.head(soft_cap=2.0), case.hidden_TD, case.targets_T, case.weights_T)
    assert_near(list(gradients(case, loss)[1:]), expected, 0.03)
