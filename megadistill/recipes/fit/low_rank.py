"""Finds the LoRA factors that change a linear layer's outputs most like a full update does.

With a full update Δ and the regularized Gram matrix of its inputs L Lᵀ = G + λ diag G,

    B A = U Uᵀ Δ        U = the first R left singular vectors of Δ L

minimizes ‖(Δ - B A) L‖, the error on those inputs. Plain SVD is the case L = I.

Shape legend: I input features, O output features, R rank, K the lesser of R, I and O.
"""

from dataclasses import dataclass

import torch
import torch.nn.functional as F  # noqa: N812
from torch import Tensor


@dataclass(frozen=True, slots=True)
class Factors:
    """The two matrices of one layer's adapter, whose scale is 1."""

    up_OR: Tensor
    down_RI: Tensor

    def __call__(self, inputs: Tensor) -> Tensor:
        """Compute what the adapter adds to the layer's output."""
        hidden = F.linear(inputs, self.down_RI.to(inputs.dtype))
        return F.linear(hidden, self.up_OR.to(inputs.dtype))


def truncate(update_OI: Tensor, factor_II: Tensor, rank: int, dtype: torch.dtype) -> Factors:
    """Approximate a float64 update, given L. A layer with fewer than `rank` rows gets zeros."""
    scaled_OI = update_OI @ factor_II
    # The eigenvectors of the smaller square are much cheaper than an SVD. They come smallest first.
    if len(scaled_OI) <= scaled_OI.shape[1]:
        basis_OK = torch.linalg.eigh(scaled_OI @ scaled_OI.T).eigenvectors[:, -rank:].flip(1)
    else:
        right_IK = torch.linalg.eigh(scaled_OI.T @ scaled_OI).eigenvectors[:, -rank:].flip(1)
        basis_OK = torch.linalg.qr(scaled_OI @ right_IK).Q
    down_KI = basis_OK.T @ update_OI
    # Equal norms keep both factors within the range of fp16.
    roots_K = down_KI.norm(dim=1).sqrt()
    down_KI /= roots_K.clamp(min=torch.finfo(roots_K.dtype).tiny)[:, None]
    missing = rank - len(down_KI)
    return Factors(
        F.pad(basis_OK * roots_K, (0, missing)).to(dtype).contiguous(),
        F.pad(down_KI, (0, 0, 0, missing)).to(dtype).contiguous(),
    )
