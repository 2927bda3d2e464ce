"""Runs a function on several real processes, numbered as trainers are, and brings its result back."""

import multiprocessing
import os
import time
import traceback
from collections.abc import Callable, Sequence
from typing import Any

from megadistill.launch.runtime.node_context import LOCALHOST, free_port


def run_ranks(function: Callable[..., Any], size: int, *args: Any, timeout_s: float = 240) -> Any:
    """What `function(*args)` returns on rank 0 of `size` processes that can meet (any: it is pickled).

    `function` is importable and runs on every rank; RANK, LOCAL_RANK, MASTER_PORT and the like are set.
    Raises `RuntimeError` with the traceback of the rank that failed first, or if they are not done in
    time; no process is left behind.
    """
    context = multiprocessing.get_context("spawn")
    answers = context.SimpleQueue()
    places = {"WORLD_SIZE": str(size), "LOCAL_WORLD_SIZE": str(size)}
    places |= {"MASTER_ADDR": LOCALHOST, "MASTER_PORT": str(free_port())}
    processes = [
        context.Process(target=_rank, args=(rank, places, answers, function, args))
        for rank in range(size)
    ]
    deadline, results = time.monotonic() + timeout_s, dict[int, Any]()
    try:
        for process in processes:
            process.start()
        while len(results) < size:
            codes = [process.exitcode for process in processes]
            if not answers.empty():
                rank, result, failure = answers.get()
                if failure:
                    raise RuntimeError(f"rank {rank} of {size}:\n{failure}")
                results[rank] = result
            elif any(codes):
                raise RuntimeError(f"a rank is gone, exit codes: {codes}")
            elif time.monotonic() > deadline:
                raise RuntimeError(f"not done in {timeout_s:g} s, exit codes of the ranks: {codes}")
            else:
                time.sleep(0.02)
    finally:
        for process in processes:
            process.kill()
            process.join()
    return results[0]


def _rank(
    rank: int,
    places: dict[str, str],
    answers: "multiprocessing.SimpleQueue[tuple[int, Any, str]]",
    function: Callable[..., Any],
    args: Sequence[Any],
) -> None:
    os.environ.update({**places, "RANK": str(rank), "LOCAL_RANK": str(rank)})
    try:
        result = function(*args)
        answers.put((rank, None if rank else result, ""))
    except BaseException:  # noqa: BLE001 - reported, and the process ends with an error
        answers.put((rank, None, traceback.format_exc()))
        raise SystemExit(1) from None
