"""The learning rate that fine-tuning starts from, by the size of the model and of its weights."""

import math
import statistics

import numpy as np

from megadistill.models.resolve import resolve_model
from megadistill.models.weights.weight_files import NUMPY_DTYPES, stored_tensors

SFT_RATES = ((135e6, 1e-4), (3e9, 5e-6))
"""(parameters, learning rate): ours for SmolLM2-135M, and the RAFT paper's for its 3B models."""
RELATIVE_RATE = 5.5e-4
"""SmolLM2-135M's rate as a fraction of its `weight_scale`. It also helped Granite 4.0 350M."""
USUAL_SCALE = 0.02
"""The `weight_scale` that is assumed for a large model, which is about Granite 4.0 350M's."""
SAMPLE_ENTRIES = 4096


def default_rate(parameters: int) -> float:
    """Interpolate the learning rate between `SFT_RATES` on logarithmic axes, to one digit."""
    (small, high), (large, low) = SFT_RATES
    position = math.log(parameters / small) / math.log(large / small)
    return float(f"{high * (low / high) ** min(max(position, 0), 1):.0e}")


def model_rate(model: str, parameters: int) -> float:
    """Lower `default_rate` for a model with small weights, to one digit.

    Adam moves a weight by about the learning rate, however small the weight is, and the weights of
    two small models can differ tenfold. A large model's rate is low anyway, so it is not read.
    """
    rate = default_rate(parameters)
    if rate > RELATIVE_RATE * USUAL_SCALE and (scale := weight_scale(model)):
        rate = min(rate, float(f"{RELATIVE_RATE * scale:.0e}"))
    return rate


def weight_scale(model: str) -> float:
    """Return the median root mean square of a model's matrices, from the start of each."""
    samples = (
        tensor.first_values(SAMPLE_ENTRIES).astype(np.float64)
        for tensor, *_ in stored_tensors(resolve_model(model, key="--student")).values()
        if len(tensor.shape) > 1 and tensor.dtype in NUMPY_DTYPES and not tensor.is_empty
    )
    return statistics.median([math.sqrt(np.mean(np.square(one))) for one in samples] or [0.0])
