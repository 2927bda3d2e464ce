"""What a rank holds while its replica works on its own share. Runs in the spawned processes."""

import ctypes
import gc
from dataclasses import replace
from functools import partial
from unittest.mock import patch

import numpy as np
import torch

from megadistill.algorithms.losses import full_vocabulary, top_k
from megadistill.config.schema import ModelConfig
from megadistill.models.megatron import scoring, transport
from megadistill.models.megatron.replica import STUDENT
from megadistill.models.megatron.trainer import MegatronTrainer
from megadistill.types import Sample, ScoreRequest
from tests.models.megatron.depths import models_for
from tests.models.megatron.ranks import run_config
from tests.models.megatron.reference import random_spans
from tests.models.megatron.worlds import renew_world

LENGTH = 257
NUM_SPANS = 10
"""The spans of each replica. Each fills a micro-batch."""
K = 32
LOSSES = {
    "full vocabulary": (ScoreRequest(hidden=True), partial(full_vocabulary, divergence="jsd")),
    "top k": (ScoreRequest(top_k=K), top_k),
}


class MallocStatistics(ctypes.Structure):
    """glibc's `struct mallinfo2`."""

    NAMES = "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost"
    _fields_ = [(name, ctypes.c_size_t) for name in NAMES.split()]


def host_bytes():
    """Return the bytes that are allocated now, by NumPy, torch or anyone else."""
    mallinfo2 = ctypes.CDLL(None).mallinfo2
    mallinfo2.restype = MallocStatistics
    statistics = mallinfo2()
    return statistics.uordblks + statistics.hblkhd


def open_trainer(directory, layout):
    teachers = {"wide": ModelConfig(path=str(directory / "wide"))}
    return MegatronTrainer(run_config(directory / "shallow", layout, teachers=teachers))


def distill(trainer, name, num_spans, look=lambda: None):
    """Score and train on the replica's own spans, calling `look` at every micro-batch."""
    request, loss = LOSSES[name]
    replica = trainer.replica
    spans = random_spans([LENGTH] * num_spans, seed=replica.index)
    samples = []
    for span, scores in zip(spans, replica.read("wide", spans, request), strict=True):
        weights_R = np.full(span.num_scored, 1e-3, np.float32)
        sample = Sample(span=span, weights_R=0 * weights_R, divergence_weights_R=weights_R)
        samples.append(
            replace(sample, teacher="wide", hidden_RD=scores.hidden_RD, top_k=scores.top_k)
        )

    def watched(*arguments):
        look()
        return loss(*arguments)

    replica.step(replica.rebalance(samples).samples, watched, learning_rate=1e-3)


def compare_models(trainer, num_spans, look):
    """Compute divergences with room for the states of one span, calling `look` at each."""
    compare = scoring._compare

    def watched(*arguments):
        look()
        return compare(*arguments)

    with patch.multiple(scoring, _compare=watched, MAX_HELD_ELEMENTS=1):
        trainer.replica.divergences(STUDENT, "wide", random_spans([LENGTH] * num_spans))


def host_growth(directory, layout):
    """Return each job's host bytes per scored token of the replica, on the rank with the most."""
    trainer = open_trainer(models_for(directory, layout), layout)
    jobs = {name: partial(distill, trainer, name) for name in LOSSES}
    jobs["divergences"] = partial(compare_models, trainer)
    (span,) = random_spans([LENGTH])

    def peak(job, num_spans):
        seen = []
        job(num_spans, lambda: (gc.collect(), seen.append(host_bytes())))
        return max(seen)

    found = {"hidden size": trainer._scorable("wide").model.config.hidden_size}
    gc.collect()
    gc.freeze()  # This makes it cheap to collect garbage before every measurement.
    for name, job in jobs.items():
        peak(job, 1)  # The first call allocates workspaces.
        # The median ignores a one-time allocation, such as a growing cache, in one of the pairs.
        pairs = [(peak(job, 2), peak(job, NUM_SPANS)) for _ in range(3)]
        growth = np.median([many - few for few, many in pairs])
        found[name] = max(trainer.join([growth / ((NUM_SPANS - 2) * span.num_scored)]))
    gc.unfreeze()
    trainer.close()
    renew_world()
    return found


def device_peaks(trainer):
    """Return each loss's peak device bytes for two micro-batches, and for four.

    The emulator's collectives run in Gloo's threads, which may release a tensor only after
    the next operations have run. That can only raise a peak, so each is the lowest of three.
    """

    def peak(name, num_spans):
        torch.cuda.reset_peak_memory_stats()
        distill(trainer, name, num_spans)
        return torch.cuda.max_memory_allocated()

    return {
        name: [min(peak(name, num_spans) for _ in range(3)) for num_spans in (2, 4)]
        for name in LOSSES
    }


def parcel(sender, receiver):
    """Return a value with every kind of array that samples and rollouts hold, or nothing."""
    size = 37 * sender + 11 * receiver
    table = np.arange(6 * size, dtype=np.uint16).reshape(size, 6) + sender
    states = torch.arange(3.0 * size).view(size, 3).bfloat16() - receiver
    return {"table": table, "columns": table[:, :2], "states": states, "none": states[:, :0]}


def transfers(trainer):
    """Return whether values arrive intact in slabs that are smaller than their arrays."""
    replica = trainer.replica
    others = range(replica.count)

    def intact(found, expected):
        arrays = all(np.array_equal(found[k], expected[k]) for k in ("table", "columns"))
        return arrays and all(found[k].equal(expected[k]) for k in ("states", "none"))

    with patch.object(transport, "SLAB_BYTES", 100):
        received = replica.peers.exchange({to: parcel(replica.index, to) for to in others})
        shared = replica.share(parcel(replica.index, 5) if replica.is_leader else None)
    leaders = replica.gather(trainer.rank)
    checks = {
        "exchange": all(intact(received[i], parcel(i, replica.index)) for i in others),
        "share": intact(shared, parcel(replica.index, 5)),
        "gather": leaders == trainer.join([trainer.rank] * replica.is_leader) and leaders[0] == 0,
    }
    return {name: all(trainer.join([passed])) for name, passed in checks.items()}


def in_layout(directory, layout, *jobs):
    """Return the results of `jobs` on one trainer."""
    trainer = open_trainer(directory, layout)
    results = [job(trainer) for job in jobs]
    trainer.close()
    renew_world()
    return results
