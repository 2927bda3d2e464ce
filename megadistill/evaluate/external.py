"""LiveBench shards: run the official LiveBench command in a copy of its checkout.

The command queries the system through an OpenAI-compatible URL, either an endpoint or a server that
the shard starts. It then judges the answers and writes the judgments.
"""

import json
import os
import shutil
import subprocess
from pathlib import Path
from typing import Any

from megadistill.common.utils.atomic import (
    atomic_directory,
    atomic_file,
    remove_incomplete,
    write_atomic,
)
from megadistill.common.utils.endpoint_access import proxy_exemption
from megadistill.common.utils.json_files import read_json_lines
from megadistill.config.inference import ServedConfig
from megadistill.config.variables import expand_argument
from megadistill.inference.model_argument import ModelArgument
from megadistill.inference.serving import open_models
from megadistill.launch.workflow.shards import (
    FAILED,
    KnownFile,
    Runtime,
    ShardArguments,
    shard_function,
)

RELEASE = "2024-11-25"
COMMAND = Path("livebench/run_livebench.py")
"""Path of LiveBench's entry point, relative to the checkout."""
JUDGMENTS = "ground_truth_judgment.jsonl"
NO_ANSWER = "$ERROR$"
"""The answer that LiveBench records, and judges like any other, when all requests fail."""
KEY = "LIVEBENCH_API_KEY"
"""Environment variable for the API key. LiveBench would print a key passed as an option."""


class ExternalArguments(ShardArguments):
    """Arguments of a LiveBench shard: the system and the command that evaluates it."""

    system: str
    model: ModelArgument
    code: KnownFile
    """`COMMAND` in a checkout."""
    python: Runtime[str]
    max_tokens: int
    options: tuple[str, ...]
    gpu: Runtime[bool]


@shard_function("evaluate.external:run")
def run(directory: Path, arguments: ExternalArguments) -> None:
    """Run LiveBench, resuming from the files of any earlier attempt."""
    checkout = directory / "checkout"
    if not checkout.exists():
        copy_code(arguments.code.path.parents[len(COMMAND.parts) - 1], checkout)
    if (directory / FAILED).exists():  # Failed answers are retried, so the judgments are stale.
        for file in checkout.rglob(JUDGMENTS):
            file.unlink()
    drop_cut_lines(checkout)
    system = arguments.system
    model = arguments.model.config
    with open_models({system: model}, gpu=arguments.gpu, logs=directory) as models:
        chat = models[system]
        max_tokens = arguments.max_tokens
        if isinstance(model, ServedConfig):  # vLLM rejects requests with a higher limit.
            max_tokens = min(max_tokens, model.max_model_len)
        options = {
            "--model": chat.model,
            "--model-display-name": system,
            "--api-base": chat.base_url,
            "--mode": "single",
            "--bench-name": "live_bench",
            "--livebench-release-option": RELEASE,
            "--force-temperature": 0,
            "--max-tokens": max_tokens,
            "--parallel-requests": model.concurrency,
        }
        command = [arguments.python, COMMAND.name, "--resume", "--retry-failures"]
        command += [str(part) for pair in options.items() for part in pair]
        command += map(expand_argument, arguments.options)
        # LiveBench runs its steps in a shell, with the first `python` on PATH. VIRTUAL_ENV would
        # take precedence over that.
        path = f"{Path(arguments.python).parent}{os.pathsep}{os.environ['PATH']}"
        environment = {**os.environ, "PATH": path, KEY: chat.key}
        environment |= proxy_exemption(chat.base_url, environment)
        environment.pop("VIRTUAL_ENV", None)
        process = subprocess.run(
            command,
            cwd=(checkout / COMMAND).parent,
            env=environment,
            check=False,
            stdin=subprocess.DEVNULL,
        )
    if process.returncode:
        raise ValueError(
            f"external.livebench: {' '.join(command)} exited with code {process.returncode}; "
            "see the shard's log"
        )
    rows = judgments(checkout)
    (directory / FAILED).unlink(missing_ok=True)
    if any(row["score"] is None for row in rows):
        (directory / FAILED).touch()
    write_atomic(directory / JUDGMENTS, "".join(json.dumps(row) + "\n" for row in rows))


def drop_cut_lines(place: Path) -> None:
    """Remove incomplete last lines, left by a full disk or a node failure.

    LiveBench resumes from these files and crashes on such a line.
    """
    for file in (place / COMMAND).parent.glob("data/**/*.jsonl"):
        lines = file.read_bytes().split(b"\n")
        if lines.pop():  # The text after the last newline.
            with atomic_file(file) as temporary:
                temporary.write_bytes(b"".join(line + b"\n" for line in lines))


def copy_code(checkout: Path, place: Path) -> None:
    """Copy the checkout atomically, without the outputs of earlier runs."""
    remove_incomplete(place.parent, place.name)
    ignored = shutil.ignore_patterns(".git", "data", ".venv", "assets")
    with atomic_directory(place, sync=False) as temporary:
        shutil.copytree(checkout, temporary, ignore=ignored, symlinks=True, dirs_exist_ok=True)


def judgments(place: Path) -> list[dict[str, Any]]:
    """Read all judgments. A question without an answer or a judgment gets a score of None.

    Raises `ValueError` if there are no judgments.
    """
    data = (place / COMMAND).parent / "data"
    rows = [row for file in sorted(data.rglob(JUDGMENTS)) for row in read_json_lines(file)]
    if not rows:
        raise ValueError(f"external.livebench: {place} has no {JUDGMENTS}; see the shard's log")
    judged = {row["question_id"]: row for row in rows}
    for file in sorted(data.rglob("model_answer/*.jsonl")):
        category, task = file.parts[-4:-2]
        for answer in read_json_lines(file):
            question_id = answer["question_id"]
            if question_id not in judged or NO_ANSWER in answer["choices"][0]["turns"]:
                row = judged.get(
                    question_id, {"question_id": question_id, "category": category, "task": task}
                )
                judged[question_id] = row | {"score": None}
    return list(judged.values())
