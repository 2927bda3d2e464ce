"""Keep each sequence's autograd graph so that selected samples need no second forward pass."""

from collections.abc import Callable, Sequence
from dataclasses import replace

from torch import Tensor

from megadistill.data.batching.packing import PackingRules
from megadistill.megatron.schedule import BatchSource, Result
from megadistill.megatron.training import Student
from megadistill.types import MicroBatch, Sample, TokenSpan


class KeptGraphs:
    """The student's activations from one forward pass over `spans`."""

    def __init__(self, student: Student, spans: Sequence[TokenSpan], rules: PackingRules) -> None:
        self.rules = replace(rules, max_tokens=1)
        """Packing rules with one span per micro-batch, so that each has its own backward pass."""
        self._student = student
        self.keys = [_key(span) for span in spans]
        """What identifies each span."""
        self._outputs: dict[int, Tensor] = {}
        """The outputs of the spans that have scored tokens, by span index."""

    def forward(
        self, batches: BatchSource, visit: Callable[[Tensor, MicroBatch], Result]
    ) -> list[Result]:
        """Apply `visit` to each micro-batch's hidden states `[W, D]`, and keep the graphs."""

        def identify(hidden_WD: Tensor, batch: MicroBatch) -> tuple[Sequence[int], Result]:
            return batch.sample_ids, visit(hidden_WD, batch)

        outputs, results = self._student.keep(batches, identify)
        for (span_ids, _), output in zip(results, outputs, strict=True):
            self._outputs |= dict.fromkeys(span_ids, output)
        return [result for _, result in results]

    def take(self, samples: Sequence[Sample]) -> tuple[list[list[int]], list[Tensor]]:
        """Return each micro-batch's indices into `samples` and its output; free the other graphs.

        Each sample must be one of the original spans.
        """
        span_ids = find_spans(self.keys, samples)
        scored = [index for index, span_id in enumerate(span_ids) if span_id in self._outputs]
        outputs = [self._outputs[span_ids[index]] for index in scored]
        self._outputs.clear()
        return [[index] for index in scored], outputs


def find_spans(keys: Sequence[bytes], samples: Sequence[Sample]) -> list[int]:
    """Return the position in `keys` of each sample's span, using no position twice."""
    unused: dict[bytes, list[int]] = {}
    for span_id, key in reversed(list(enumerate(keys))):
        unused.setdefault(key, []).append(span_id)
    span_ids = []
    for index, sample in enumerate(samples):
        if not (candidates := unused.get(_key(sample.span))):
            raise ValueError(
                f"samples[{index}]: found a span without a kept graph on this replica, expected "
                "one of the spans that the student read with keeps_graph"
            )
        span_ids.append(candidates.pop())
    return span_ids


def _key(span: TokenSpan) -> bytes:
    """Identify a span by its tokens and its mask, since equal sequences have equal graphs."""
    mask = b"" if span.response_mask is None else span.response_mask.tobytes()
    return span.token_ids_N.tobytes() + mask
