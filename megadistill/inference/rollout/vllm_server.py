"""Run one rollout engine: `python -m megadistill.inference.rollout.vllm_server RUN_DIR --index I`.

The process loads the student, listens on the job's network interface, and writes its address to the
run directory. It runs until it receives SIGINT or SIGTERM, or its parent dies.
"""

import argparse
import gc
import logging
import os
import signal
import socket
import sys
import threading
import time
import warnings
from collections.abc import Sequence
from pathlib import Path

import psutil

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.imports import quick_imports
from megadistill.common.utils.listening import listen_address
from megadistill.common.utils.signal_mask import keep_sigterm_blocked
from megadistill.config import RunConfig
from megadistill.inference.backend.vllm_arguments import unused_by_vllm, vllm_environment
from megadistill.inference.rollout import wire
from megadistill.inference.rollout.server.serve import EngineServer, HostedEngine
from megadistill.launch.rundir import RunDir
from megadistill.models.resolve import resolve_model

log = logging.getLogger("megadistill.inference.rollout.vllm_server")

LOCALHOST = "127.0.0.1"
PARENT_POLL_S = 1.0


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one engine until it is stopped, and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("run_dir", help="Run directory that contains config.yaml.")
    parser.add_argument("--index", type=int, default=0, help="Index of this engine, from 0.")
    options = parser.parse_args(arguments)
    logging.basicConfig(format=f"%(asctime)s engine {options.index}: %(message)s")
    logging.getLogger("megadistill").setLevel(logging.INFO)
    logging.getLogger("vllm").setLevel(logging.ERROR)
    keep_sigterm_blocked()
    follow_parent()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    serve(RunDir(Path(options.run_dir).absolute()), options.index)
    return 0


def serve(run: RunDir, index: int) -> None:
    """Start the engine, announce its address or its startup error, and serve requests."""
    start = time.time()
    host = os.environ.get("MEGADISTILL_HOST", LOCALHOST)
    try:
        config = run.load_config()
        engine = start_engine(config)
        server = EngineServer(engine, run.token(), listen_address(host))
    except Exception as error:
        # The trainer waits for this file, so report the error there instead of letting it time out.
        announce(run, index, host, 0, error=f"{type(error).__name__}: {error}")
        raise
    announce(run, index, host, server.server_port)
    log.info("listening on %s:%d after %.1f s", host, server.server_port, time.time() - start)
    try:
        server.work()
    finally:
        # Without worker processes, closing only frees memory, which takes a second before the exit.
        if config.rollout and config.rollout.tp > 1:
            server.engine.close()
        run.engine_file(index).unlink(missing_ok=True)


def start_engine(config: RunConfig) -> HostedEngine:
    """Prepare this process's environment for vLLM, then import it and start the engine."""
    rollout = config.rollout
    if rollout is None:
        raise ValueError(
            f"rollout: missing from the config. Algorithm kind {config.algorithm.kind} does not "
            "use a rollout engine."
        )
    threads = rollout.threads or int(os.environ.get("OMP_NUM_THREADS", "1"))
    os.environ.update(vllm_environment(threads, gpu=config.on_gpu))
    warnings.simplefilter("ignore", FutureWarning)
    model = resolve_model(config.student.path)
    with quick_imports(*unused_by_vllm(gpu=config.on_gpu, model=model)):
        # vLLM reads the environment on import.
        from megadistill.inference.backend.cpu_cache import allocate_kv_cache_lazily  # noqa: PLC0415
        from megadistill.inference.backend.vllm_engine import VllmEngine  # noqa: PLC0415

        if not config.on_gpu:
            allocate_kv_cache_lazily()
        gc.freeze()
        return VllmEngine(config, gpu=config.on_gpu)


def announce(run: RunDir, index: int, host: str, port: int, error: str | None = None) -> None:
    """Write the engine's address or startup error to `control/engine-INDEX.json`."""
    address = wire.EngineAddress(host=host, port=port, node=socket.gethostname(), error=error)
    write_atomic(run.engine_file(index), address.model_dump_json())


def follow_parent(other: int | None = None) -> None:
    """Exit when the parent process or the process `other` dies, so that no orphan holds a GPU."""
    # PR_SET_PDEATHSIG would fire when the parent's *thread* ends, and launchers use threads.
    parent = os.getppid()
    watched = psutil.Process(parent if other is None else other)

    def poll() -> None:
        while os.getppid() == parent and watched.is_running():
            time.sleep(PARENT_POLL_S)
        log.error("process %d is gone; exiting", watched.pid)
        os._exit(1)

    threading.Thread(target=poll, name="follow-parent", daemon=True).start()


if __name__ == "__main__":
    status = main()
    # Skip interpreter shutdown: tearing down vLLM and torch takes five seconds and gains nothing.
    logging.shutdown()
    os._exit(status)
