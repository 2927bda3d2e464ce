"""Teachers whose weights are an exponential moving average of the student's.

The average is taken of the optimizer's fp32 master weights, and is sharded like them. In bf16, a
small rate would move a weight by less than half an ulp, and so not at all. The teacher scores with
a rounded copy, as the student does.
"""

from collections.abc import Iterator

import torch
import torch.distributed as dist
from megatron.core.dist_checkpointing.mapping import ShardedStateDict, ShardedTensor
from torch import Tensor

from megadistill.models.megatron.checkpoint.optimizer_state import owned_shards, owned_slices
from megadistill.models.megatron.offload import TeacherOffloader
from megadistill.models.megatron.scoring import Scorable
from megadistill.models.megatron.training import Student


class MovingAverage:
    """One teacher's average of the weights that the student trains."""

    def __init__(
        self,
        name: str,
        rate: float,
        student: Student,
        teacher: Scorable,
        offloader: TeacherOffloader,
    ) -> None:
        """Start at the master weights of the untrained student, which `teacher` equals.

        Without an optimizer, the average can only be loaded. Each rank then holds its rounded
        values in host memory, unsharded.
        """
        self._name = name
        self._rate = rate
        self._student = student
        self._optimizer = student.optimizer
        self._offloader = offloader
        self._teacher_weights = {
            parameter: teacher.weight(path)
            for path, parameter in student.model.named_parameters()
            if parameter.requires_grad
        }
        self._owned: dict[Tensor, slice] = {}
        self._averages: dict[Tensor, Tensor] = {}
        if self._optimizer is None:
            for parameter in self._teacher_weights:
                self._owned[parameter] = slice(0, parameter.numel())
                self._averages[parameter] = parameter.detach().flatten().to("cpu", copy=True)
        else:
            for parameter, owned, state in owned_slices(self._optimizer):
                self._owned[parameter] = owned
                self._averages[parameter] = state["param"].detach().clone()

    @torch.no_grad()
    def update(self) -> None:
        """Move the average and the teacher toward the student. Must be called on all ranks."""
        assert self._optimizer is not None
        for parameter, _, state in owned_slices(self._optimizer):
            master = state["param"]
            # Unlike a fused `lerp_`, this rounds alike in any slice, so copies of a weight on other
            # ranks stay equal. A checkpoint holds only one of them.
            self._averages[parameter].sub_(master).mul_(1 - self._rate).add_(master)
        self.copy_to_teacher()

    def copy_to_teacher(self) -> None:
        """Round the average into the teacher, one parameter at a time.

        Must be called on all ranks.
        """
        for buffer in self._student.buffers:
            for parameter in buffer.params:
                whole = torch.zeros_like(parameter)
                if parameter in self._owned:
                    whole.view(-1)[self._owned[parameter]].copy_(self._averages[parameter])
                if self._optimizer is not None:
                    # Each element has one owner, so the sum gathers the uneven slices exactly.
                    dist.all_reduce(whole, group=buffer.data_parallel_group)
                self._offloader.overwrite(self._teacher_weights[parameter], whole)

    def shards(self, model_state: ShardedStateDict) -> Iterator[ShardedTensor]:
        """Yield views of this rank's part of the average, as a checkpoint holds them."""
        kind = f"average.{self._name}"
        slices = (
            (parameter, owned, {kind: self._averages[parameter]})
            for parameter, owned in self._owned.items()
        )
        return owned_shards(slices, model_state)
