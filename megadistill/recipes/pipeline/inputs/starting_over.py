"""Clears a pipeline's directory for new inputs, without deleting anything.

The user may have put files into any folder, under any name, so the old work is renamed as a whole.
"""

import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from megadistill.common.locate import local, split_adapter_name
from megadistill.common.utils.user_files import is_real_directory, move, unused_path
from megadistill.config import ConfigError
from megadistill.config.pipelines import PipelineConfig, RecoverConfig
from megadistill.data.readers.files import files_of
from megadistill.launch.runtime.processes import say
from megadistill.launch.workflow.records import LOCK, PLAN
from megadistill.recipes.pipeline.inputs.checks import RECOVER_FLAGS, SPECIALIZE_FLAGS
from megadistill.recipes.pipeline.inputs.domain_documents import (
    document_files,
)
from megadistill.recipes.pipeline.inputs.record import (
    CONFIG_FILE,
    models_of,
    sources_of,
)
from megadistill.recipes.pipeline.workspace.directory import command_of

WORK = (
    "configs",
    "data",
    "decisions",
    "models",
    "recover",
    "runs",
    "specialize",
    "stages",
    "phases.json",
    PLAN,
)
"""The folders and files whose contents follow from the settings."""
EARLIER = "earlier"
"""The work of earlier attempts is in `earlier-1`, `earlier-2` and so on."""


def set_work_aside(root: Path) -> None:
    """Move the work folders to `earlier-N`, and tell the user. The caller must hold the lock."""
    lock = root / LOCK
    entries = [root / name for name in WORK]
    if is_real_directory(lock.parent):  # The lock excludes others only while it keeps its path.
        entries.remove(lock.parent)
        entries += [entry for entry in lock.parent.iterdir() if entry != lock]
    earlier = unused_path(root / EARLIER)
    earlier.mkdir(mode=0o700)
    say(
        f"{root}: the inputs have changed and nothing had finished, so it starts over. The earlier "
        f"work, with any files that you added to its folders, is moved to {earlier}."
    )
    if (root / CONFIG_FILE).exists():  # It is copied, because the command may have to be repeated.
        shutil.copyfile(root / CONFIG_FILE, earlier / CONFIG_FILE)
    for entry in filter(os.path.lexists, entries):
        if entry.is_symlink():
            say(f"{entry}: this link is moved too, so new work does not go to {entry.readlink()}.")
        move(entry, earlier / entry.relative_to(root))


def reject_inputs_inside(config: PipelineConfig) -> None:
    """Raise `ConfigError` if the output directory holds a model or data file of the pipeline."""
    flags = RECOVER_FLAGS if isinstance(config, RecoverConfig) else SPECIALIZE_FLAGS
    inside = {key: path for key, path in _input_paths(config) if _is_inside(path, config.root)}
    if inside:
        problems = [
            f"{flags.get(key, key)}: {path} is inside the output directory, where it could be "
            f"moved or overwritten. Move it out of {config.root}, or choose another --output."
            for key, path in inside.items()
        ]
        raise ConfigError.listing(f"cannot {command_of(type(config))}", problems)


def _input_paths(config: PipelineConfig) -> Iterator[tuple[str, Path]]:
    for key, name in models_of(config).items():
        for part in filter(None, split_adapter_name(name)):
            if (folder := local("model", part)) is not None:
                files = filter(Path.is_file, folder.iterdir())
                yield from ((key, path) for path in (*files, folder))
    for key, source in sources_of(config).items():
        with suppress(ValueError):  # `input_problems` reports it.
            paths = document_files(config, key) or files_of(source.location, download=False)
            yield from ((key, path) for path in paths)


def _is_inside(path: Path, root: Path) -> bool:
    """Return whether `path` leads to `root` or through it, with links resolved."""
    return any(part.resolve().is_relative_to(root.resolve()) for part in (path, *path.parents))
