"""Finds the weights that a path given to `convert hf` stands for, or says what to pass instead."""

import json
import os
import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from megadistill.common.utils.model_files import ADAPTER_CONFIG, ADAPTER_WEIGHTS
from megadistill.common.utils.training_outputs import output_problem
from megadistill.config import resolve_path
from megadistill.launch.rundir import (
    WHOLE,
    RunDir,
    check_checkpoint,
    hash_files,
    step_entries,
    step_of,
)

METADATA = ".metadata"
"""The index of a distributed checkpoint's tensors."""
MAX_SUGGESTIONS = 5
_MODEL_PARTS = ("model", "pytorch_model_fsdp_0")
"""The folders of an FSDP step that hold the weights, in slime and in accelerate."""
_STATE_PARTS = re.compile(r"(optim|optimizer|(lr_)?scheduler)(_\d+)?")
"""The folders beside them, which are distributed checkpoints too."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Source:
    """The weights of one step. At least one of `checkpoint` and `export` is set."""

    checkpoint: Path | None = None
    export: Path | None = None
    """The same weights, as the run exported them."""
    run: RunDir | None = None
    step: int | None = None
    choice: str = ""
    """Why this step was chosen, if the path did not name it."""


def find_source(name: str | Path) -> Source:
    """Return the weights of a checkpoint, a run, a run's `checkpoints` folder or an export of it.

    A finished run stands for its result, and any other run or folder for its latest complete
    checkpoint. An FSDP step stands for its model. Raises `ValueError` for every other path.
    """
    given = Path(resolve_path(os.fspath(name)))
    # Either the path or a part of the run, such as `checkpoints`, may be a link.
    paths = [Path(os.path.abspath(given)), given.resolve()]  # noqa: PTH100 - it keeps links
    paths = paths if paths[0].resolve() == paths[1] else paths[1:]
    check_checkpoint(given)
    if (given / METADATA).is_file():
        return _checkpoint_at(paths)
    if parts := [part for part in _MODEL_PARTS if (given / part / METADATA).is_file()]:
        return Source(checkpoint=paths[0] / parts[0])
    if is_run(given):
        return _result_of(RunDir(paths[0]))
    enclosing = (folder for path in paths for folder in path.parents[:2] if is_run(folder))
    run = next(map(RunDir, enclosing), None)
    if run is not None and given.exists():
        if _is_same(given, run.path / "checkpoints"):
            return _latest_of(run)
        for step, export in exports_of(run):
            if _is_same(given, export):
                return Source(export=export, run=run, step=step)
    # This is a `checkpoints` folder that was copied away from its run.
    if copies := [path for path in step_entries(paths[0]) if (path / WHOLE).is_file()]:
        return Source(checkpoint=copies[-1], choice="the latest complete checkpoint")
    advice = alternatives(run) if run else _nearby(given)
    raise ValueError(f"{given}: {_problem(given)}. {advice}")


def is_run(path: Path) -> bool:
    """Return whether `path` is the directory of a training run, even one without checkpoints."""
    marks = ("checkpoints", "metrics.jsonl")
    return (path / "config.yaml").is_file() and any((path / mark).exists() for mark in marks)


def exports_of(run: RunDir) -> list[tuple[int, Path]]:
    """List the step and directory of the exports inside a run's directory, the final one first."""
    found = [(step_of(path), path) for path in (*step_entries(run.best), *run.step_exports())]
    found.insert(0, (run.exported_step(run.read_progress().step), run.export))
    return [(step, path) for step, path in found if is_model(path) or is_adapter(path)]


def export_at(run: RunDir, step: int | None) -> Path | None:
    """Return an export of this step, if the run has one."""
    return next((path for own_step, path in exports_of(run) if own_step == step), None)


def is_model(path: Path) -> bool:
    """Return whether `path` holds a complete Hugging Face model."""
    return (path / "config.json").is_file() and any(path.glob("model*.safetensors"))


def is_adapter(path: Path) -> bool:
    """Return whether `path` holds an adapter in peft's format."""
    return (path / ADAPTER_CONFIG).is_file() and (path / ADAPTER_WEIGHTS).is_file()


def check_intact(checkpoint: Path, run: RunDir | None) -> None:
    """Raise `ValueError` if a file with tensors differs from the checksum that its run recorded."""
    try:
        recorded: dict[str, str] = json.loads((checkpoint / WHOLE).read_text())["crc32"]
    except FileNotFoundError, ValueError, KeyError:
        return
    names = [name for name in recorded if name == METADATA or name.endswith(".distcp")]
    actual = hash_files(checkpoint, [name for name in names if (checkpoint / name).is_file()])
    if damaged := [name for name in names if actual.get(name) != recorded[name]]:
        advice = alternatives(run, besides=checkpoint) if run else "Copy it again."
        raise ValueError(f"{checkpoint}: its file {damaged[0]} is missing or damaged. {advice}")


