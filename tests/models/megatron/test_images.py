"""Log-probs and gradients of prompts with images, against transformers in fp32."""

from contextlib import nullcontext

import numpy as np
import pytest
import torch
from transformers import AutoModelForImageTextToText

from megadistill.types import Sample, TokenSpan
from tests.data.test_images import pool_of
from tests.gpu.conftest import emulated_gpus
from tests.helpers.image_models import (
    FAMILIES,
    MAX_TOKENS,
    reference_inputs,
    reference_logprobs,
    save_image_model,
    write_chats,
)
from tests.models.megatron.seeing import measure_all
from tests.models.megatron.worlds import run_world

pytestmark = [pytest.mark.megatron, pytest.mark.multi, pytest.mark.slow, pytest.mark.timeout(1200)]

LAYOUTS = {
    "tp2 sp": {"tp": 2, "sequence_parallel": True},
    "pp2 recomputed": {"pp": 2, "recompute": "full"},
}
SEEDS = {"student": (0, 0), "same": (1, 0), "other": (2, 1)}
"""The seeds of each model's text model and tower."""


@pytest.fixture(scope="module")
def references(tmp_path_factory):
    return {family: reference(family, tmp_path_factory.mktemp(family)) for family in FAMILIES}


def reference(family, folder):
    """Return two responses to each chat, and what transformers computes for them."""
    for name, (seed, tower_seed) in SEEDS.items():
        save_image_model(family, folder / name, seed=seed, tower_seed=tower_seed)
    file, chats = write_chats(folder)
    rng = np.random.default_rng(0)  # It avoids ID 0, for which transformers computes no gradient.
    samples = []
    inputs = []
    for prompt, chat in zip(pool_of(file, folder / "student").train, chats, strict=True):
        for length in (5, 12):
            ids = np.array([*prompt.token_ids, *rng.integers(1, 250, length)], dtype=np.int32)
            span = TokenSpan(token_ids_N=ids, num_scored=length)
            samples.append(Sample(span=span, weights_R=np.full(length, 0.1, np.float32)))
            asked = reference_inputs(
                folder / "student", family, chat[:1], add_generation_prompt=True
            )
            inputs.append((asked, ids[-length:]))
    expected = {}
    for name in reversed(SEEDS):
        model = AutoModelForImageTextToText.from_pretrained(folder / name)
        logprobs = torch.cat([reference_logprobs(model, *pair) for pair in inputs])
        expected[name] = logprobs.detach().numpy()
    loss = -0.1 * logprobs.sum()
    loss.backward()
    text = ("language_model", "text_model", "lm_head")
    gradients = [p.grad for n, p in model.named_parameters() if any(part in n for part in text)]
    norm = torch.nn.utils.get_total_norm(gradients).item()
    return folder, samples, expected | {"loss": loss.item(), "grad norm": norm}


def assert_equal(found, expected, case):
    for name, value in expected.items():
        np.testing.assert_allclose(found[name], value, rtol=1e-5, err_msg=f"{case}: {name}")


@pytest.mark.parametrize("device", ["cpu", pytest.param("gpu", marks=pytest.mark.emulated)])
def test_every_layout_computes_what_transformers_does(device, references, tmp_path):
    layouts = LAYOUTS if device == "cpu" else {"tp2 sp": LAYOUTS["tp2 sp"]}
    cases = {
        (family, name): (folder, layout, samples)
        for family, (folder, samples, _) in references.items()
        for name, layout in layouts.items()
    }
    with nullcontext() if device == "cpu" else emulated_gpus(tmp_path, 2):
        results = run_world(measure_all, 2, cases, MAX_TOKENS, timeout_s=1100)
    for case, found in results.items():
        _, samples, expected = references[case[0]]
        assert_equal(found, expected, case)
        assert found["computed"] < 0.6 * sum(len(sample.span.token_ids_N) for sample in samples)
        if case[1] == "pp2 recomputed":
            # Four images and two different towers. Qwen3.5 also needs each image's grid.
            assert found["processed"] == 4 * 2 * (2 if case[0] == "qwen3_5" else 1)
