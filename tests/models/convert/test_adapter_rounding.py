"""Merges a run's adapters into bf16 weights, against the sum in float64."""

import pytest
import torch

from megadistill.models.convert.adapters import PEFT_PREFIX, with_adapters


def layer(size):
    """Return W, A and B, where the entries of B A have about this size."""
    generator = torch.Generator().manual_seed(0)
    shapes = ((1100, 384), (16, 384), (1100, 16))
    weight, down, up = (torch.randn(shape, generator=generator) for shape in shapes)
    return (0.02 * weight).bfloat16(), down / 4, size * up


def export(weight, down, up):
    adapters = {f"{PEFT_PREFIX}q.lora_A.weight": down, f"{PEFT_PREFIX}q.lora_B.weight": up}
    return dict(with_adapters(iter([("q.weight", weight)]), adapters, 1.0))["q.weight"]


@pytest.mark.parametrize("size", [2e-6, 2e-5, 1e-3])
def test_an_update_survives_even_far_below_one_ulp(size):
    weight, down, up = layer(size)
    update = up.double() @ down.double()
    exported = export(weight, down, up)
    change = exported.double() - weight.double()
    assert exported.dtype == torch.bfloat16
    assert float((change * update).sum() / update.square().sum()) == pytest.approx(1, abs=0.04)
    error = change - update
    assert (error.abs() <= (weight + update).abs() / 128 + 1e-8).all()
    # The largest singular value is that of independent errors, so no direction collects them.
    assert torch.linalg.matrix_norm(error, 2) < 1.2 * error.std() * (1100**0.5 + 384**0.5)


def test_merging_is_repeatable_and_leaves_the_global_generator_alone():
    tensors = layer(2e-5)
    state = torch.get_rng_state()
    assert torch.equal(export(*tensors), export(*tensors))
    assert torch.equal(torch.get_rng_state(), state)


def test_untrained_adapters_and_fp32_weights_get_no_noise():
    weight, down, up = layer(2e-5)
    assert torch.equal(export(weight, down, 0 * up), weight)
    assert torch.equal(export(weight.float(), down, up), weight.float() + up @ down)


def test_a_diverged_adapter_is_not_hidden():
    weight, down, up = layer(2e-5)
    up.view(torch.int32)[3] = 0x7FFFFFFF  # This is the NaN that CUDA produces.
    assert export(weight, down, up)[3].isnan().all()
