"""One trainer rank as a process: `python -m megadistill.trainer RUN_DIR`.

The launcher sets RANK, WORLD_SIZE and MASTER_*; all ranks run the same loop, `loop.py`.
"""

import logging
import os
import signal
import sys
import traceback
from pathlib import Path

from megadistill.launch.runtime.processes import MISTAKE, answer_with_stacks
from megadistill.rundir import RunDir
from megadistill.support.imports import quick_imports


def main() -> int:
    """Assemble the run, train, and leave; the exit code."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    for name in ("megatron", "httpx2"):  # they list every parameter, and every request
        logging.getLogger(name).setLevel(logging.WARNING)
    run = RunDir(Path(sys.argv[1]))
    stacks = _leave_traces(run)
    try:
        # For a way of decoding that no trainer uses, and for Megatron's inference.
        with quick_imports("sklearn", "wandb"):
            from megadistill.trainer import loop, setup  # noqa: PLC0415 - inside, to be quick
        parts, state = setup.assemble(run)
        loop.train(parts, state)
        parts.close()
    except KeyboardInterrupt:  # the node ends all roles when one has failed
        return 128 + signal.SIGINT
    except (ValueError, OSError) as error:  # mostly something the user can mend
        file = run.log_file(f"trainer-{os.environ.get('RANK', '0')}", _attempt())
        file.with_suffix(".traceback").write_text(traceback.format_exc())
        sys.stderr.write(f"megadistill: {error}\n")
        return MISTAKE
    except Exception:
        logging.exception("this trainer ends")
        return 1
    stacks.unlink(missing_ok=True)
    return 0


def _leave_traces(run: RunDir) -> Path:
    """Have a hang leave in RUN/logs every rank's stacks, and its last collectives for `torchfrtrace`.

    Returns the file of the stacks, which is empty until the launcher asks for them.
    """
    rank, collectives = os.environ.get("RANK", "0"), run.log_file("collectives", _attempt())
    recorder = {"TORCH_FR_BUFFER_SIZE": "2000", "TORCH_NCCL_DUMP_ON_TIMEOUT": "1"}
    recorder["TORCH_FR_DUMP_TEMP_FILE"] = f"{collectives.with_suffix('')}."  # and the rank
    for name, value in recorder.items():
        os.environ.setdefault(name, value)
    stacks = run.log_file(f"stacks-{rank}", _attempt())
    answer_with_stacks(stacks)
    return stacks


def _attempt() -> int:
    return int(os.environ.get("MEGADISTILL_ATTEMPT", "0"))


if __name__ == "__main__":
    code = main()
    # An ordinary exit would wait for the thread that samples rollouts ahead, and take Triton apart,
    # which complains of thirty leaks of its own.
    logging.shutdown()
    sys.stderr.flush()
    os._exit(code)
