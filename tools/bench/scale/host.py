"""Measures the host seconds and memory of trainer ranks, case by case, and prints the tables."""

import json
import multiprocessing
import multiprocessing.connection
import tempfile
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict
from multiprocessing.process import BaseProcess
from multiprocessing.synchronize import Semaphore
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq

from megadistill.common.metrics import read_metrics
from megadistill.launch.rundir import RunDir
from tools.bench.scale import cases, engines, rank
from tools.bench.scale.cases import Case

PROCESSES = multiprocessing.get_context("fork")
"""Forking spares each rank its imports. This process must therefore not compute with PyTorch."""
START_TIMEOUT_S = 60

COLUMNS = (
    "Loss",
    "Responses x mean tokens",
    "TP x DP",
    "Peers",
    "Batch",
    "Host s, rank 0",
    "Host s, others",
    "Log merge s",
    "Peak MiB, rank 0",
    "Peak MiB, others",
)


def run(groups: Mapping[str, Sequence[Case]]) -> list[dict[str, Any]]:
    """Measure every case, print a Markdown table for each group, and return the raw figures."""
    results = []
    for title, group in groups.items():
        print(f"\n{title}\n\n| {' | '.join(COLUMNS)} |\n{'| --- ' * len(COLUMNS)}|", flush=True)
        for case in group:
            result = measure(case)
            print(f"| {' | '.join(_cells(case, result['ranks']))} |", flush=True)
            results.append({"group": title, **asdict(case), **result})
    return results


def measure(case: Case) -> dict[str, Any]:
    """Run a case, check that it processed its whole batch, and return each rank's usage.

    Real peers run together. With synthetic ones, rank 0 runs first, and then the leader of the last
    replica runs through the same steps. A replica's other ranks do a part of its leader's work.
    """
    with tempfile.TemporaryDirectory(prefix="megadistill-scale-") as name, ExitStack() as stack:
        folder = Path(name)
        _wait([_start(stack, _prepare, case, folder)])
        directory = RunDir(folder / "run")
        wanted = PROCESSES.Semaphore(0)
        listening = PROCESSES.Event()
        _start(stack, engines.serve, case, directory, wanted, listening)
        if not listening.wait(START_TIMEOUT_S):
            raise RuntimeError("The synthetic engines did not start; see the error above.")
        turns = [list(range(case.num_ranks))]
        if case.peers == "synthetic":
            turns = [[0], [case.num_ranks - case.tp]]
        for ranks in turns:
            _wait([_start(stack, _run_rank, case, folder, number, wanted) for number in ranks])
        num_logged = pq.read_metadata(directory.rollout_file(1)).num_rows
        if num_logged != case.responses:
            raise RuntimeError(f"{case}: the log has {num_logged} rollouts.")
        last = read_metrics(directory.metrics_file)[-1]
        return {
            "selected_fraction": last[f"{cases.POOL}/selected_fraction"],
            "response_tokens": last["rollout/tokens"],
            "ranks": [
                json.loads((folder / f"usage-{number}.json").read_text())
                for ranks in turns
                for number in ranks
            ],
        }


def _prepare(case: Case, folder: Path) -> None:
    cases.write_model(case, folder / "model")
    cases.write_prompts(case, folder / "prompts.arrow")
    config = cases.run_config(case, folder)
    directory = RunDir.of(config)
    directory.create(config)
    directory.token()


def _run_rank(case: Case, folder: Path, number: int, wanted: Semaphore) -> None:
    usage = rank.measure(case, folder, number, wanted)
    rounded = {name: round(value, 3) for name, value in asdict(usage).items()}
    (folder / f"usage-{number}.json").write_text(json.dumps(rounded))


def _start(stack: ExitStack, target: Callable[..., None], *arguments: Any) -> BaseProcess:
    """Start a process that is killed when `stack` closes, if it has not ended by then."""
    process = PROCESSES.Process(target=target, args=arguments, daemon=True)
    process.start()
    stack.callback(process.join)
    stack.callback(process.kill)
    return process


def _wait(processes: Sequence[BaseProcess]) -> None:
    """Wait for all processes, or for the first that fails, which the others would wait for."""
    running = {process.sentinel: process for process in processes}
    while running:
        for sentinel in multiprocessing.connection.wait(list(running)):
            assert isinstance(sentinel, int)
            process = running.pop(sentinel)
            process.join()
            if process.exitcode:
                raise RuntimeError(f"A process of the benchmark exited with {process.exitcode}.")


def _cells(case: Case, usages: Sequence[Mapping[str, float]]) -> list[str]:
    def largest(name: str, among: Sequence[Mapping[str, float]], style: str) -> str:
        return format(max(usage[name] for usage in among), style) if among else ""

    return [
        case.loss,
        f"{case.responses:,} x {case.mean_tokens:,}",
        f"{case.tp} x {case.dp}",
        case.peers,
        "whole" if case.whole_batch else "sharded",
        largest("host_s", usages[:1], ".2f"),
        largest("host_s", usages[1:], ".2f"),
        largest("merge_s", usages, ".2f"),
        largest("peak_mib", usages[:1], ",.0f"),
        largest("peak_mib", usages[1:], ",.0f"),
    ]
