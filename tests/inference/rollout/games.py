"""An environment whose behavior each row chooses. Workers import it, so it needs no torch."""

import os
import random
import time
from pathlib import Path


class Scripted:
    """Replies to all but the last of `turns` turns. Its reward is the number that it drew."""

    def reset(self, turns=3, delay_s=0.0, gate=None, padding=0, **row):
        self.turns_left = turns
        self.delay_s = delay_s
        self.gate = gate and Path(gate)
        self.number = random.randrange(1000, 10_000)
        time.sleep(delay_s)
        return f" #{self.number}" + "!" * padding

    def step(self, text):
        time.sleep(self.delay_s)
        if self.gate:
            self.gate.with_name(f"{os.getpid()}.pid").touch()
            while not self.gate.exists():
                time.sleep(0.02)
        self.turns_left -= 1
        return f"heard {len(text)}" if self.turns_left else None

    def get_reward(self):
        return self.number
