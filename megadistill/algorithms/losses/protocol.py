"""The signature that every loss function has."""

from collections.abc import Callable, Mapping

from torch import Tensor

from megadistill.algorithms.losses.head import VocabularyHead
from megadistill.types import MicroBatch

Loss = Callable[[VocabularyHead, Tensor, MicroBatch], tuple[Tensor, Mapping[str, Tensor]]]
"""`(head, hidden_WD, micro-batch) -> (loss, metrics)`, both summed over the micro-batch's rows."""
