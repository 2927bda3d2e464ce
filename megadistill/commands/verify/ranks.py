"""Execution of a function on several processes, with the environment of trainer ranks."""

import multiprocessing
import os
import time
import traceback
from collections.abc import Callable, Sequence
from typing import Any, Literal

from megadistill.launch.runtime.node_context import LOCALHOST, free_port


def run_ranks(
    function: Callable[..., Any],
    size: int,
    *args: Any,
    timeout_s: float = 240,
    start_method: Literal["spawn", "forkserver"] = "spawn",
) -> Any:
    """Run `function(*args)` on `size` processes and return its result on rank 0.

    `function` must be importable, and its result picklable. RANK, LOCAL_RANK, MASTER_PORT and
    related variables are set. Raises `RuntimeError` on a timeout, or with the traceback of the
    first rank that fails. No process is left running.
    """
    context: Any = multiprocessing.get_context(start_method)  # Its type depends on the method.
    queue = context.SimpleQueue()
    environment = {"WORLD_SIZE": str(size), "LOCAL_WORLD_SIZE": str(size)}
    environment |= {"MASTER_ADDR": LOCALHOST, "MASTER_PORT": str(free_port())}
    processes = [
        context.Process(target=_rank, args=(rank, environment, queue, function, args))
        for rank in range(size)
    ]
    deadline = time.monotonic() + timeout_s
    results: dict[int, Any] = {}
    try:
        for process in processes:
            process.start()
        while len(results) < size:
            codes = [process.exitcode for process in processes]
            if not queue.empty():
                rank, result, failure = queue.get()
                if failure:
                    raise RuntimeError(f"rank {rank} of {size}:\n{failure}")
                results[rank] = result
            elif any(codes):
                raise RuntimeError(f"a rank exited unexpectedly; exit codes: {codes}")
            elif time.monotonic() > deadline:
                raise RuntimeError(f"timed out after {timeout_s:g} s; exit codes: {codes}")
            else:
                time.sleep(0.02)
    finally:
        for process in processes:
            process.kill()
            process.join()
    return results[0]


def _rank(
    rank: int,
    environment: dict[str, str],
    queue: multiprocessing.SimpleQueue[tuple[int, Any, str]],
    function: Callable[..., Any],
    args: Sequence[Any],
) -> None:
    os.environ.update({**environment, "RANK": str(rank), "LOCAL_RANK": str(rank)})
    try:
        result = function(*args)
        queue.put((rank, None if rank else result, ""))
    except BaseException:  # noqa: BLE001 - sent to the parent, and the process exits with an error
        queue.put((rank, None, traceback.format_exc()))
        raise SystemExit(1) from None
