"""Compare the CPU time and memory of a run's last steps with those at step 100.

The real training loop trains a unigram model on two responses of four tokens per step, so that a
step is almost all host work. It scores, selects, guards, logs, evaluates and saves as usual. The
rollout engine is synthetic. Set TMPDIR to choose the file system.

CPU times depend on the machine's load. A second process therefore takes a new run's first 100
steps in lockstep with the long run's last 100.
"""

import argparse
import cProfile
import itertools
import logging
import math
import multiprocessing
import tempfile
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, cast
from unittest.mock import patch

import numpy as np
import torch

from megadistill.algorithms import Mopd
from megadistill.common.metrics import MetricWriter
from megadistill.config import RunConfig, parse
from megadistill.config.rollout import RolloutConfig
from megadistill.data.pools import PromptPool
from megadistill.data.prompt_table import PromptTable
from megadistill.data.tokens.teacher_view import TeacherViews
from megadistill.evaluate.heldout import Heldout
from megadistill.inference.rollout.pool.client import EnginePool
from megadistill.inference.rollout.pool.fetcher import Fetcher
from megadistill.inference.rollout.pool.responses import held_of
from megadistill.inference.rollout.protocol import Order, Ticket, loaded
from megadistill.inference.rollout.sampler import Sampler
from megadistill.inference.weight_sync.broadcast import Sent
from megadistill.inference.weight_sync.checksum import checksum
from megadistill.launch.rundir import RunDir
from megadistill.models.megatron.trainer import MegatronTrainer
from megadistill.trainer import loop
from megadistill.trainer.collect import OnPolicyCollector
from megadistill.trainer.deadline import Plan
from megadistill.trainer.draws import Draws
from megadistill.trainer.parts import TrainerParts
from megadistill.trainer.planning.utilisation import Utilisation
from megadistill.trainer.rollout_log import open_rollout_log
from megadistill.trainer.scoring import RolloutScorer
from megadistill.trainer.state import RunState
from megadistill.types import Prompt, Rollout
from tools.bench.scale import cases
from tools.bench.scale.cases import MODEL_VOCABULARY, POOL, Case
from tools.bench.scale.meters import resident_mib
from tools.bench.unigram import UnigramTrainer

CASE = Case(loss="sampled", mean_tokens=4, prompt_tokens=4, hidden_size=16, model="tiny")
BASELINE_STEP = 100
WINDOW = 80
"""The number of final steps over which the median CPU time is taken."""


class RandomResponses(EnginePool):
    """A pool in this process that samples uniformly, as the untrained model nearly does."""

    def __init__(self, config: RolloutConfig) -> None:
        super().__init__((), config)
        self._held: dict[int, Rollout] = {}
        self._keys = itertools.count()

    def sample(
        self,
        orders: Sequence[Order],
        version: int,
        finished: Callable[[int, Ticket], bool],
        **_: Any,
    ) -> dict[int, Ticket]:
        tickets = {}
        for index, order in enumerate(orders):
            rollout = _respond(cast(Prompt, loaded(order.source)), order.seed, version)
            header = held_of(rollout).model_copy(update={"key": next(self._keys)}).header(index)
            self._held[header.key] = rollout
            tickets[index] = Ticket.held(0, header, pool=order.pool, prompt_id=order.prompt_id)
            finished(index, tickets[index])
        return tickets

    def fetch(self, tickets: Sequence[Ticket]) -> list[Rollout]:
        return [self._held.pop(ticket.key) for ticket in tickets]

    def stream(self, version: int, tensors: Iterable[tuple[str, torch.Tensor]]) -> Sent:
        return Sent(num_bytes=0, checksum=checksum(tensors))


class StepMeter:
    """The measurements at the end of a run, whose last steps are in lockstep with another run's."""

    def __init__(self, num_steps: int, other_run: Connection) -> None:
        self.figures: tuple[float, ...] = ()
        """The CPU milliseconds and the function calls of a step, and the memory in MiB."""
        self._num_steps = num_steps
        self._other_run = other_run
        self._cpu_s: list[float] = []
        self._profile = cProfile.Profile()

    def after_step(self, step: int) -> None:
        steps_left = self._num_steps - step
        if step % 1000 == 0:
            print(f"step {step:,}: {resident_mib():.1f} MiB", flush=True)
        if steps_left >= BASELINE_STEP:
            return
        self._profile.disable()
        self._cpu_s.append(time.process_time())
        self._other_run.send(None)
        self._other_run.recv()
        if steps_left == 2:  # The next step neither evaluates nor saves.
            self._profile.enable()
        if steps_left == 0:
            cpu_ms = 1000 * float(np.median(np.diff(self._cpu_s)[-WINDOW:]))
            calls = sum(entry.callcount for entry in self._profile.getstats())
            self.figures = (cpu_ms, calls, resident_mib())


