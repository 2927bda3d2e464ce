"""The custom per-token loss against dense float64 autograd, over several chunks of the LM head."""

import pytest
import torch

from megadistill.algorithms.losses import LossInputs, per_token
from megadistill.algorithms.losses.custom import load_loss
from megadistill.config.distillation import CustomLoss
from tests.algorithms.losses.head.dense import assert_near, dense_logprobs, make_case
from tests.algorithms.losses.rows import bare_rows


def cubic(inputs):
    return inputs.student_logprobs**3 * inputs.teacher_logprobs, {"value": inputs.student_logprobs}


def make_inputs(logprobs_C, known_CM):
    column_C = known_CM[:, 1]
    return LossInputs(
        student_logprobs=logprobs_C,
        teacher_logprobs=column_C,
        sampler_logprobs=column_C,
        advantages=column_C,
        importance_weights=column_C,
    )


@pytest.mark.parametrize("chunk_tokens", [4, None])
def test_masked_tokens_are_ignored_even_if_their_loss_is_not_finite(chunk_tokens):
    case = make_case()
    is_kept_T = torch.arange(len(case.targets_T)) % 3 > 0
    teacher_T = torch.linspace(-3, -1, len(is_kept_T)).double().masked_fill(~is_kept_T, -torch.inf)
    batch = bare_rows(case, known_WM=torch.stack([case.weights_T * is_kept_T, teacher_T], dim=1))
    token_loss = load_loss(CustomLoss(import_path=f"{__name__}:cubic"))

    head = case.head(chunk_tokens)
    loss, sums = per_token(
        head, case.hidden_TD, batch, token_loss=token_loss, make_inputs=make_inputs
    )
    loss.backward()
    gradients = case.gradients()

    student_T = dense_logprobs(case).gather(1, case.targets_T[:, None])[:, 0]
    expected = (case.weights_T[is_kept_T] * student_T[is_kept_T] ** 3 * teacher_T[is_kept_T]).sum()
    expected.backward()
    assert_near(loss, expected, 1e-10)
    assert_near(gradients, case.gradients(), 1e-10)
    assert_near(sums["custom/value_sum"], student_T.sum(), 1e-10)
