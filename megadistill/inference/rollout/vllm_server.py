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
from collections.abc import Sequence
from pathlib import Path

import psutil

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.listening import listen_address
from megadistill.common.utils.signal_mask import keep_sigterm_blocked
from megadistill.config import RunConfig
from megadistill.inference.backend.vllm_import import importing_vllm
from megadistill.inference.rollout import wire
from megadistill.inference.rollout.server.serve import EngineServer, HostedEngine
from megadistill.launch.rundir import RunDir
from megadistill.models.resolve import resolve_model

log = logging.getLogger("megadistill.inference.rollout.vllm_server")

LOCALHOST = "127.0.0.1"
PARENT_POLL_S = 1.0


def main(arguments: Sequence[str] | None = None) -> None:
    """Run one engine until it is stopped."""
    serve(*prepare_process("engine", arguments))


def prepare_process(role: str, arguments: Sequence[str] | None) -> tuple[RunDir, int]:
    """Set up the logging and the signals of a server's process, and return its run and index."""
    parser = argparse.ArgumentParser(description=f"Run one {role} server of a run.")
    parser.add_argument("run_dir", help="Run directory that contains config.yaml.")
    parser.add_argument("--index", type=int, default=0, help=f"Index among all {role} servers.")
    options = parser.parse_args(arguments)
    logging.basicConfig(format=f"%(asctime)s {role} {options.index}: %(message)s")
    logging.getLogger("megadistill").setLevel(logging.INFO)
    logging.getLogger("vllm").setLevel(logging.ERROR)
    keep_sigterm_blocked()
    follow_parent()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    return RunDir(Path(options.run_dir).absolute()), options.index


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
        announce(run.engine_file(index), host, 0, error=f"{type(error).__name__}: {error}")
        raise
    announce(run.engine_file(index), host, server.server_port)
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
    with importing_vllm(resolve_model(config.student.path), threads, gpu=config.on_gpu):
        from megadistill.inference.backend.vllm_engine import VllmEngine  # noqa: PLC0415

        gc.freeze()
        return VllmEngine(config, gpu=config.on_gpu)


def announce(file: Path, host: str, port: int, error: str | None = None) -> None:
    """Write a server's address or its startup error to the file that the trainer waits for."""
    address = wire.EngineAddress(host=host, port=port, node=socket.gethostname(), error=error)
    write_atomic(file, address.model_dump_json())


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
    main()
    # Skip interpreter shutdown: tearing down vLLM and torch takes five seconds and gains nothing.
    logging.shutdown()
    os._exit(0)
