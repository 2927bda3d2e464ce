"""One measured trainer rank, which runs the real training loop in a process of its own."""

import logging
import os
import time
from dataclasses import dataclass
from functools import partial
from multiprocessing.synchronize import Semaphore
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch.distributed as dist

from megadistill.algorithms import Mopd
from megadistill.common.metrics import MetricWriter
from megadistill.data.pools import PromptPool
from megadistill.data.prompt_table import PromptTable
from megadistill.data.tokens.teacher_view import TeacherViews
from megadistill.inference.rollout.pool.client import EnginePool
from megadistill.inference.rollout.pool.fetcher import Fetcher
from megadistill.launch.rundir import RunDir
from megadistill.models.megatron import batches, schedule
from megadistill.models.megatron.trainer import MegatronTrainer
from megadistill.trainer import loop, rollout_log, setup
from megadistill.trainer.collect import OnPolicyCollector
from megadistill.trainer.draws import Draws
from megadistill.trainer.parts import TrainerParts
from megadistill.trainer.planning.utilisation import Utilisation
from megadistill.trainer.scoring import RolloutScorer
from megadistill.trainer.state import RunState
from tools.bench.scale import peers
from tools.bench.scale.cases import POOL, STEPS, Case
from tools.bench.scale.meters import CpuTimer, PeakMemory
from tools.bench.scale.outputs import use_synthetic_outputs


@dataclass(frozen=True, slots=True, kw_only=True)
class Usage:
    """What one rank needed."""

    rank: int
    host_s: float
    """CPU seconds per step in all threads, without the model and without merging the log."""
    merge_s: float
    """CPU seconds of one merge of the rollout log, in the background. 0 if it had no turn."""
    peak_mib: float
    """Peak memory above `baseline_mib`, including that of a merge."""
    baseline_mib: float
    """Anonymous memory of the interpreter, the libraries and the model."""


def measure(case: Case, folder: Path, rank: int, wanted: Semaphore) -> Usage:
    """Train for `STEPS` steps. This patches the package, so the process must exit afterwards."""
    logging.disable(logging.WARNING)
    run = RunDir(folder / "run")
    unmeasured = CpuTimer()
    peer_parts = CpuTimer()
    packing = CpuTimer()
    merging = CpuTimer()
    trainer = _trainer(case, run, rank, unmeasured)
    if case.model == "synthetic":
        use_synthetic_outputs(case, unmeasured)
    else:  # The schedule packs each micro-batch as it needs it, which is host work.
        patch.object(schedule, "_run", unmeasured(schedule._run)).start()
        patch.object(batches.MicroBatches, "_pack", packing(batches.MicroBatches._pack)).start()
    if case.peers == "synthetic" and rank:
        peers.merge_first_step(case, trainer.replica.index, peer_parts)
    patch.object(rollout_log, "_merge", merging(rollout_log._merge)).start()
    # These depend on the size of the model, and not on the batch.
    for name in ("sync_weights", "save", "finish"):
        patch.object(loop, name, lambda *_, **__: {}).start()

    memory = PeakMemory()
    start_s = time.process_time()
    loop.train(_parts(case, run, trainer, wanted), RunState())
    seconds = time.process_time() - start_s
    seconds += packing.seconds - unmeasured.seconds - peer_parts.seconds - merging.seconds
    usage = Usage(
        rank=rank,
        host_s=seconds / STEPS,
        merge_s=merging.seconds,
        peak_mib=memory.mib(),
        baseline_mib=memory.baseline_mib,
    )
    trainer.barrier()
    return usage


def _trainer(case: Case, run: RunDir, rank: int, unmeasured: CpuTimer) -> MegatronTrainer:
    folder = run.path.parent
    if case.peers == "real":
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        store = dist.FileStore(str(folder / "rendezvous"), case.num_ranks)  # type: ignore[attr-defined]
        dist.init_process_group("gloo", store=store, rank=rank, world_size=case.num_ranks)
        return MegatronTrainer(run.load_config())
    peers.join_fake_group(case, rank)
    trainer = MegatronTrainer(run.load_config())
    others = peers.SyntheticPeers(case, trainer, unmeasured)
    trainer.replica = trainer.replica_over(others)
    patch.object(trainer.replica, "rebalance", others.rebalance).start()
    tape: Any = (folder / "broadcasts").open("rb" if rank else "wb")
    broadcast = peers.replay_broadcast if rank else peers.record_broadcast
    patch.object(trainer, "broadcast", partial(broadcast, tape)).start()
    return trainer


def _parts(case: Case, run: RunDir, trainer: MegatronTrainer, wanted: Semaphore) -> TrainerParts:
    """Connect the components as `setup.assemble` does, without a tokenizer or startup checks."""
    config = trainer.config
    assert config.rollout is not None
    algorithm = Mopd.of(config, {})
    prompts = PromptTable.open(POOL, run.path.parent / "prompts.arrow")
    pool = PromptPool(name=POOL, train=prompts, heldout=[], num_dropped=0, seed=0)
    draws = Draws(algorithm, {POOL: pool})
    fetcher = Fetcher.connect(run, config.rollout)
    metrics = None
    sampler = None
    if trainer.is_writer:
        metrics = MetricWriter(run.metrics_file, config.log, config.name, 0)
        sampler = setup._sampler(EnginePool.connect(run, config.rollout), trainer, draws)
        take_tickets = sampler.take_tickets

        def take_next_chunk(step: int) -> Any:
            wanted.release()
            return take_tickets(step)

        patch.object(sampler, "take_tickets", take_next_chunk).start()
    replica = trainer.whole_batch if case.whole_batch else trainer.replica
    scorer = RolloutScorer(
        algorithm=algorithm, trainer=trainer, replica=replica, views=TeacherViews()
    )
    collector = OnPolicyCollector(draws, scorer, {}, 1, sampler=sampler, fetcher=fetcher)
    return TrainerParts(
        run=run,
        config=config,
        trainer=trainer,
        algorithm=algorithm,
        collector=collector,
        sampler=sampler,
        metrics=metrics,
        utilisation=Utilisation(config, trainer.size, gpu=False),
        fetcher=fetcher,
        rollout_log=rollout_log.open_rollout_log(run, collector.replica),
    )