def alternatives(run: RunDir, besides: Path | None = None) -> str:
    """Say which of a run's checkpoints and exports can be converted."""
    checkpoints = [path for _, path in reversed(run.whole_checkpoints())]
    paths = [*checkpoints, *(path for _, path in exports_of(run))]
    if paths := [path for path in paths if path != besides]:
        return _pass_one_of(paths)
    if not run.read_progress().done:
        return "The run has no complete checkpoint. Try again once it has saved one."
    config = run.look_at_config()
    if is_model(export := run.final_export(config)) or is_adapter(export):
        return f"The run has no checkpoint left, but it exported its result to {export}."
    return "The run has no checkpoint or export left."


def _checkpoint_at(paths: list[Path]) -> Source:
    """Return the checkpoint that has all these paths, with its run if one of them is inside one."""
    for path in reversed(paths):
        if path.parent.name == "checkpoints" and is_run(path.parents[1]):
            return Source(checkpoint=path, run=RunDir(path.parents[1]))
    return Source(checkpoint=paths[0])


def _result_of(run: RunDir) -> Source:
    progress = run.read_progress()
    if not progress.done:
        return _latest_of(run)
    step = run.exported_step(progress.step)
    checkpoint = dict(run.whole_checkpoints()).get(step)
    export = export_at(run, step)
    if checkpoint is None and export is None:
        raise ValueError(
            f"{run.path}: found no complete checkpoint of the run's result, which is step {step}. "
            f"{alternatives(run)}"
        )
    choice = "the run's last step" if step == progress.step else "the run's best step"
    return Source(checkpoint=checkpoint, export=export, run=run, step=step, choice=choice)


def _latest_of(run: RunDir) -> Source:
    if not (checkpoints := run.whole_checkpoints()):
        raise ValueError(f"{run.path}: found nothing to convert. {alternatives(run)}")
    step, checkpoint = checkpoints[-1]
    choice = "the latest complete checkpoint"
    if not run.read_progress().done:
        choice += " of an unfinished run"
    result = run.read_result()
    for best in result.kept[:1] if result else ():
        if best.step != step and run.best_export(best.step).is_dir():
            choice += f"; the best step is in {run.best_export(best.step)}"
    return Source(checkpoint=checkpoint, run=run, step=step, choice=choice)


def _is_same(path: Path, other: Path) -> bool:
    return other.exists() and path.samefile(other)


def _problem(path: Path) -> str:
    if not path.exists():
        return "no such directory"
    if not path.is_dir():
        return "found a file, expected a directory"
    if any(path.glob("*.distcp")):
        return f"the checkpoint is incomplete, because its hidden file {METADATA} is missing"
    return "found neither a run nor a Megatron checkpoint"


def _nearby(path: Path) -> str:
    """Suggest the runs, checkpoints or models in `path`, or next to it if it is no directory."""
    if is_model(path):
        return "It is already a Hugging Face model. `megadistill convert megatron` converts those."
    if is_adapter(path):
        return "It is a LoRA adapter. Merge it with `megadistill convert adapter`."
    if any(path.glob("*.distcp")):
        return "Copy the whole directory again."
    if is_model(path / "model"):  # The output directory of `recover` or `specialize`.
        return f"Its model is already in Hugging Face format, in {path / 'model'}."
    folder = path if path.is_dir() else path.parent
    inside = sorted([*folder.glob("*"), *folder.glob("runs/*")], reverse=True)
    inside = [one for one in inside if not _STATE_PARTS.fullmatch(one.name)]
    readable = [one for one in (folder, *inside) if os.access(one, os.R_OK | os.X_OK)]
    if found := [one for one in readable if (one / METADATA).is_file() or is_run(one)]:
        return _pass_one_of(found)
    if path.is_dir() and (problem := output_problem(path)):
        return f"It {problem}"
    return "Pass a run's directory, or a checkpoint in Megatron's torch_dist format."


def _pass_one_of(paths: Iterable[Path]) -> str:
    names = [str(path) for path in paths]
    if len(names) == 1:
        return f"Pass {names[0]} instead."
    more = f" and {len(names) - MAX_SUGGESTIONS} more" if len(names) > MAX_SUGGESTIONS else ""
    return f"Pass one of these instead: {', '.join(names[:MAX_SUGGESTIONS])}{more}."
