"""What a custom loss function receives. The built-in losses are in `algorithms/losses`."""

from megadistill.algorithms.losses.custom import LossInputs

__all__ = ["LossInputs"]
