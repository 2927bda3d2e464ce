"""The training engine: the student and its teachers, sharded over all trainer ranks.

Every trainer process builds one `Engine` and calls the same methods with the same arguments. Its
methods take a whole batch and return the whole result on every rank. They are thin layers over
`Engine.replica`, with which each data-parallel replica handles only its own share.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeVar

import numpy as np
import torch.distributed as dist
from torch import Tensor

from megadistill.algorithms.losses import Loss
from megadistill.algorithms.losses.divergence_rows import LOGPROBS
from megadistill.algorithms.losses.head import VocabularyHead
from megadistill.config.schema import RunConfig
from megadistill.data.batching.packing import PackingRules, check_span, shares
from megadistill.models.convert.embedding_rows import num_shared_ids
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
from megadistill.models.megatron.offload import TeacherOffloader
from megadistill.models.megatron.replica import STUDENT, EngineReplica, Models, notes_rank_on_error
from megadistill.models.megatron.rounding import dither_master_weights
from megadistill.models.megatron.scoring import Scorable, check_request
from megadistill.models.megatron.timeouts import group_timeout, join_delay
from megadistill.models.megatron.training import Accepts, Student, require_finite
from megadistill.models.megatron.transport import ReplicaPeers
from megadistill.models.megatron.world import connect, disconnect, most_memory_gib, pick_device
from megadistill.types import (
    FloatArray,
    Int32Array,
    MicroBatch,
    Peers,
    Sample,
    ScoreRequest,
    StepResult,
    Switch,
    TokenScores,
    TokenSpan,
)

R = TypeVar("R")


class Engine:
    """The training engine: it scores with all models, and trains, exports and saves the student."""

    def __init__(self, config: RunConfig, *, trains: bool = True) -> None:
        """Connect to the other ranks, build all models, and load their Hugging Face weights.

        With `trains=False` there is no optimizer, so the engine cannot step or save. An unsupported
        layout, precision or model raises `ValueError` before any large allocation.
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
        student, self._spec = load_student(config, vocab_size, self.world)
        self._student = Student(student.model, config.optimizer, self.world, trains=trains)
        if trains and config.optimizer.rounding == "stochastic":
            dither_master_weights(self._student, config.seed)
        self._offloader = TeacherOffloader(self.world.device)
        if config.student.offload:
            self._offloader.park(STUDENT, student.model, self._student.drop_gradients)
        teachers = load_teachers(config, student, self._offloader)
        self._scorables: dict[str, Scorable] = {STUDENT: student, **teachers}
        self._saving: Saving | None = None
        self.scores_fp8 = config.checks.fp8_scores and any(
            precision_of(config, model).startswith("fp8")
            for model in (config.student, *config.trainer_teachers.values())
        )
        """Whether FP8 models also score in FP8. False if the run has no FP8 model."""
        self.replica = self.replica_over(ReplicaPeers(self.world))
        """This rank's data-parallel replica, which works on its own share of a batch."""

    def replica_over(self, peers: Peers) -> EngineReplica:
        """Return this rank's replica, connected to `peers`, which a benchmark may simulate.

        Losses and gradients are always summed over the real ranks.
        """
        models = Models(
            student=self._student,
            spec=self._spec,
            offloader=self._offloader,
            scorable=self._scorable,
            rules=lambda: self._rules,
        )
        return EngineReplica(models, peers)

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
    def score(self, model: str, spans: Sequence[TokenSpan]) -> list[FloatArray]:
        """Compute the fp32 log-probs of each span's scored tokens under `student` or a teacher.

        The result follows the order of `spans` and is equal on every rank. Raises `ValueError` for
        an unknown model or a span that scores its first token.
        """
        return [scores.logprobs_R for scores in self.read(model, spans, ScoreRequest())]

    @notes_rank_on_error
    def read(
        self,
        model: str,
        spans: Sequence[TokenSpan],
        request: ScoreRequest,
        ids: Sequence[Int32Array] | None = None,
    ) -> list[TokenScores]:
        """Compute what `request` asks for at each span's scored tokens, plus log-probs at `ids`.

        The result follows the order of `spans` and is equal on every rank. It is fp32, except that
        hidden states keep the model's dtype.
        """
        check_request(self._scorable(model), spans, request, ids)
        own = self._own_indices(spans)
        own_ids = None if ids is None else _pick(ids, own)
        scores = self.replica.read(model, _pick(spans, own), request, own_ids, whole_hidden=True)
        return self._in_batch_order(own, scores)

    @notes_rank_on_error
    def prefetch(self, model: str) -> None:
        """Start copying a teacher to the GPU, so that the copy overlaps with training."""
        if not self.config.student.offload:  # Otherwise the teacher would evict the student.
            self._offloader.prefetch(self._scorable(model).model)

    @notes_rank_on_error
    def make_room(self) -> None:
        """Free the GPU memory of teachers and gradients for colocated engines.

        Teachers return when they next score, and the next step reallocates the gradients.

        Must be called on all ranks.
        """
        self._offloader.leave()
        self._student.drop_gradients()
        self.world.release_memory()

    def switches(self) -> list[Switch]:
        """Return the copies of models to this rank's device since the last call, in order."""
        return self._offloader.switches()

    @notes_rank_on_error
    def divergences(
        self, student: str, teacher: str, spans: Sequence[TokenSpan]
    ) -> tuple[FloatArray, FloatArray]:
        """Compute each span's mean KL(teacher || student) and KL(student || teacher).

        Both cover the full vocabulary, are fp32, and are equal on every rank. A span without scored
        tokens gets NaN.
        """
        own = self._own_indices(spans)
        means = np.column_stack(self.replica.divergences(student, teacher, _pick(spans, own)))
        rows = self._in_batch_order(own, means.tolist())
        forward_kl, reverse_kl = np.array(rows, dtype=np.float32).reshape(-1, 2).T.copy()
        return forward_kl, reverse_kl

    @notes_rank_on_error
    def token_divergences(
        self, student: str, teacher: str, spans: Sequence[TokenSpan]
    ) -> list[FloatArray]:
        """Compute both KLs and sum_v min(student, teacher) per token: fp32 `[R, 3]` per span."""
        own = self._own_indices(spans)
        tables = self.replica.token_divergences(student, teacher, _pick(spans, own))
        return self._in_batch_order(own, tables)

    @notes_rank_on_error
    def step(
        self,
        samples: Sequence[Sample],
        loss: Loss,
        *,
        learning_rate: float,
        accepts: Accepts = require_finite,
    ) -> StepResult:
        """Take one optimizer step on the sum of `loss` over all rows of all samples.

        The micro-batches' `sample_ids` index `samples`. The returned numbers are sums over all
        ranks and are equal on every rank. The weights change only if `accepts` approves the loss
        and the gradient norm; the default raises `FloatingPointError` if either is not finite.
        Raises `ValueError` if there are no samples or their token weights have the wrong length.
        """
        own = self._own_sample_indices(samples)
        result = self.replica.step(
            _pick(samples, own), _reindexed(loss, own), learning_rate=learning_rate, accepts=accepts
        )
        if LOGPROBS not in result.metrics:
            return result
        return replace(result, logprobs=self._in_batch_order(own, result.logprobs))

    @notes_rank_on_error
    def sketch(self, samples: Sequence[Sample], loss: Loss, *, exact: bool = False) -> FloatArray:
        """Return a CountSketch of the gradient of `loss`, or the full gradient if `exact`.

        The result is fp32, equal on every rank, and independent of the layout up to rounding.
        Sketches approximately preserve the gradients' norms and dot products. The weights do not
        change. Raises `FloatingPointError` if the gradient is not finite.
        """
        own = self._own_sample_indices(samples)
        return self.replica.sketch(_pick(samples, own), _reindexed(loss, own), exact=exact)

    def gradients(self, samples: Sequence[Sample], loss: Loss) -> Iterator[tuple[str, Tensor]]:
        """Yield the fp32 gradient of `loss` like `hf_tensors`. Every rank must exhaust it."""
        own = self._own_sample_indices(samples)
        self.replica.compute_gradient(_pick(samples, own), _reindexed(loss, own))
        return export.hf_tensors(self._student.whole_gradients(), self._spec, self.world)

    @notes_rank_on_error
    def measure(self, samples: Sequence[Sample], loss: Loss) -> dict[str, float]:
        """Compute the named sums that `step` would report for `loss`, without training."""
        own = self._own_sample_indices(samples)
        return self.replica.measure(_pick(samples, own), _reindexed(loss, own))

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
        """Start writing the weights, optimizer, RNG states and JSON `extra` to `directory`.

        Rank 0's arguments are used, and all ranks must be able to reach the directory. This first
        waits for the previous checkpoint.
        """
        self.await_save(wait=True)
        self._saving = Saving(checkpoint.plan(self._student, directory, extra), complete)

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
        return checkpoint.load(self._student, directory)

    @notes_rank_on_error
    def broadcast(self, value: R) -> R:
        """Return rank 0's `value` on every rank. The other ranks' arguments are ignored.

        They wait for rank 0 on the host. Rank 0 may return before they arrive.
        """
        values = [value]
        self.world.await_first()
        dist.broadcast_object_list(values, src=0)
        return values[0]

    @notes_rank_on_error
    def join(self, values: Sequence[R]) -> list[R]:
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

    @property
    def _rules(self) -> PackingRules:
        return packing_rules(self.config, self._specs, self.world)

    def _own_indices(self, spans: Sequence[TokenSpan]) -> list[int]:
        """Return this replica's share of a whole batch, which every rank checks first."""
        for span in spans:
            check_span(span)
        return shares(spans, self.replica.count, self._rules)[self.replica.index]

    def _own_sample_indices(self, samples: Sequence[Sample]) -> list[int]:
        """Return this replica's share of `samples`, which every rank checks first."""
        self.replica.check_samples(samples)
        return self._own_indices([sample.span for sample in samples])

    def _in_batch_order(self, own: Sequence[int], values: Sequence[R]) -> list[R]:
        """Join the replicas' `values` for their `own` indices into one list on every rank."""
        part = dict(zip(own, values, strict=True))
        parts = self.replica.peers.exchange(dict.fromkeys(range(self.replica.count), part))
        by_index = {index: value for other in parts.values() for index, value in other.items()}
        return [by_index[index] for index in range(len(by_index))]

    def _scorable(self, name: str) -> Scorable:
        if name not in self._scorables:
            raise ValueError(f"model: found {name!r}, expected one of {sorted(self._scorables)}")
        return replace(self._scorables[name], fp8=self.scores_fp8)


def _pick(items: Sequence[R], indices: Sequence[int]) -> list[R]:
    return [items[index] for index in indices]


def _reindexed(loss: Loss, own: Sequence[int]) -> Loss:
    """Make the `sample_ids` that `loss` sees index the whole batch, not the replica's share."""

    def on_whole_batch(
        head: VocabularyHead, hidden_WD: Tensor, batch: MicroBatch
    ) -> tuple[Tensor, Mapping[str, Tensor]]:
        return loss(head, hidden_WD, replace(batch, sample_ids=(*_pick(own, batch.sample_ids),)))

    return on_whole_batch
