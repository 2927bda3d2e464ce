"""Measure how busy a rollout engine is while tools are slow, and what it prefills again.

    python -m tools.bench trajectories [--prompts 32 16] [--slots 16] [--tool-s 1]

A vLLM engine on one CPU thread runs behind the real server. It samples one batch of single turns,
and then the same prompts as trajectories, with each dispatch mode. The slow tool is a text `step`,
so that the number of waits does not depend on whether a small model writes valid calls.

- busy: the fraction of the batch's time that is spent in vLLM's steps; relative: that fraction
  divided by the one for single turns.
- again: the tokens that vLLM's scheduler computed beyond one pass over each sequence; no cache:
  the same count if every turn were prefilled from its start.
- core: the engine's CPU time per second of its steps. Well below 100%, other processes are slowing
  it down, which makes tools easier to hide. Divide `--tool-s` by it to compensate.
- hash: a checksum of all tokens and log-probs. With round robin, `--tool-s` must not change it.
"""

import argparse
import itertools
import os
import secrets
import threading
import time
import zlib
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch

from megadistill.config import RunConfig, parse
from megadistill.data.tokens.tokenizer import generation_ids
from megadistill.inference.rollout import wire
from megadistill.inference.rollout.pool.client import EnginePool
from megadistill.inference.rollout.pool.connection import Connection
from megadistill.inference.rollout.protocol import Order
from megadistill.inference.rollout.server.serve import EngineServer
from megadistill.inference.rollout.vllm_server import LOCALHOST, start_engine
from megadistill.models.tokenizers import load_tokenizer
from megadistill.types import ChatOptions, Prompt, Rollout

BRANCH = "game"
TOPICS = ("rivers", "bread", "trains", "owls", "chess", "winter", "music", "glass")
REPLY_TOKENS = 32
"""The room for one reply, including the chat template's tokens."""


@dataclass(slots=True)
class Meter:
    """The work of an engine so far."""

    step_s: float = 0.0
    cpu_s: float = 0.0
    num_computed_tokens: int = 0

    def attach(self, engine: Any) -> None:  # A `VllmEngine`, whose methods are replaced.
        """Time the engine's steps, and count the tokens that vLLM schedules."""
        scheduler = engine._engine.engine_core.engine_core.scheduler
        step = engine.step
        schedule = scheduler.schedule

        def timed_step() -> object:
            start = time.perf_counter()
            cpu_start = time.thread_time()
            reports = step()
            self.cpu_s += time.thread_time() - cpu_start
            self.step_s += time.perf_counter() - start
            return reports

        def counted_schedule(*arguments: object) -> object:
            output = schedule(*arguments)
            self.num_computed_tokens += output.total_num_scheduled_tokens
            return output

        engine.step = timed_step
        scheduler.schedule = counted_schedule


def run_config(options: argparse.Namespace) -> RunConfig:
    """Build a run whose only branch plays the slow game."""
    environment = {
        "import_path": "tools.bench.slow_game:SlowGame",
        "max_turns": options.turns,
        "max_turn_tokens": options.turn_tokens,
    }
    branch = {"pool": BRANCH, "teacher": "same", "role": "recover", "environment": environment}
    pool = {"sources": [{"kind": "packaged", "name": "general"}]}
    max_tokens = options.turns * (options.turn_tokens + REPLY_TOKENS)
    tree = {
        "name": "trajectories",
        "steps": 1,
        "device": "cpu",
        "precision": "bf16",
        "student": {"path": options.model},
        "teachers": {"same": {"path": options.model}},
        "algorithm": {"kind": "mopd", "branches": {BRANCH: branch}},
        "data": {"max_prompt_tokens": 128, "pools": {BRANCH: pool}},
        "rollout": {"max_tokens": max_tokens, "max_num_seqs": options.slots},
    }
    return parse(RunConfig, tree)


def make_prompts(model: str, count: int) -> list[Prompt]:
    """Build prompts that differ early, so that none finds another's tokens in the cache."""
    tokenizer = load_tokenizer(model)
    prompts = []
    for number, topic in zip(range(count), itertools.cycle(TOPICS)):
        messages = (
            {"role": "system", "content": f"This is conversation {number}."},
            {"role": "user", "content": f"Write one short sentence about {topic}."},
        )
        ids = tuple(generation_ids(messages, tokenizer, ChatOptions()))
        prompts.append(Prompt(id=str(number), pool=BRANCH, messages=messages, token_ids=ids))
    return prompts


