"""The task of one side of the GPU benchmark, and the protocol that schedules its process.

The process imports its libraries at once. It then waits for a line on its input before it first
uses the GPU, and for another before it times anything.
"""

import json
import os
import sys
import time
from collections.abc import Callable
from functools import cached_property
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from megadistill.config import RunConfig, load
from megadistill.inference.backend.model_files import kv_cache_bytes
from tools.bench.random_run import PROMPTS_FILE
from tools.bench.step.cases import CASES, Case, TrlMemory

Result = dict[str, Any]
"""A side's measurements as JSON. `phases_s` has the mean seconds of each phase of a step."""
CACHE_MARGIN = 1.25
MIN_CACHE_BYTES = 1 << 30


class Task(BaseModel):
    """The settings that all sides share."""

    name: str
    """A key of `CASES`."""
    steps: int
    """The number of timed steps, which follow one warmup step."""
    folder: Path
    """The directory of this case's run, logs and messages."""
    config_file: Path
    overrides: list[str]
    """All overrides of our run."""
    trl_settings: dict[str, Any]
    """Changes to TRL's `DistillationConfig`."""
    trl_memory: TrlMemory | None
    """The settings that TRL tries before the case's own."""

    @property
    def case(self) -> Case:
        return CASES[self.name]

    @cached_property
    def config(self) -> RunConfig:
        """Our run's config, from which the other sides take their models and hyperparameters."""
        return load(RunConfig, self.config_file, self.overrides)

    @property
    def student(self) -> Path:
        return Path(self.config.student.path)

    @property
    def prompts_file(self) -> Path:
        return self.config_file.with_name(PROMPTS_FILE)

    def file(self, side: str, suffix: str) -> Path:
        """Return the path of a side's log, result or other message."""
        return self.folder / f"{side}.{suffix}"

    def cache_arguments(self) -> dict[str, Any]:
        """Return vLLM's arguments for a KV cache that holds all of a step's sequences.

        With a given size, vLLM does not measure the free memory, so engines can start together.
        """
        size = kv_cache_bytes(self.student, int(CACHE_MARGIN * self.case.cached_tokens), 2)
        return {"kv_cache_memory_bytes": max(size, MIN_CACHE_BYTES), "gpu_memory_utilization": 0.1}

    def check_tokens(self, counts: list[int]) -> None:
        """Raise `RuntimeError` unless each timed step sampled the tokens that the case asks for."""
        if counts != (expected := [sum(self.case.lengths)] * self.steps):
            raise RuntimeError(f"The steps sampled {counts} tokens, expected {expected}.")


def serve(prepare: Callable[[Task], Callable[[], Result]]) -> None:
    """Run a side in this process. `prepare` loads it, and returns the function that measures it."""
    task = Task.model_validate_json(Path(sys.argv[1]).read_text(encoding="utf-8"))
    side = sys.argv[2]
    task.file(side, "imported").touch()
    input()
    start = time.perf_counter()
    measure = prepare(task)
    load_s = time.perf_counter() - start
    task.file(side, "ready").touch()
    input()
    task.file(side, "json").write_text(json.dumps({"load_s": load_s, **measure()}))
    sys.stdout.flush()
    os._exit(0)  # Tearing down vLLM and torch would take seconds.
