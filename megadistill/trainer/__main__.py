"""The entry point of one trainer rank: `python -m megadistill.trainer RUN_DIR`.

The launcher sets RANK, WORLD_SIZE and MASTER_*. Every rank runs the training loop in `loop.py`.
"""

import importlib
import logging
import os
import signal
import sys
import time
import traceback
from pathlib import Path

from megadistill.common.utils.imports import quick_imports
from megadistill.common.utils.logs import escape_log_messages, start_log
from megadistill.common.utils.signal_mask import keep_sigterm_blocked
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.final_errors import mark_if_final
from megadistill.launch.runtime.processes import MISTAKE, answer_with_stacks
from megadistill.launch.runtime.stopping import StoppedAtStartup


def main() -> int:
    """Set up the run, train, and return the exit code."""
    started = time.monotonic()
    keep_sigterm_blocked()
    escape_log_messages()
    start_log(logging.INFO)
    for name in ("megatron", "httpx2"):  # At INFO they log every parameter and every request.
        logging.getLogger(name).setLevel(logging.WARNING)
    run = RunDir(Path(sys.argv[1]))
    stacks_file = _enable_hang_diagnostics(run)
    try:
        # Only transformers' assisted decoding and Megatron's inference code import these.
        with quick_imports("sklearn", "wandb"):
            from megadistill.trainer import loop, setup  # noqa: PLC0415 - needs quick_imports

            # transformers would load the tokenizer's code on first use, after this block.
            importlib.import_module("transformers.models.auto.tokenization_auto")
        parts, state = setup.assemble(run, started)
        loop.train(parts, state)
        parts.close()
    except StoppedAtStartup as stop:
        logging.info("%s", stop)
    except KeyboardInterrupt:  # The node interrupts all roles when one of them fails.
        return 128 + signal.SIGINT
    except (ValueError, OSError) as error:  # Usually a problem that the user can fix.
        file = run.log_file(f"trainer-{os.environ.get('RANK', '0')}", _attempt())
        file.with_suffix(".traceback").write_text(traceback.format_exc())
        mark_if_final(error, file, _attempt())
        sys.stderr.write(f"megadistill: {error}\n")
        return MISTAKE
    except Exception:
        logging.exception("The trainer failed with an unexpected error.")
        return 1
    stacks_file.unlink(missing_ok=True)
    return 0


def _enable_hang_diagnostics(run: RunDir) -> Path:
    """Arrange for a hang to leave stack traces and recent collectives in RUN/logs.

    The collectives come from PyTorch's flight recorder and are read with `torchfrtrace`. Returns
    the stack trace file, which stays empty until the launcher requests a dump.
    """
    rank = os.environ.get("RANK", "0")
    collectives_file = run.log_file("collectives", _attempt())
    recorder = {
        "TORCH_FR_BUFFER_SIZE": "2000",
        "TORCH_NCCL_DUMP_ON_TIMEOUT": "1",
        # PyTorch appends the rank to this prefix.
        "TORCH_FR_DUMP_TEMP_FILE": f"{collectives_file.with_suffix('')}.",
    }
    for name, value in recorder.items():
        os.environ.setdefault(name, value)
    stacks_file = run.log_file(f"stacks-{rank}", _attempt())
    answer_with_stacks(stacks_file)
    return stacks_file


def _attempt() -> int:
    return int(os.environ.get("MEGADISTILL_ATTEMPT", "0"))


if __name__ == "__main__":
    code = main()
    # A normal exit would wait for the thread that samples asynchronous rollouts, and Triton would
    # report dozens of its own leaks while it shuts down.
    logging.shutdown()
    sys.stderr.flush()
    os._exit(code)