def earlier_tokens(rollout: Rollout) -> int:
    """Count the tokens that had been computed before each turn, summed over the turns."""
    sampled_R = rollout.sampled_R
    if sampled_R is None:
        return 0
    turn_ends = np.flatnonzero(sampled_R[:-1] & ~sampled_R[1:])
    return int((len(rollout.prompt.token_ids) + turn_ends).sum())


def measure(
    name: str, pool: EnginePool, meter: Meter, orders: Sequence[Order], baseline: float | None
) -> float:
    """Sample one batch, print its figures, and return the engine's busy fraction."""
    before = replace(meter)
    start = time.perf_counter()
    tickets = pool.sample(orders, 0, lambda *_: False)
    seconds = time.perf_counter() - start
    rollouts = pool.fetcher.fetch([tickets[index] for index in sorted(tickets)])
    for rollout in rollouts:
        if rollout.episode and rollout.episode.error:
            raise RuntimeError(rollout.episode.error)
    step_s = meter.step_s - before.step_s
    busy = step_s / seconds
    num_computed = meter.num_computed_tokens - before.num_computed_tokens
    num_needed = sum(ticket.num_tokens - 1 for ticket in tickets.values())
    data = b"".join(one.response_ids_R.tobytes() + one.logprobs_R.tobytes() for one in rollouts)
    print(
        f"{len(orders)} prompts, {name}: {seconds:.1f} s, busy {busy:.1%}, relative "
        f"{busy / (baseline or busy):.1%}, computed {num_computed}, again "
        f"{num_computed - num_needed}, no cache {sum(map(earlier_tokens, rollouts))}, core "
        f"{(meter.cpu_s - before.cpu_s) / step_s:.0%}, load {os.getloadavg()[0]:.1f}, "
        f"hash {zlib.crc32(data):08x}",
        flush=True,
    )
    return busy


def compare(pool: EnginePool, meter: Meter, count: int, options: argparse.Namespace) -> None:
    """Measure `count` prompts as single turns, and then as trajectories."""
    prompts = make_prompts(options.model, count)
    singles = [
        Order(source=prompt, seed=seed, max_tokens=options.turn_tokens)
        for seed, prompt in enumerate(prompts)
    ]
    baseline = measure("single turns", pool, meter, singles, None)
    episode = wire.EpisodeStart(branch=BRANCH, seed=0)
    for tool_s in options.tool_s:
        row = {"tool_s": tool_s, "num_turns": options.turns}
        orders = [
            Order(source=replace(prompt, columns=row), seed=seed, episode=episode)
            for seed, prompt in enumerate(prompts)
        ]
        for name, dispatch in (("round robin", "round_robin"), ("queue", "queue")):
            dealt = replace(pool, config=pool.config.model_copy(update={"dispatch": dispatch}))
            measure(f"{name}, {tool_s:g} s tools", dealt, meter, orders, baseline)


def main() -> None:
    """Start an engine in this process, and measure each batch size."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--prompts", type=int, nargs="+", default=[32, 16], help="batch sizes")
    parser.add_argument("--slots", type=int, default=16, help="rollout.max_num_seqs")
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--turn-tokens", type=int, default=32, help="the limit of one turn")
    parser.add_argument("--tool-s", type=float, nargs="+", default=[1.0], help="seconds per reply")
    options = parser.parse_args()
    config = run_config(options)
    assert config.rollout is not None
    torch.set_num_threads(1)
    engine = start_engine(config)
    meter = Meter()
    meter.attach(engine)
    token = secrets.token_hex(16)
    server = EngineServer(engine, token, LOCALHOST)
    threading.Thread(target=server.work, daemon=True).start()
    address = wire.EngineAddress(host=LOCALHOST, port=server.server_port, node="local")
    pool = EnginePool((Connection(index=0, address=address, token=token),), config.rollout)
    for count in options.prompts:
        compare(pool, meter, count, options)


if __name__ == "__main__":
    main()
    os._exit(0)  # As the engine's own process does, skip the slow teardown of vLLM.
