"""A vLLM plugin that gives every side the same work, and logs when its engine is busy.

Each response gets exactly as many tokens as the ID of its prompt's second token says.
"""

import os
import time
from pathlib import Path
from typing import Any

EVENTS = "MEGADISTILL_BENCH_EVENTS"
"""The variable that names a file for the times at which the engine turns busy or idle."""


def register(folder: Path) -> None:
    """Make vLLM load this plugin in the processes that have `folder` on their path."""
    info = folder / "fixed_lengths-0.dist-info"
    info.mkdir(parents=True, exist_ok=True)
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: fixed_lengths\nVersion: 0\n")
    entry = f"[vllm.general_plugins]\nfixed_lengths = {__name__}:install\n"
    (info / "entry_points.txt").write_text(entry)


def read_events(file: Path) -> list[float]:
    """Return the times since the epoch at which the engine turned busy and idle, alternately."""
    return [float(line) for line in file.read_text().splitlines()] if file.exists() else []


def install() -> None:
    """Wrap the engine's methods. vLLM calls this once in each process."""
    from vllm.v1.engine.llm_engine import LLMEngine  # noqa: PLC0415 - only engines have vLLM

    add_request = LLMEngine.add_request
    step = LLMEngine.step

    def add_with_length(
        engine: Any, request_id: str, prompt: Any, params: Any, *args: Any, **kwargs: Any
    ) -> Any:
        if not engine.has_unfinished_requests():
            _log_event()
        params = params.clone()
        params.max_tokens = int(prompt["prompt_token_ids"][1])
        params.ignore_eos = True
        params.stop_token_ids = []
        params.__post_init__()  # It derives a set from the stop tokens.
        return add_request(engine, request_id, prompt, params, *args, **kwargs)

    def step_and_log(engine: Any) -> Any:
        outputs = step(engine)
        if outputs and not engine.has_unfinished_requests():
            _log_event()
        return outputs

    LLMEngine.add_request = add_with_length
    LLMEngine.step = step_and_log


def _log_event() -> None:
    if file := os.environ.get(EVENTS):
        with Path(file).open("a") as stream:
            stream.write(f"{time.time()}\n")
