"""Synthetic trainer ranks, against which one real rank runs.

PyTorch's fake process group gives the rank its place in the layout and completes its tensor
collectives at once. The other replicas answer with copies of this rank's own values, which it
unpickles as it would theirs. Network transfers are therefore not measured.
"""

import itertools
import json
import pickle
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO
from unittest.mock import patch

import numpy as np
import pyarrow as pa
import torch.distributed as dist
from torch.testing._internal.distributed.fake_pg import FakeStore

from megadistill.common.utils.signing import load_signed
from megadistill.data.batching import balance
from megadistill.data.batching.packing import num_inputs
from megadistill.models.megatron import transport
from megadistill.models.megatron.trainer import MegatronTrainer
from megadistill.trainer import rollout_log
from megadistill.types import Rebalanced, Sample
from tools.bench.scale.cases import Case
from tools.bench.scale.meters import CpuTimer


def join_fake_group(case: Case, rank: int) -> None:
    """Make this process `rank` of a job whose other ranks do not exist."""
    dist.init_process_group("fake", store=FakeStore(), rank=rank, world_size=case.num_ranks)
    new_group = dist.new_group

    def new_fake_group(ranks: Any = None, *_: Any, **__: Any) -> Any:
        return new_group(ranks)

    def all_gather_object(values: list[Any], value: Any, group: Any = None) -> None:
        pickled = pickle.dumps(value)
        values[:] = [pickle.loads(pickled) for _ in values]

    patch.object(dist, "new_group", new_fake_group).start()
    patch.object(dist, "all_gather_object", all_gather_object).start()


class SyntheticPeers:
    """The other replicas of a step with one branch. It implements `types.Peers`."""

    def __init__(self, case: Case, trainer: MegatronTrainer, unmeasured: CpuTimer) -> None:
        self.index = trainer.replica.index
        self.count = case.dp
        self.num_moved = 0
        """Samples that this replica has sent or received."""
        self._case = case
        self._world = trainer.world
        self._unmeasured = unmeasured
        self._random = np.random.default_rng(0)
        self._samples: Sequence[Sample] = ()
        self._incoming: dict[int, list[Sample]] = {}

    def rebalance(self, samples: Sequence[Sample]) -> Rebalanced:
        """Run the real rebalancing, and remember the samples, of which the peers send copies."""
        self._samples = samples
        try:
            return balance.rebalance(samples, self)
        finally:
            self._samples = ()

    def gather(self, value: Any) -> list[Any]:
        transport.share(value, self._world)
        with self._unmeasured:
            pickled = [pickle.dumps(part) for part in self._parts(value)]
        return [pickle.loads(part) for part in pickled]

    def exchange(self, outgoing: Mapping[int, Any]) -> dict[int, Any]:
        """Deliver what `gather` has planned. Arrays are copied once each way, as into a slab."""
        incoming, self._incoming = self._incoming, {}
        self.num_moved += sum(map(len, [*outgoing.values(), *incoming.values()]))
        for samples in outgoing.values():
            for sample in samples:
                _copy(sample)
        return {sender: [*map(_copy, samples)] for sender, samples in incoming.items()}

    def _parts(self, value: Any) -> list[Any]:
        """Return what each replica would pass to `gather`."""
        if self._samples:
            return self._sample_lengths(value)
        if not (isinstance(value, dict) and value and isinstance(next(iter(value)), int)):
            return [value] * self.count
        # The keys are positions in the batch, and the others hold the remaining ones.
        others = [index for index in range(self._case.responses) if index not in value]
        entries = list(zip(others, itertools.cycle(value.values())))
        parts = [dict(entries[peer :: self.count - 1]) for peer in range(self.count - 1)]
        return [*parts[: self.index], value, *parts[self.index :]]

    def _sample_lengths(self, own: list[int]) -> list[list[int]]:
        """Make up the peers' selections, and note which of their samples will arrive here."""
        lengths = [own] * self.count
        if self._case.selects:  # Like this one, each replica keeps a random 80% of its share.
            share = np.resize(self._random.permutation(own), self._case.responses // self.count)
            for peer in set(range(self.count)) - {self.index}:
                kept = self._random.random(len(share)) < len(own) / len(share)
                lengths[peer] = share[kept].tolist()
        by_length = {num_inputs(sample.span): sample for sample in self._samples}
        for (owner, index), receiver in sorted(balance.plan_moves(lengths).items()):
            if receiver == self.index:
                self._incoming.setdefault(owner, []).append(by_length[lengths[owner][index]])
        return lengths


def _copy(sample: Sample) -> Any:
    header, arrays = transport._encode(sample)
    pickled, _ = load_signed(header)
    return pickle.loads(pickled, buffers=[array.copy() for array in arrays])


def record_broadcast(tape: BinaryIO, value: Any) -> Any:
    """Stand in for `MegatronTrainer.broadcast` on rank 0, and keep the value for a later rank."""
    pickle.dump(value, tape)
    tape.flush()
    return value


def replay_broadcast(tape: BinaryIO, _: Any) -> Any:
    """Stand in for `MegatronTrainer.broadcast` on another rank, with the values that rank 0 recorded."""
    return pickle.load(tape)


def merge_first_step(case: Case, index: int, unmeasured: CpuTimer) -> None:
    """Give this replica the turn to merge the first step's log, with parts that copy its own."""
    write_parts = unmeasured(partial(_write_peer_parts, case, index))
    patch.object(rollout_log.RolloutLog, "_merges", lambda _, step: step == 1).start()
    patch.object(rollout_log, "_await_parts", write_parts).start()


def _write_peer_parts(case: Case, index: int, parts: Sequence[Path]) -> None:
    with pa.OSFile(str(parts[index])) as stream:
        reader = pa.ipc.open_file(stream, options=pa.ipc.IpcReadOptions(use_threads=False))
        own = set(json.loads(reader.schema.metadata[b"indices"]))
        others = [position for position in range(case.responses) if position not in own]
        rows = itertools.cycle(range(len(own)))
        for peer, part in enumerate([*parts[:index], *parts[index + 1 :]]):
            indices = others[peer :: len(parts) - 1]
            schema = reader.schema.with_metadata({"indices": json.dumps(indices)})
            with pa.ipc.new_file(str(part), schema) as writer:
                for row in itertools.islice(rows, len(indices)):
                    writer.write_batch(reader.get_batch(row))
