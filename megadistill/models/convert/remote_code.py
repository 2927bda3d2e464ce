"""Settles the `auto_map` entries of a newly written model, which refer to its Python files."""

import json
import logging
import re
import shutil
from pathlib import Path

from megadistill.common.utils.model_files import read_settings
from megadistill.common.utils.text_config import TEXT_CONFIG, is_wrapper
from megadistill.models.architectures.families import FAMILIES, text_family

log = logging.getLogger(__name__)

_KEY = "auto_map"
_RELATIVE_IMPORT = re.compile(r"^\s*from\s+\.(?:(\w+)\s+import|\s*import\s+(\w+))", re.MULTILINE)


def settle_remote_code(directory: Path, source: Path) -> None:
    """Remove the entries if `source` is of a supported family, and otherwise copy their files.

    A supported family was trained with the classes of transformers, and should be served with them.
    Any other may have no such classes. The code is never run here.
    """
    is_built_in = str(text_family(read_settings(source / "config.json"))) in FAMILIES
    for file in sorted(directory.glob("*config.json")):
        settings = read_settings(file)
        parts = [settings, settings[TEXT_CONFIG]] if is_wrapper(settings) else [settings]
        entries = [part.pop(_KEY) for part in parts if _KEY in part]
        if not entries:
            continue
        if not is_built_in:
            modules = _modules_of(source, entries)
            if not (missing := sorted(module.name for module in modules if not module.is_file())):
                for module in modules:
                    shutil.copyfile(module, directory / module.name)
                continue
            log.warning(
                "%s: lacks %s, so the result's %s has no auto_map. If the model needs its own "
                "code, copy that entry and those files into the result.",
                source,
                ", ".join(missing),
                file.name,
            )
        file.write_text(json.dumps(settings, indent=2, ensure_ascii=False) + "\n", encoding="utf-8")


def code_files(directory: Path) -> set[Path]:
    """Return the Python files that a model's `auto_map` entries need."""
    configs = [read_settings(file) for file in directory.glob("*config.json")]
    configs += [config[TEXT_CONFIG] for config in configs if is_wrapper(config)]
    return _modules_of(directory, [config.get(_KEY) for config in configs])


def _modules_of(source: Path, entries: list[object]) -> set[Path]:
    """Return the files that these entries name, and all that they import from their directory."""
    # An entry such as `org/name--module.Class` refers to another repository.
    names = set(re.findall(r'"(\w+)\.\w+"', json.dumps(entries)))
    modules: set[Path] = set()
    pending = [source / f"{name}.py" for name in names]
    while pending:
        module = pending.pop()
        if module not in modules and module.is_file():
            imports = _RELATIVE_IMPORT.findall(module.read_text(encoding="utf-8", errors="replace"))
            pending += [source / f"{first or second}.py" for first, second in imports]
        modules.add(module)
    return modules
