"""One trainer rank's shard of the student and its teachers, and its link to the other ranks.

Every trainer process builds one `MegatronTrainer` and calls the same methods with the same
arguments. Scoring and optimizer steps belong to its `replica`, which works on its own share of a
batch, or to `whole_batch` where every rank has all of it.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch.distributed as dist
from torch import Tensor

from megadistill.config.schema import RunConfig
from megadistill.models.embedding_rows import num_shared_ids
from megadistill.models.megatron import checkpoint, export
from megadistill.models.megatron.checkpoint.saving import Complete, Saving
from megadistill.models.megatron.loading import (
    checked_specs,
    load_student,
    load_teachers,
    packing_rules,
    precision_of,
    weights_gib,
)
from megadistill.models.megatron.moving_average import MovingAverage
from megadistill.models.megatron.offload import TeacherOffloader
from megadistill.models.megatron.replica import (
    STUDENT,
    MegatronReplica,
    Models,
    notes_rank_on_error,
)
from megadistill.models.megatron.rounding import dither_master_weights
from megadistill.models.megatron.scoring import Scorable
from megadistill.models.megatron.timeouts import group_timeout, join_delay
from megadistill.models.megatron.training import Student
from megadistill.models.megatron.transport import ReplicaPeers
from megadistill.models.megatron.whole_batch import WholeBatch
from megadistill.models.megatron.world import (
    World,
    connect,
    disconnect,
    most_memory_gib,
    pick_device,
)
from megadistill.types import (
    Peers,
    Residency,
    Switch,
)


class MegatronTrainer:
    """The models of a run. It loads, offloads, exports and saves them."""

    def __init__(
        self,
        config: RunConfig,
        *,
        trains: bool = True,
        choose_residency: Callable[[World], Residency] = lambda _: "none",
    ) -> None:
        """Connect to the other ranks, build all models, and load their Hugging Face weights.

        With `trains=False` there is no optimizer, so nothing can step or save. An unsupported
        layout, precision or model raises `ValueError` before any large allocation.
        `choose_residency` is called once the ranks are connected, before any model is loaded.
        """
        self.config = config
        device = pick_device(config.device, config.cluster.gpus_per_node)
        if config.head == "triton" and device.type != "cuda":
            raise ValueError("head: 'triton' needs a GPU. Use 'auto' or 'torch' on a CPU.")
        self._specs = checked_specs(config, device)
        # Rows beyond the smallest vocabulary are padding or unused, so they get no probability.
        vocab_size = num_shared_ids(config)
        self.world = connect(
            config.parallel,
            device=device,
            seed=config.seed,
            timeout=group_timeout(config),
            join_delay=join_delay(config),
        )
        self.residency = choose_residency(self.world)
        student, self._spec = load_student(config, vocab_size, self.world)
        self._student = Student(student.model, config.optimizer, self.world, trains=trains)
        if trains and config.optimizer.rounding == "stochastic":
            dither_master_weights(self._student, config.seed)
        self._offloader = TeacherOffloader(
            self.world.device, moves=device.type == "cuda" and self.residency == "none"
        )
        if config.student.offload:
            self._offloader.park(STUDENT, student.model, self._student.drop_gradients)
        teachers = load_teachers(config, student, self._offloader)
        self._scorables: dict[str, Scorable] = {STUDENT: student, **teachers}
        self._averages = [
            MovingAverage(name, teacher.ema_rate, self._student, teachers[name])
            for name, teacher in config.teachers.items()
            if teacher.ema_rate is not None
        ]
        self._saving: Saving | None = None
        self.scores_fp8 = config.checks.fp8_scores and any(
            precision_of(config, model).startswith("fp8")
            for model in (config.student, *config.trainer_teachers.values())
        )
        """Whether FP8 models also score in FP8. False if the run has no FP8 model."""
        self.replica = self.replica_over(ReplicaPeers(self.world))
        """This rank's data-parallel replica, which works on its own share of a batch."""

    def replica_over(self, peers: Peers) -> MegatronReplica:
        """Return this rank's replica, connected to `peers`, which a benchmark may simulate.

        Losses and gradients are always summed over the real ranks.
        """
        models = Models(
            student=self._student,
            spec=self._spec,
            offloader=self._offloader,
            scorable=self._scorable,
            rules=lambda: packing_rules(self.config, self._specs, self.world),
            averages=self._averages,
        )
        return MegatronReplica(models, peers)

    @property
    def whole_batch(self) -> WholeBatch:
        """All ranks as one replica, which takes a whole batch and returns the whole result."""
        return WholeBatch(self.replica, self.broadcast, is_leader=self.is_writer)

    @property
    def rank(self) -> int:
        """This process's rank among the trainers."""
        return self.world.rank

    @property
    def size(self) -> int:
        """The number of trainer processes."""
        return self.world.size

    @property
    def is_writer(self) -> bool:
        """Whether this is rank 0, which writes files and talks to the rollout engines."""
        return self.rank == 0

    @property
    def place(self) -> str:
        """This rank and its parallel coordinates, for error messages."""
        return self.world.place

    @notes_rank_on_error
    def prefetch(self, model: str) -> None:
        """Start copying a teacher to the GPU, so that the copy overlaps with training."""
        if not self.config.student.offload:  # Otherwise the teacher would evict the student.
            self._offloader.prefetch(self._scorable(model).model)

    @notes_rank_on_error
    def make_room(self, working_bytes: float = 0.0) -> None:
        """Free the GPU memory that does not stay resident, for colocated engines.

        Teachers return when they next score, and the next step reallocates the gradients. Engines
        that never sleep need only `working_bytes`, which PyTorch's cache may have grown into.

        Must be called on all ranks.
        """
        if self.residency == "none":
            self._offloader.leave()
            self._student.drop_gradients()
        self.world.release_memory(working_bytes if self.residency == "all" else math.inf)

    def switches(self) -> list[Switch]:
        """Return the copies of models to this rank's device since the last call, in order."""
        return self._offloader.switches()

    def hf_tensors(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the student's weights by Hugging Face name, with any adapters merged in.

        Only rank 0 receives tensors, but every rank must exhaust the iterator. Tensors stay on
        their device and are gathered one at a time, so copy one to keep it beyond the next.
        """
        parameters = dict(self._student.model.named_parameters())
        with self._offloader.on_device(self._student.model):
            yield from export.merged_tensors(parameters, self._spec, self.world)

    def adapter_tensors(self) -> Iterator[tuple[str, Tensor]]:
        """Yield only the student's adapters like `hf_tensors`, under their `peft` names."""
        parameters = dict(self._student.model.named_parameters())
        return export.adapter_tensors(parameters, self._spec, self.world)

    @notes_rank_on_error
    def save(
        self, directory: Path, extra: Mapping[str, Any], complete: Complete = lambda _: None
    ) -> None:
        """Start writing the weights, averages, optimizer, RNG states and `extra` to `directory`.

        Rank 0's arguments are used, and all ranks must be able to reach the directory. This first
        waits for the previous checkpoint.
        """
        self.await_save(wait=True)
        averages = (one for average in self._averages for one in average.slices())
        self._saving = Saving(checkpoint.plan(self._student, directory, extra, averages), complete)

    @notes_rank_on_error
    def await_save(self, *, wait: bool) -> None:
        """Poll or wait for the checkpoint in progress, and raise `OSError` if it failed."""
        saving, self._saving = self._saving, None
        if saving is not None and not saving.is_done(wait=wait):
            self._saving = saving

    @notes_rank_on_error
    def load(self, directory: Path) -> dict[str, Any]:
        """Restore a checkpoint that was saved in any layout, and return its `extra`."""
        self.await_save(wait=True)
        averages = (one for average in self._averages for one in average.slices())
        extra = checkpoint.load(self._student, directory, averages)
        for average in self._averages:
            average.copy_to_teacher(self._offloader)
        return extra

    @notes_rank_on_error
    def broadcast[R](self, value: R) -> R:
        """Return rank 0's `value` on every rank. The other ranks' arguments are ignored.

        They wait for rank 0 on the host. Rank 0 may return before they arrive.
        """
        values = [value]
        self.world.await_first()
        dist.broadcast_object_list(values, src=0)
        return values[0]

    @notes_rank_on_error
    def join[R](self, values: Sequence[R]) -> list[R]:
        """Return the concatenated `values` of all ranks on every rank."""
        gathered: list[Sequence[R]] = [[]] * self.size
        dist.all_gather_object(gathered, values)
        return [value for rank_values in gathered for value in rank_values]

    @notes_rank_on_error
    def barrier(self) -> None:
        """Wait for all ranks, on the host for as long as rank 0 is busy."""
        self.world.await_first()
        dist.barrier()

    @notes_rank_on_error
    def memory_gib(self) -> float:
        """Return the maximum over ranks of peak GPU memory since the last call, or of CPU RSS."""
        return most_memory_gib(self.world)

    def weights_gib(self) -> tuple[float, float]:
        """Return the size of this rank's weights, with and without sharing between models."""
        return weights_gib(self._scorables.values())

    def close(self) -> None:
        """Finish the checkpoint in progress and disconnect from the other ranks.

        Must be called on all ranks.
        """
        self.await_save(wait=True)
        disconnect(self.world)

    def _scorable(self, name: str) -> Scorable:
        if name not in self._scorables:
            raise ValueError(f"model: found {name!r}, expected one of {sorted(self._scorables)}")
        return replace(self._scorables[name], fp8=self.scores_fp8)
