"""The replacement matmul kernels, against float64. They run on any x86 CPU."""

import platform
from contextlib import contextmanager

import pytest
import torch

from megadistill.common.utils import cpu_matmuls

x86 = pytest.mark.skipif(platform.machine() != "x86_64", reason="MKL runs only on x86")
LAYOUTS = {
    "dense": lambda rows, columns: torch.randn(rows, columns),
    "transposed": lambda rows, columns: torch.randn(columns, rows).t(),
    "sliced": lambda rows, columns: torch.randn(rows + 1, columns + 7)[1:, 3 : columns + 3],
    "expanded": lambda rows, columns: torch.randn(1, columns).expand(rows, columns),
}


@contextmanager
def registered(kernels):
    overrides = kernels.__wrapped__()
    try:
        yield
    finally:
        overrides._destroy()


@pytest.fixture
def onednn_calls(monkeypatch):
    """Register the oneDNN kernels for one test, and return the list of their products."""
    calls = []
    product = cpu_matmuls._onednn_product
    monkeypatch.setattr(
        cpu_matmuls, "_onednn_product", lambda *pair: calls.append(1) or product(*pair)
    )
    monkeypatch.setattr(cpu_matmuls, "BLOCK_ROWS", 100)
    torch.manual_seed(0)
    with registered(cpu_matmuls.multiply_fp32_in_onednn):
        yield calls


def assert_close(found, exact):
    torch.testing.assert_close(found, exact.float(), rtol=0, atol=1e-4)


def test_bf16_matmuls_equal_rounded_fp32_in_forward_and_backward():
    torch.manual_seed(0)
    left, right = torch.randn(64, 300).bfloat16(), torch.randn(300, 50).bfloat16()
    slope = torch.randn(64, 1, 50).bfloat16()
    exact = left.float() @ right.float()
    exact_gradient = slope[:, 0].float() @ right.t().float()
    profiler = torch.profiler.profile()
    with registered(cpu_matmuls.multiply_bf16_in_fp32), profiler:
        product = torch.matmul(left.requires_grad_()[:, None], right)
        product.backward(slope)
        with pytest.raises(RuntimeError, match="dtype"):
            torch.mm(left, right.float())
    matmuls = [event for event in profiler.events() if event.name == "aten::mm"][:2]
    casts = [[child.name for child in one.cpu_children].count("aten::to") for one in matmuls]
    assert casts == [3, 3]  # both operands, and the result
    assert torch.equal(product[:, 0], exact.bfloat16())
    assert torch.equal(left.grad, exact_gradient.bfloat16())


@x86
@pytest.mark.parametrize("left_layout", LAYOUTS)
@pytest.mark.parametrize("right_layout", LAYOUTS)
def test_onednn_multiplies_every_layout(left_layout, right_layout, onednn_calls):
    left, right = LAYOUTS[left_layout](130, 150), LAYOUTS[right_layout](150, 170)
    exact = left.double() @ right.double()
    assert_close(left @ right, exact)
    out = LAYOUTS["sliced"](130, 170)
    assert torch.mm(left, right, out=out) is out
    assert_close(out, exact)
    assert out.addmm_(left, right) is out
    assert_close(out, 2 * exact)
    assert len(onednn_calls) == 4  # `addmm_` takes two blocks of rows


@x86
def test_onednn_computes_both_gradients_of_a_linear_layer(onednn_calls):
    inputs, weight, slope = torch.randn(130, 150), torch.randn(170, 150), torch.randn(130, 170)
    torch.nn.functional.linear(inputs.requires_grad_(), weight.requires_grad_()).backward(slope)
    assert len(onednn_calls) == 3
    assert_close(inputs.grad, slope.double() @ weight.detach().double())
    assert_close(weight.grad, slope.double().t() @ inputs.detach().double())


@x86
def test_other_matmuls_keep_the_kernels_and_errors_of_pytorch(onednn_calls):
    left, right = torch.randn(130, 150), torch.randn(150, 170)
    exact = left.double() @ right.double()
    assert_close(left[:5] @ right, exact[:5])
    assert_close(torch.mm(left, right, out=torch.empty(0)), exact)
    assert_close(torch.ones(130, 170).addmm_(left, right, beta=2, alpha=0.5), 2 + exact / 2)
    with pytest.raises(RuntimeError, match="130x150 and 170x150"):
        torch.mm(left, right.t())
    with torch.backends.mkldnn.flags(enabled=False, allow_tf32=None):
        assert_close(left @ right, exact)
    assert not onednn_calls


@x86
@pytest.mark.parametrize("is_slow", [True, False])
def test_the_context_uses_onednn_only_where_mkl_is_slow_and_only_inside(is_slow, monkeypatch):
    monkeypatch.setattr(cpu_matmuls, "has_slow_mkl", lambda: is_slow)
    monkeypatch.setattr(cpu_matmuls, "_mm", lambda *_: torch.zeros(1))
    ones = torch.ones(1, 1)
    with cpu_matmuls.fast_fp32_matmuls():
        assert (ones @ ones).item() == (0 if is_slow else 1)
    assert (ones @ ones).item() == 1


@x86
def test_a_profile_counts_a_replaced_matmul_once(onednn_calls):
    with torch.profiler.profile() as profile:
        for size in (8, 128):
            torch.mm(torch.ones(size, size), torch.ones(size, size))
    assert [event.name for event in profile.events()].count("aten::mm") == 2
    assert len(onednn_calls) == 1
