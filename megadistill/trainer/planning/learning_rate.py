"""The learning rate that fine-tuning starts from, by the size of the model."""

import math

SFT_RATES = ((135e6, 1e-4), (3e9, 5e-6))
"""(parameters, learning rate): ours for SmolLM2-135M, and the RAFT paper's for its 3B models."""


def default_rate(parameters: int) -> float:
    """Interpolate the learning rate between `SFT_RATES` on logarithmic axes, to one digit."""
    (small, high), (large, low) = SFT_RATES
    position = math.log(parameters / small) / math.log(large / small)
    return float(f"{high * (low / high) ** min(max(position, 0), 1):.0e}")
