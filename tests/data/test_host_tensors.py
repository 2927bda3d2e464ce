"""Large host tensors behave like PyTorch's own."""

import pytest
import torch

from megadistill.data import host_tensors


@pytest.mark.parametrize("num_rows", [0, 3, 2100])
def test_concatenation_matches_pytorch_below_and_above_the_huge_page_size(num_rows):
    wide = torch.arange(num_rows * 1024).view(num_rows, 1024).to(torch.bfloat16)
    parts = [wide[:, :512], wide[:, 512:]]
    joined = host_tensors.cat(parts)
    assert joined.dtype == torch.bfloat16
    assert joined.is_contiguous()
    assert torch.equal(joined, torch.cat(parts))
