"""LiveBench by its own command, in a copy of its checkout: asks the system, judges, leaves judgments.

The system is served by the shard, or is an endpoint; LiveBench sees an OpenAI-compatible address.
"""

import json
import os
import shutil
import subprocess
from pathlib import Path
from typing import Any

from megadistill.config.inference import ServedConfig
from megadistill.inference.model_argument import ModelArgument
from megadistill.inference.serving import open_models
from megadistill.launch.workflow.shards import FAILED, KnownFile, Runtime, ShardArguments
from megadistill.support.atomic import atomic_directory, atomic_file, remove_torn, write_atomic
from megadistill.support.json_files import read_json_lines

RELEASE = "2024-11-25"
COMMAND = Path("livebench/run_livebench.py")
"""In a checkout."""
JUDGMENTS = "ground_truth_judgment.jsonl"
NO_ANSWER = "$ERROR$"
"""What LiveBench takes for the answer where every request failed, and judges like any other."""
KEY = "LIVEBENCH_API_KEY"
"""Environment variable in which LiveBench looks for the system's key; told by an option, it would print it."""


class ExternalArguments(ShardArguments):
    """A system, and the command that asks it."""

    system: str
    model: ModelArgument
    code: KnownFile
    """`COMMAND` in a checkout."""
    python: Runtime[str]
    max_tokens: int
    options: tuple[str, ...]
    gpu: Runtime[bool]


def run(directory: Path, arguments: ExternalArguments) -> None:
    """The shard. It resumes what an earlier try left in its copy of the checkout."""
    place = directory / "checkout"
    if not place.exists():
        copy_code(arguments.code.path.parents[len(COMMAND.parts) - 1], place)
    if (directory / FAILED).exists():  # some answers are asked for again, and judged anew
        for file in place.rglob(JUDGMENTS):
            file.unlink()
    drop_cut_lines(place)
    system, model = arguments.system, arguments.model.config
    with open_models({system: model}, gpu=arguments.gpu, logs=directory) as models:
        chat = models[system]
        max_tokens = arguments.max_tokens
        if isinstance(model, ServedConfig):  # vLLM refuses every request with a higher cap
            max_tokens = min(max_tokens, model.max_model_len)
        words = {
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
        command += [str(word) for pair in words.items() for word in pair] + list(arguments.options)
        # Its steps are a shell's, with whatever `python` comes first; VIRTUAL_ENV would come before.
        path = f"{Path(arguments.python).parent}{os.pathsep}{os.environ['PATH']}"
        environment = {**os.environ, "PATH": path, KEY: chat.key}
        environment.pop("VIRTUAL_ENV", None)
        ended = subprocess.run(
            command,
            cwd=(place / COMMAND).parent,
            env=environment,
            check=False,
            stdin=subprocess.DEVNULL,
        )
    if ended.returncode:
        raise ValueError(f"external.livebench: {' '.join(command)} ended with {ended.returncode}")
    rows = judgments(place)
    (directory / FAILED).unlink(missing_ok=True)
    if any(row["score"] is None for row in rows):
        (directory / FAILED).touch()
    write_atomic(directory / JUDGMENTS, "".join(json.dumps(row) + "\n" for row in rows))


def drop_cut_lines(place: Path) -> None:
    """LiveBench resumes from its own files, and ends at a line of which a full disk or a lost node left half."""
    for file in (place / COMMAND).parent.glob("data/**/*.jsonl"):
        lines = file.read_bytes().split(b"\n")
        if lines.pop():  # what follows the last end of a line
            with atomic_file(file) as made:
                made.write_bytes(b"".join(line + b"\n" for line in lines))


def copy_code(checkout: Path, place: Path) -> None:
    """The checkout without what earlier runs left in it, whole or absent."""
    remove_torn(place.parent, place.name)
    ignored = shutil.ignore_patterns(".git", "data", ".venv", "assets")
    with atomic_directory(place, sync=False) as made:
        shutil.copytree(checkout, made, ignore=ignored, symlinks=True, dirs_exist_ok=True)


def judgments(place: Path) -> list[dict[str, Any]]:
    """All judgments of a run (any: JSON), with the score null where there was no answer or no judgment.

    Raises `ValueError` where there are none.
    """
    data = (place / COMMAND).parent / "data"
    rows = [row for file in sorted(data.rglob(JUDGMENTS)) for row in read_json_lines(file)]
    if not rows:
        raise ValueError(f"external.livebench: {place} has no {JUDGMENTS}; see the shard's log")
    judged = {row["question_id"]: row for row in rows}
    for file in sorted(data.rglob("model_answer/*.jsonl")):
        category, task = file.parts[-4:-2]
        for answer in read_json_lines(file):
            name = answer["question_id"]
            if name not in judged or NO_ANSWER in answer["choices"][0]["turns"]:
                own = judged.get(name, {"question_id": name, "category": category, "task": task})
                judged[name] = own | {"score": None}
    return list(judged.values())
