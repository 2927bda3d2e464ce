"""The KL divergence to a teacher on fixed texts, for which the teacher runs only once.

Its final hidden states stay in host memory, sharded like those of a training batch. Each
measurement then costs a forward pass of the student, and the two LM heads.

Shape suffixes: W rows of a micro-batch, R scored tokens of a text, D hidden size.
"""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from megadistill.algorithms.losses.head import VocabularyHead, divergences
from megadistill.data.batching.packing import num_inputs, unweighted
from megadistill.models.megatron.replica import MegatronReplica
from megadistill.types import FloatArray, MicroBatch, ScoreRequest, TokenSpan

MAX_CACHED_TOKENS = 2**18
"""The most scored tokens whose states a replica keeps: 2 GiB at a hidden size of 4,096 in bf16."""
QUANTITIES = ("forward_kl", "reverse_kl")


class TeacherStates:
    """One replica's share of a teacher's states. Every method must be called on all ranks."""

    def __init__(self, replica: MegatronReplica, teacher: str, spans: Sequence[TokenSpan]) -> None:
        """Run the teacher on `spans`, or on their `for_teacher` where they have one."""
        self._replica = replica
        self._lengths = [span.num_scored for span in spans]
        self._owned = replica.assign([num_inputs(span) for span in spans])[replica.index]
        owned = [spans[index] for index in self._owned]
        shown = [span.for_teacher or span for span in owned]
        scores = replica.read(teacher, shown, ScoreRequest(hidden=True))
        self._samples = [
            replace(
                unweighted(span),
                divergence_weights_R=np.ones(span.num_scored, dtype=np.float32),
                teacher=teacher,
                hidden_RD=score.hidden_RD,
            )
            for span, score in zip(owned, scores, strict=True)
        ]

    def measure(self) -> dict[str, FloatArray]:
        """Compute each text's mean forward and reverse KL. The student never runs in FP8."""
        sums = self._replica.measure(self._samples, self._sums, fp8=False)
        return {
            quantity: np.array(
                [sums[f"{quantity}/{text}"] / length for text, length in enumerate(self._lengths)],
                dtype=np.float32,
            )
            for quantity in QUANTITIES
        }

    def _sums(
        self, head: VocabularyHead, hidden_WD: Tensor, batch: MicroBatch
    ) -> tuple[Tensor, dict[str, Tensor]]:
        """Report each text's divergences as the metrics of a loss, which are summed over ranks."""
        (teacher,) = batch.teachers.values()
        assert teacher.weight_VD is not None
        teacher_head = head.for_teacher(teacher.weight_VD, teacher.soft_cap)
        result = divergences(head, hidden_WD, teacher_head, teacher.hidden_SD)
        columns = result.forward_kl_T, result.reverse_kl_T
        metrics: dict[str, Tensor] = {}
        for quantity, values_W in zip(QUANTITIES, columns, strict=True):
            by_sample = torch.split(values_W.cpu().double(), list(batch.rows_per_sample))
            for sample, values_R in zip(batch.sample_ids, by_sample, strict=True):
                metrics[f"{quantity}/{self._owned[sample]}"] = values_R
        return hidden_WD.new_zeros(()), metrics
