"""Checks a moving teacher against transformers and peft, on a float64 average of the exports."""

import numpy as np
import peft
import torch

from megadistill.commands.verify.hugging_face import by_expert
from tests.models.megatron import oracle, peft_oracle
from tests.models.megatron.following import RATE, SPANS


def assert_follows(followed, limit=1e-5):
    average = {name: tensor.astype(np.float64) for name, tensor in followed.weights[0].items()}
    for weights, scores in zip(followed.weights, followed.scores, strict=True):
        average = {
            name: (1 - RATE) * average[name] + RATE * weights[name].astype(np.float64)
            for name in average
        }
        expected = dense_scores(followed.model_dir, average)
        np.testing.assert_allclose(scores, expected, rtol=0, atol=limit)
    assert np.abs(np.diff(followed.scores, axis=0)).max(1).min() > 100 * limit
    assert_pairs_equal(followed)
    for way, scores in followed.resumed.items():
        expected = followed.scores[2:][: len(scores)]
        np.testing.assert_allclose(scores, expected, rtol=0, atol=limit, err_msg=way)


def assert_pairs_equal(followed):
    assert not np.array_equal(followed.scores[2], followed.scores[3])
    for what, (found, expected) in followed.equal.items():
        np.testing.assert_array_equal(found, expected, err_msg=what)


@torch.no_grad()
def dense_scores(model_dir, average):
    tensors = {name: torch.tensor(tensor).float() for name, tensor in average.items()}
    if any("lora_A" in name for name in tensors):
        model = peft_oracle.adapted_model(model_dir)
        assert tensors.keys() == peft.get_peft_model_state_dict(model).keys()
        peft.set_peft_model_state_dict(model, tensors)
    else:
        model = oracle.read_model(model_dir)
        views = by_expert(model.state_dict())
        for name, tensor in tensors.items():
            views[name].copy_(tensor)
    return torch.cat([oracle.scored(oracle.token_logprobs(model, span), span) for span in SPANS])
