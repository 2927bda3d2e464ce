"""An emulator plugin that kills the last trainer rank once, at a fixed point of a run.

The rank dies as it begins the second step after the first checkpoint, so that one logged step is lost.
"""

import os
import signal
import time

from tests.emulator.startup import after_import


def _die_once(train):
    take_step = train.take_step

    def take_step_or_die(parts, samples, rate, accepts, state):
        engine, saved = parts.engine, parts.config.checkpoint.every
        is_first_attempt = os.environ["MEGADISTILL_ATTEMPT"] == "0"
        if is_first_attempt and engine.rank == engine.size - 1 and state.step == saved + 1:
            while not train.is_whole(parts.run.checkpoint(saved)):
                time.sleep(0.05)
            os.kill(os.getpid(), signal.SIGKILL)
        return take_step(parts, samples, rate, accepts, state)

    train.take_step = take_step_or_die


after_import("megadistill.trainer.loop", _die_once)
