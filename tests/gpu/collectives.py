"""How ranks wait for each other under NCCL's rules. Runs on each of two ranks."""

import time
from types import SimpleNamespace

import torch.distributed as dist

from megadistill.algorithms.peers import shared_errors
from megadistill.data.tokens.teacher_view import TeacherViews
from megadistill.trainer import teacher_noise
from megadistill.trainer.collect import OnPolicyCollector
from megadistill.trainer.draws import Draws
from megadistill.trainer.scoring import RolloutScorer
from tests.emulator.waiting import check_no_rank_waits
from tests.helpers.tiny import camopd_tree, decisions, make_config
from tests.trainer.test_collect import POOLS

SAMPLING_S = 1.0


def broadcast_to_late_rank(trainer):
    """Let rank 0 finish three broadcasts before rank 1 starts; return the values and leftover keys."""
    store = dist.distributed_c10d._get_default_store()
    if not trainer.is_writer:
        store.wait(["sent"])
    values = [trainer.broadcast((trainer.rank, number)) for number in range(3)]
    store.set("sent", "")
    return trainer.join([values]), [n for n in range(3) if store.check([f"meeting/{n}"])]


def waits_while_sampling(trainer):
    """Return what the emulator says about rank 1's GPU while rank 0 works, or its work's error."""

    def sample(*_arguments, seconds=SAMPLING_S):
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            check_no_rank_waits(1)
            time.sleep(0.05)
        raise RuntimeError("undisturbed")

    def in_shared_errors():
        with shared_errors(trainer.replica):
            if trainer.is_writer:
                sample(seconds=30)

    def before_barrier():
        try:
            if trainer.is_writer:
                sample()
        finally:
            trainer.barrier()

    sampler = SimpleNamespace(aside=sample, generate=sample) if trainer.is_writer else None
    own = {"trainer": trainer, "replica": trainer.replica}
    algorithm = decisions()
    scorer = RolloutScorer(algorithm=algorithm, views=TeacherViews(), **own)
    draws = Draws(algorithm, POOLS)
    collector = OnPolicyCollector(draws, scorer, {}, 1, sampler=sampler, fetcher=None)
    parts = SimpleNamespace(config=make_config(camopd_tree()), sampler=sampler, **own)
    ways = {
        "probes": lambda: collector.shard_aside(0, 1),
        "teacher noise": lambda: teacher_noise._sample(parts, POOLS["general"]),
        "barrier": before_barrier,
        "shared_errors": in_shared_errors,
    }
    found = {}
    for name, way in ways.items():
        errors = []
        try:
            way()
        except RuntimeError as error:
            errors.append(str(error))
        found[name] = trainer.join(errors)
    return found
