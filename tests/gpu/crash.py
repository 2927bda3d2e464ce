"""An emulator plugin with which the last trainer rank runs out of memory once, at a fixed point.

That happens as it begins the second step after the first checkpoint, so that one logged step is lost.
The second attempt waits in its first step until it is asked to stop, so that a test can preempt it.
"""

import os
import sys
import time

from tests.emulator.startup import after_import


def _die_once(train):
    take_step = train.take_step

    def take_step_or_die(parts, samples, rate, accepts, state):
        trainer, saved = parts.trainer, parts.config.checkpoint.every
        attempt = int(os.environ["MEGADISTILL_ATTEMPT"])
        is_last_rank = trainer.rank == trainer.size - 1
        if is_last_rank and (attempt, state.step) == (1, saved):
            (parts.run.path / "waiting-for-preemption").touch()
            while not parts.run.stop_file.exists():
                time.sleep(0.05)
        if is_last_rank and (attempt, state.step) == (0, saved + 1):
            while not train.is_whole(parts.run.checkpoint(saved)):
                time.sleep(0.05)
            raise sys.modules["torch"].OutOfMemoryError("CUDA out of memory.")
        return take_step(parts, samples, rate, accepts, state)

    train.take_step = take_step_or_die


after_import("megadistill.trainer.loop", _die_once)
