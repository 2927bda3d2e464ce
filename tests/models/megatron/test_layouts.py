"""Every layout against Hugging Face and PEFT in fp32. The world of each size starts once."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from tests.helpers.shared_jobs import needed_jobs
from tests.models.megatron import adapting, passes, peft_oracle, sharded
from tests.models.megatron.average_oracle import assert_follows
from tests.models.megatron.conftest import LENGTHS, write_references
from tests.models.megatron.depths import models_for
from tests.models.megatron.jobs import (
    ADAPTED,
    ADAPTED_FAMILIES,
    EXTENDED_PARITY,
    FOLLOWING,
    IN_ONE_PASS,
    LAYOUTS,
    PARITY,
    run_jobs,
    world_size,
)
from tests.models.megatron.worlds import run_world
from tests.tiers import in_tiers

Measured = Callable[[int], dict[str, Any]]

pytestmark = [
    pytest.mark.megatron,
    pytest.mark.multi,
    pytest.mark.slow,
    pytest.mark.timeout(3400),
]

LIMITS = {
    "logprob": 1e-5,
    "packed": 1e-5,
    "held-out nll": 1e-5,
    "entropy": 1e-5,
    "top k": 1e-5,
    "top-k kl": 1e-5,
    "teacher entropy": 1e-5,
    "teacher at ids": 1e-5,
    "own top-k": 1e-5,
    "kl across prompts": 1e-5,
    "jsd": 1e-5,
    "jsd gradient": 1e-5,
    "bytes beyond the share": 0,
    "logprob sent back": 1e-5,
    "gap to itself": 0.0,
    "kl to itself": 0.0,
    "round trip": 0.0,
    "sketch": 1e-5,
    "rows": 0.0,
    "replayed": 1e-5,
    "replayed gradient": 1e-5,
    "masked": 1e-5,
    "masked kl to itself": 0.0,
    "masked gradient": 1e-5,
    "shared": 1e-5,
    "shared gradient": 1e-5,
    "busiest expert": 0.1,  # a few padding tokens of a micro-batch are sent to experts, too
    "loss": 1e-5,
    "gradient": 1e-5,
    "grad norm": 1e-5,
    # Adam divides by the gradient's size: rounding shows where a gradient is tiny.
    "weights": 4e-4,
    "last loss": 1e-5,
}
LOOSER = {
    # These two include the second step, after Adam has amplified the rounding of tiny gradients.
    "qwen3_5": {"loss": 1e-4, "grad norm": 1e-3},
    # Ill-conditioned: transformers' own gradient norm differs by 8e-6 between fp32 and float64.
    "gemma4_shared": dict.fromkeys(("gradient", "grad norm", "jsd gradient", "sketch"), 1e-4),
}
"""Limits for the models whose rounding errors, which vary with the layout, exceed the usual ones."""
ADAPTED_LIMITS = {
    **dict.fromkeys(("start", "teacher"), 0.0),
    **dict.fromkeys(("logprob", "loss", "gradient", "grad norm"), 1e-5),
    **dict.fromkeys(("adapters", "merged"), 2e-4),
}


def write_needed_references(models, needed):
    def directory(name):
        return models_for(models, LAYOUTS[name][0])

    for one in needed.get("parity", ()):
        write_references(directory(one["name"]), [one["model"]])
    for one in needed.get("passes", ()):
        write_references(directory(one["name"]), [passes.STUDENT_MODEL])
    adapted = {(directory(one["name"]), adapting.MODEL) for one in needed.get("adapted", ())}
    adapted |= {(directory("tp2 sp"), one["model"]) for one in needed.get("adapted families", ())}
    if "adapted resuming" in needed:
        adapted.add((models, adapting.MODEL))
    for place, model in sorted(adapted):
        peft_oracle.write_reference(place, model, LENGTHS)


@pytest.fixture(scope="module")
def measured(models: Path, request) -> Measured:
    """The selected tests' results by world size. Each world starts on first use."""
    found: dict[int, dict[str, Any]] = {}
    needed = needed_jobs(request)
    write_needed_references(models, needed)

    def of_size(size: int) -> dict[str, Any]:
        if size not in found:
            found[size] = run_world(run_jobs, size, size, models, needed, timeout_s=1600)
        return found[size]

    return of_size


