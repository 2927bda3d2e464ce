"""Algorithms that wait for the test, so that a run uses no CPU while Slurm takes its time."""

import itertools
import os
import time
from dataclasses import dataclass
from pathlib import Path

from megadistill.algorithms import Mopd, Sft

FREE_STEPS = 2
_steps = itertools.count()


@dataclass(frozen=True, kw_only=True)
class PacedSft(Sft):
    """Takes `FREE_STEPS` steps in each attempt, and then waits for a stop request or `release`."""

    run: str
    signals: str
    """The directory in which it creates `waiting-ATTEMPT`, and the test creates `release`."""

    def samples(self, answers):
        # The other ranks wait for this one. On a caching mount, they would see the request late.
        if next(_steps) >= FREE_STEPS and os.environ["RANK"] == "0":
            signals = Path(self.signals)
            (signals / f"waiting-{os.environ['MEGADISTILL_ATTEMPT']}").touch()
            while not ((signals / "release").exists() or Path(self.run, "control/stop").exists()):
                time.sleep(0.5)
        return super().samples(answers)


@dataclass(kw_only=True)
class HeldMopd(Mopd):
    """Creates `held` and waits in its step, as long as the working directory has a file `hold`."""

    def keep(self, branch, scores):
        while Path("hold").exists():
            Path("held").touch()
            time.sleep(0.2)
        return super().keep(branch, scores)
