"""Run `megadistill` without requiring disk space for checkpoints of the whole model.

The benchmark kills such a run before it saves. Only a run with LoRA writes a checkpoint.
"""

import runpy

from megadistill.trainer import preflight

if __name__ == "__main__":
    preflight.CHECKPOINT_BYTES = 0
    runpy.run_module("megadistill", run_name="__main__", alter_sys=True)