@pytest.mark.parametrize(("name", "model"), in_tiers(PARITY, extended=EXTENDED_PARITY))
@pytest.mark.needs("parity")
def test_the_trainer_agrees_with_hugging_face(name: str, model: str, measured: Measured) -> None:
    found = measured(world_size(LAYOUTS[name][0]))["parity"][name, model]
    limits = LIMITS | LOOSER.get(model, {})
    too_large = {what: gap for what, gap in found.items() if not gap <= limits[what]}
    assert not too_large
    assert found.keys() == LIMITS.keys()


@pytest.mark.parametrize("name", in_tiers(ADAPTED, extended=["one", "tp2 sp"]))
@pytest.mark.needs("adapted")
def test_adapters_match_peft(name: str, measured: Measured) -> None:
    """And without them the student is its own teacher, to the bit."""
    found = measured(world_size(LAYOUTS[name][0]))["adapted"][name]
    too_large = {what: gap for what, gap in found.items() if not gap <= ADAPTED_LIMITS[what]}
    assert not too_large
    assert found.keys() == ADAPTED_LIMITS.keys()


@pytest.mark.parametrize("model", ADAPTED_FAMILIES)
@pytest.mark.needs("adapted families")
def test_adapters_on_other_kinds_of_layers_match_peft(model, measured):
    found = measured(2)["adapted families"][model]
    assert found.keys() == ADAPTED_LIMITS.keys()
    assert not {what: gap for what, gap in found.items() if not gap <= ADAPTED_LIMITS[what]}


@pytest.mark.needs("adapted resuming")
def test_adapters_resume_from_a_checkpoint_in_any_layout(measured: Measured) -> None:
    same, *others = measured(2)["adapted resuming"]
    assert same == {"weights": 0.0, "losses": 0.0, "final": 0.0}
    for gaps in others:
        assert gaps["weights"] == 0.0
        assert max(gaps.values()) <= 2e-6


@pytest.mark.parametrize("name", in_tiers(FOLLOWING, extended=list(FOLLOWING)[3:]))
@pytest.mark.needs("following")
def test_a_moving_teacher_is_the_dense_average_and_resumes_in_any_layout(name, measured):
    assert_follows(measured(world_size(FOLLOWING[name].layout))["following"][name])


@pytest.mark.needs("selection")
def test_the_selection_does_not_depend_on_the_number_of_ranks(measured: Measured) -> None:
    """Every rank makes the same selection, and two ranks match one."""
    selected, weights = measured(1)["selection"]
    assert 0 < len(selected) < 6
    found, other = measured(2)["selection"]
    assert found == selected
    for one, two in zip(weights, other, strict=True):
        np.testing.assert_allclose(one, two, atol=1e-6)


@pytest.mark.parametrize("name", IN_ONE_PASS)
@pytest.mark.needs("passes")
def test_a_fused_forward_pass_matches_separate_scoring_and_training_passes(
    name: str, measured: Measured
) -> None:
    """To the bit: the fused head finds the log-probabilities that a scoring pass finds."""
    found = measured(world_size(LAYOUTS[name][0]))["passes"][f"{name}, one pass"]
    assert found == {"loss": 0.0, "grad norm": 0.0, "logprob": 0.0}


@pytest.mark.needs("host growth")
def test_a_rank_holds_no_more_than_its_share_on_the_host(measured: Measured) -> None:
    """TP 2 x DP 2 in fp32. One more copy of the states or of the tables would exceed the limits."""
    found = measured(4)["host growth"]
    shares = {
        "full vocabulary": 4 * found["hidden size"] // 2,
        "top k": 8 * sharded.K,
        "divergences": 0,
    }
    for name, share in shares.items():
        assert abs(found[name] - share) <= 128, name  # Token IDs and weights take the rest.


@pytest.mark.needs("transfers")
def test_values_reach_other_ranks_intact(measured: Measured) -> None:
    for (checks,) in measured(4)["transfers"]:
        assert checks == {"exchange": True, "share": True, "gather": True}


@pytest.mark.needs("overlapped")
def test_a_rank_without_rows_takes_part_in_an_overlapped_reduction(measured: Measured) -> None:
    """On a GPU gradients are reduced beside the backward pass, once every weight has its own."""
    found = measured(2)["overlapped"]
    np.testing.assert_allclose(found[True], found[False], rtol=1e-5, atol=1e-7)
    losses = np.array(found[True])[:, 0]
    assert (losses[::2] != 0).all()
    assert (losses[1::2] == 0).all(), "no sample has a teacher"
