"""Resolves the name of a model to a directory in standard form, with any adapter merged in."""

import hashlib
import logging
import re
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from megadistill.common.locate import (
    BASE_SEPARATOR,
    HUB_NAME,
    TOKENIZER_FILES,
    adapter_preview,
    locate,
    split_adapter_name,
    split_hub_name,
)
from megadistill.common.utils.locks import held_lock
from megadistill.common.utils.model_files import (
    ADAPTER_CONFIG,
    ADAPTER_WEIGHTS,
    is_quantized_release,
    read_settings,
)
from megadistill.common.utils.tokenizer_location import has_tokenizer, tokenizer_home
from megadistill.common.utils.training_outputs import VERL_ADAPTER
from megadistill.config import cache_dir
from megadistill.config.schema import TeacherConfig

log = logging.getLogger(__name__)

MERGE_VERSION = ("0.4.0", 4)
"""Part of a merged adapter's cache key. Raise it only when the merge or its checks change, since
unfinished work names the merged model by its path.
"""
BASE_ADVICE = (
    "Name the unquantized 16-bit base model with `megadistill convert adapter --base MODEL`, or "
    f"write ADAPTER{BASE_SEPARATOR}MODEL wherever a model is expected."
)
_QUANTIZED_NAME = re.compile(
    r"[-_.]([2-8]-?bits?|int[48]|nf4|(nv|mx)?fp[48](-dynamic)?|w[48]a\d+|awq|gptq|gguf)$",
    re.IGNORECASE,
)


def resolve_model(
    name: str,
    *,
    key: str | None = None,
    revision: str | None = None,
    files: list[str] | None = None,
    download: bool = True,
) -> Path:
    """Return the directory of model `name`, the value of the config key `key`. See `locate`.

    A PEFT adapter resolves to its base model with the adapter merged in. The merged model is
    written to the cache on first use, and so is the standard form of a model that is in another
    (see `weights.standard_form`).
    """
    path = locate("model", name, key=key, revision=revision, files=files, download=download)
    _, base = split_adapter_name(name)
    if (path / ADAPTER_CONFIG).is_file():
        return _merged_adapter(path, base, download=download)
    from megadistill.models.weights.standard_form import standard_form  # noqa: PLC0415 - it needs numpy

    if base is not None:
        return standard_form(path, with_tokenizer(base, key=key, download=download))
    return standard_form(path)


def with_tokenizer(name: str, *, key: str | None, download: bool = True) -> Path:
    """Return a directory with a model's tokenizer. Its weights are downloaded only to merge it."""
    path = locate("model", name, key=key, files=TOKENIZER_FILES, download=download)
    if has_tokenizer(path):
        return path
    files = None if (path / ADAPTER_CONFIG).is_file() else TOKENIZER_FILES
    return resolve_model(name, key=key, files=files, download=download)


def teacher_directory(
    teacher: TeacherConfig, *, key: str | None = None, download: bool = True
) -> Path:
    """Resolve a teacher's path. An endpoint needs no weights, so its few files are downloaded."""
    if teacher.endpoint is not None:
        return with_tokenizer(teacher.path, key=key)
    return resolve_model(teacher.path, key=key, download=download)


def looks_quantized(name: str, *, download: bool = True) -> bool:
    """Judge a model by its config, or by its Hub name if that is out of reach.

    With `download`, a config that is not cached is downloaded. Weights never are. The quantized
    releases that we dequantize do not count.
    """
    if split_adapter_name(name)[1] is not None:
        return False
    for may_download in sorted({False, download}):
        with suppress(ValueError):
            path = locate("model", name, files=["config.json"], download=may_download)
            config = read_settings(path / "config.json")
            # An adapter has no such config, and is often named after its quantized base.
            if config or may_download or (path / ADAPTER_CONFIG).exists():
                is_quantized = config.get("quantization_config") or config.get("quantization")
                return bool(is_quantized) and not is_quantized_release(config)
    repository, _ = split_hub_name(name)
    return bool(HUB_NAME.fullmatch(repository) and _QUANTIZED_NAME.search(repository))


def base_of_adapter(directory: Path, *, download: bool = True, base: str | None = None) -> Path:
    """Return the directory of `base`, by default the model that the adapter's config names.

    Raises `ValueError` if it cannot be found, or if the adapter's directory also holds a model.
    """
    file = directory / ADAPTER_CONFIG
    if weights := min(directory.glob("model*.safetensors"), default=None):
        raise ValueError(
            f"{directory}: found both an adapter and full weights ({weights.name}). If the adapter "
            f"is already merged into them, move {ADAPTER_CONFIG} and {ADAPTER_WEIGHTS} elsewhere. "
            "Otherwise, move the full model to a directory of its own."
        )
    settings = read_settings(file)
    name = settings.get("base_model_name_or_path") if base is None else base
    revision = settings.get("revision") if base is None else None
    parent = directory.resolve().parent
    if base is None and not name and directory.resolve().name == VERL_ADAPTER:
        # verl's model merger names no base model, but saves it around the adapter.
        name = str(parent) if any(parent.glob("model*.safetensors")) else name
    key = f"{file}: base_model_name_or_path" if base is None else f"{directory}: base model"
    if not isinstance(name, str) or not name:
        raise ValueError(f"{key}: found {name!r}, expected a model. {BASE_ADVICE}")
    if looks_quantized(f"{name}@{revision}" if revision else name, download=download):
        raise ValueError(f"{directory}: its base model is quantized ({name}). {BASE_ADVICE}")
    try:
        path = locate("model", name, key=key, revision=revision, download=download)
    except ValueError as error:
        if base is None:
            error.args = (f"{str(error).rstrip('.')}. {BASE_ADVICE}",)
        raise
    if path.samefile(directory):
        raise ValueError(f"{key}: found {name!r}, which is the adapter itself. {BASE_ADVICE}")
    return resolve_model(name, key=key, revision=revision, download=download)


def _merged_adapter(directory: Path, base: str | None, *, download: bool) -> Path:
    """Return the merged model, which is cached by the names, sizes and mtimes of its inputs."""
    folders = (directory, base_of_adapter(directory, download=download, base=base))
    if (preview := adapter_preview()) is not None:
        return preview(*folders)
    files = [file for folder in folders for file in sorted(folder.glob("*.*"))]
    if (home := tokenizer_home(directory)) and home != directory:
        files += sorted(file for pattern in TOKENIZER_FILES for file in home.glob(pattern))
    file_stats = [(str(f.resolve()), f.stat().st_size, f.stat().st_mtime_ns) for f in files]
    identity = repr([*MERGE_VERSION, file_stats])
    digest = hashlib.sha256(identity.encode()).hexdigest()[:16]
    model = cache_dir() / "merged" / f"{directory.name}-{digest}"
    if model.is_dir():
        return model
    model.parent.mkdir(parents=True, exist_ok=True)
    # All nodes of a job get here at once. The others must wait for the first, or they would treat
    # its partly written files as the leftovers of a crash.
    with held_lock(model.with_name(f"{model.name}.lock"), best_effort=True):
        if not model.is_dir():
            # Merge in a subprocess, so that the caller does not have to import torch.
            command = [sys.executable, "-m", "megadistill", "convert", "adapter"]
            command += [] if base is None else [f"--base={base}"]
            result = subprocess.run(
                [*command, directory, model], capture_output=True, text=True, check=False
            )
            output = result.stderr.strip()
            if result.returncode and not model.is_dir():  # another process may have made it
                raise ValueError(f"\n{output}".rpartition("\nmegadistill: ")[2].strip())
            if output and not result.returncode:
                log.warning("%s", output)
    return model
