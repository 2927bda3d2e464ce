"""Teachers whose weights are an exponential moving average of the student's.

The average is taken of the optimizer's fp32 master weights, and is sharded like them. In bf16, a
small rate would move a weight by less than half an ulp, and so not at all. The teacher scores with
a rounded copy, as the student does.
"""

import torch
import torch.distributed as dist
from torch import Tensor

from megadistill.models.megatron.checkpoint.optimizer_state import OwnedSlice, owned_slices
from megadistill.models.megatron.offload import TeacherOffloader
from megadistill.models.megatron.scoring import Scorable
from megadistill.models.megatron.training import Student


class MovingAverage:
    """One teacher's average of the weights that the student trains."""

    def __init__(self, name: str, rate: float, student: Student, teacher: Scorable) -> None:
        """Start at the master weights of the untrained student, which `teacher` equals."""
        self._name = name
        self._rate = rate
        self._student = student
        named = student.model.named_parameters()
        self._teacher_weights = {p: teacher.weight(path) for path, p in named if p.requires_grad}
        self._averages: dict[Tensor, tuple[slice, Tensor]] = {}
        """This rank's slice of each of the student's parameters, and the average of that slice."""
        if student.optimizer is None:  # The average is only loaded, rounded and unsharded.
            for p in self._teacher_weights:
                self._averages[p] = slice(0, p.numel()), p.detach().flatten().to("cpu", copy=True)
        else:
            for parameter, owned, state in owned_slices(student.optimizer):
                self._averages[parameter] = owned, state["param"].detach().clone()

    def slices(self) -> list[OwnedSlice]:
        """Return this rank's part of the average, which a checkpoint writes and reads in place."""
        kind = f"average_{self._name}"
        return [(p, owned, {kind: average}) for p, (owned, average) in self._averages.items()]

    def update(self, offloader: TeacherOffloader) -> None:
        """Move the average and the teacher toward the student. Must be called on all ranks."""
        assert self._student.optimizer is not None
        for parameter, _, state in owned_slices(self._student.optimizer):
            master = state["param"].detach()
            _, average = self._averages[parameter]
            # Unlike a fused `lerp_`, this rounds alike in any slice, so copies of a weight on other
            # ranks stay equal. A checkpoint holds only one of them.
            average.sub_(master).mul_(1 - self._rate).add_(master)
        self.copy_to_teacher(offloader)

    def copy_to_teacher(self, offloader: TeacherOffloader) -> None:
        """Round the average into the teacher's weights. Must be called on all ranks."""
        for buffer in self._student.buffers:
            for parameter in buffer.params:
                whole = torch.zeros_like(parameter)
                if parameter in self._averages:
                    owned, average = self._averages[parameter]
                    whole.view(-1)[owned].copy_(average)
                if self._student.optimizer is not None:
                    # Each element has one owner, so the sum gathers the uneven slices exactly.
                    dist.all_reduce(whole, group=buffer.data_parallel_group)
                offloader.overwrite(self._teacher_weights[parameter], whole)
