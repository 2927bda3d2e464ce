"""Keep each sequence's autograd graph so that selected samples need no second forward pass."""

from collections.abc import Callable, Sequence
from dataclasses import replace

from torch import Tensor

from megadistill.data.packing import PackingRules, empty_micro_batch, micro_batches
from megadistill.megatron.schedule import Result
from megadistill.megatron.training import Student
from megadistill.types import MicroBatch, Sample, TokenSpan


class KeptGraphs:
    """The student's activations from one forward pass over `spans`."""

    def __init__(self, student: Student, spans: Sequence[TokenSpan], rules: PackingRules) -> None:
        self.rules = replace(rules, max_tokens=1)
        """Packing rules with one span per micro-batch, so that each has its own backward pass."""
        self._student = student
        self._keys = [_key(span) for span in spans]
        self._outputs: dict[int, Tensor] = {}
        """The outputs of this rank's spans, by span index."""

    def forward(
        self, batches: Sequence[MicroBatch], visit: Callable[[Tensor, MicroBatch], Result]
    ) -> list[Result]:
        """Apply `visit` to each micro-batch's hidden states `[W, D]`, and keep the graphs."""
        outputs, results = self._student.keep(batches, visit)
        for batch, output in zip(batches, outputs, strict=True):
            self._outputs |= dict.fromkeys(batch.sample_ids, output)
        return results

    def take(self, samples: Sequence[Sample]) -> tuple[list[MicroBatch], list[Tensor]]:
        """Return this rank's micro-batches and outputs for `samples`, and free the other graphs.

        Each sample must be one of the original spans.
        """
        unused: dict[bytes, list[int]] = {}
        for span_id, key in reversed(list(enumerate(self._keys))):
            unused.setdefault(key, []).append(span_id)
        span_ids = [unused[_key(sample.span)].pop() for sample in samples]
        local = [index for index, span_id in enumerate(span_ids) if span_id in self._outputs]
        outputs = [self._outputs[span_ids[index]] for index in local]
        self._outputs.clear()
        batches = [b for index in local for b in micro_batches(samples, [index], self.rules)]
        return batches or [empty_micro_batch(self.rules)], outputs


def _key(span: TokenSpan) -> bytes:
    """Identify a span by its tokens, since equal sequences have equal graphs."""
    return span.token_ids_N.tobytes()