def main() -> None:
    """Train both runs, and print a Markdown table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=10_000)
    parser.add_argument(
        "--megatron",
        action="store_true",
        help="train a one-layer Llama on Megatron-Core, which is slower",
    )
    options = parser.parse_args()
    if options.steps < BASELINE_STEP:
        parser.error(f"--steps must be at least {BASELINE_STEP}")
    logging.disable(logging.WARNING)
    processes = multiprocessing.get_context("fork")
    to_short, to_long = processes.Pipe()

    def train_short_run() -> None:
        to_short.close()  # Each run must notice if the other one fails.
        to_long.send(_measure(BASELINE_STEP, to_long, on_megatron=options.megatron))

    short_run = processes.Process(target=train_short_run)
    short_run.start()
    to_long.close()
    with to_short:
        late = _measure(options.steps, to_short, on_megatron=options.megatron)
        early = to_short.recv()
    short_run.join()
    print("| Step | CPU ms per step | Function calls per step | Memory MiB |")
    print("| --- | --- | --- | --- |")
    for step, (cpu_ms, calls, memory_mib) in ((BASELINE_STEP, early), (options.steps, late)):
        print(f"| {step:,} | {cpu_ms:.1f} | {calls:,} | {memory_mib:.1f} |")
    print(f"| Ratio | {' | '.join(f'{ratio:.2f}' for ratio in np.divide(late, early))} |")


def _measure(num_steps: int, other_run: Connection, *, on_megatron: bool) -> tuple[float, ...]:
    meter = StepMeter(num_steps, other_run)
    log_step = loop.log_step

    def log_and_measure(parts: TrainerParts, plan: Plan, *arguments: Any) -> None:
        log_step(parts, plan, *arguments)
        meter.after_step(plan.step)

    with (
        tempfile.TemporaryDirectory(prefix="megadistill-long-run-") as folder,
        closing(_parts(Path(folder), num_steps, on_megatron=on_megatron)) as parts,
        patch.object(loop, "log_step", log_and_measure),
    ):
        loop.train(parts, RunState())
    return meter.figures


def _respond(prompt: Prompt, seed: int, version: int) -> Rollout:
    ids_R = np.random.default_rng(seed).integers(MODEL_VOCABULARY, size=CASE.mean_tokens)
    return Rollout(
        prompt=prompt,
        response_ids_R=ids_R.astype(np.int32),
        logprobs_R=np.full(len(ids_R), -math.log(MODEL_VOCABULARY), dtype=np.float32),
        policy_version=version,
        finish_reason="stop",
    )


def _config(folder: Path, num_steps: int) -> RunConfig:
    branch = {"pool": POOL, "teacher": "teacher", "role": "preserve"}
    settings = cases.run_config(CASE, folder).model_dump(mode="json", exclude_unset=True)
    changes = {
        "steps": num_steps,
        "precision": "fp32",
        "teachers": {"teacher": {"path": str(folder / "teacher")}},
        "algorithm": {"kind": "mopd", "branches": {POOL: branch}},
        "batch": {"size": 2, "micro_batch_tokens": 32},
        "rollout": {"max_tokens": CASE.max_tokens},
        "parallel": {"threads": 1, "recompute": "none"},
        "checks": settings["checks"] | {"max_spike": 20, "max_skipped_steps": 2},
        "evaluate": {
            "every": 100,
            "heldout": {POOL: {"pool": POOL, "teacher": "teacher", "max_tokens": CASE.max_tokens}},
        },
        "checkpoint": {"every": 1000, "export": False},
    }
    return parse(RunConfig, settings | changes)


def _parts(folder: Path, num_steps: int, *, on_megatron: bool) -> TrainerParts:
    """Connect the components as `setup.assemble` does, without a tokenizer or startup checks."""
    cases.write_model(CASE, folder / "model")
    cases.write_model(CASE, folder / "teacher", seed=1)
    cases.write_prompts(CASE, folder / "prompts.arrow")
    config = _config(folder, num_steps)
    assert config.rollout is not None
    run = RunDir.of(config)
    run.create(config)
    trainer = (
        MegatronTrainer(config)
        if on_megatron
        else cast(MegatronTrainer, UnigramTrainer(MODEL_VOCABULARY))
    )
    replica = trainer.replica
    algorithm = Mopd.of(config, {})
    prompts = PromptTable.open(POOL, folder / "prompts.arrow")
    pools = {POOL: PromptPool(name=POOL, train=prompts, heldout=[], num_dropped=0, seed=0)}
    engines = RandomResponses(config.rollout)
    fetcher = cast(Fetcher, engines)
    draws = Draws(algorithm, pools)
    sampler = Sampler(engines, config.rollout, draws.sampled_branches, seed=0, num_steps=num_steps)
    scorer = RolloutScorer(
        algorithm=algorithm, trainer=trainer, replica=replica, views=TeacherViews()
    )
    texts = [_respond(prompts[index], index, 0).span for index in range(2)]
    return TrainerParts(
        run=run,
        config=config,
        trainer=trainer,
        algorithm=algorithm,
        collector=OnPolicyCollector(draws, scorer, {}, 1, sampler=sampler, fetcher=fetcher),
        sampler=sampler,
        fetcher=fetcher,
        heldout=Heldout(texts={POOL: texts}, teachers={POOL: "teacher"}),
        metrics=MetricWriter(run.metrics_file, config.log, config.name, 0),
        utilisation=Utilisation(config, trainer.size, gpu=False),
        rollout_log=open_rollout_log(run, replica),
    )


if __name__ == "__main__":
    main()
