"""Recognizes a run's models and data files by their contents, so that they may move.

The hashes cover files of up to 64 MiB in full. Of larger ones they cover evenly spaced blocks and
the end of each tensor, which keeps them quick for a model of any size.
"""

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from megadistill.common.locate import TOKENIZER_FILES, locate, split_adapter_name
from megadistill.common.utils.hashing import (
    WHOLE_BYTES,
    content_hash,
    fingerprint,
    hash_of,
    sampled_fingerprints,
)
from megadistill.common.utils.model_files import ADAPTER_CONFIG, read_settings
from megadistill.common.utils.tokenizer_location import OLDER, TOKENIZER, tokenizer_home
from megadistill.config import RunConfig
from megadistill.config.data import DatasetSource, FileSource, Source
from megadistill.config.schema import ModelConfig, TeacherConfig
from megadistill.data.readers.paths import files_of

Input = ModelConfig | FileSource | DatasetSource

SETTINGS_FILES = ("config.json", "generation_config.json")
TOKENIZER_SETTINGS = (
    *("tokenizer_config.json", "special_tokens_map.json", "added_tokens.json"),
    *("chat_template.*", "additional_chat_templates/*"),
)
TENSOR_BYTES = 4096
MAX_TENSORS = 512
"""The bytes that are read at the end of a tensor, and the most tensors of a file that are read."""
MAX_BASE_MODELS = 8


@dataclass(frozen=True, slots=True, kw_only=True)
class KnownInput:
    """The record of a model or a data source that a run has used."""

    path: str
    revision: str | None = None
    """Its name when the run began."""
    content: str | None
    """The hash of its files when the latest attempt started, or None if that is unknown."""

    @classmethod
    def of(cls, named: Input | KnownInput, content: str | None) -> KnownInput:
        return cls(path=named.path, revision=name_of(named)["revision"], content=content)


def inputs_of(config: RunConfig) -> dict[str, Input]:
    """Return the sections that name a model or data files, by the key of their `path`."""
    inputs: dict[str, Input] = {"student.path": config.student}
    inputs |= {_teacher_key(name): teacher for name, teacher in config.teachers.items()}
    for name, pool in config.data.pools.items():
        for index, source in enumerate(pool.sources):
            if isinstance(source, FileSource | DatasetSource):
                inputs[_source_key(name, index)] = source
    return inputs


def model_paths(config: RunConfig) -> dict[str, str]:
    """Return the path of every model of the run, by config key."""
    teachers = {f"teachers.{name}": model.path for name, model in config.teachers.items()}
    return {"student": config.student.path, **teachers}


def trainer_model_paths(config: RunConfig) -> dict[str, str]:
    """Return the path of every model that the trainer loads, by config key."""
    teachers = {f"teachers.{name}": model.path for name, model in config.trainer_teachers.items()}
    return {"student": config.student.path, **teachers}


def name_of(section: Input | KnownInput) -> dict[str, str | None]:
    """Return the settings that say where an input is."""
    revision = getattr(section, "revision", None)
    return {"path": section.path, "revision": revision}


def renamed(config: RunConfig, names: Mapping[str, Input | KnownInput]) -> RunConfig:
    """Return `config` with the inputs of these keys at other places."""

    def moved(key: str, section: ModelConfig | Source) -> ModelConfig | Source:
        if key not in names:
            return section
        fields = type(section).model_fields
        settings = {name: value for name, value in name_of(names[key]).items() if name in fields}
        return section.model_copy(update=settings)

    pools = {}
    for name, pool in config.data.pools.items():
        sources = [moved(_source_key(name, index), one) for index, one in enumerate(pool.sources)]
        pools[name] = pool.model_copy(update={"sources": sources})
    sections = {
        "student": moved("student.path", config.student),
        "teachers": {name: moved(_teacher_key(name), one) for name, one in config.teachers.items()},
        "data": config.data.model_copy(update={"pools": pools}),
    }
    return config.model_copy(update=sections)


def content_of(section: Input) -> str | None:
    """Hash an input wherever it is, or return None if its files are not on this machine."""
    try:
        with sampled_fingerprints():
            if not isinstance(section, ModelConfig):
                return _data_hash(section)
            is_endpoint = isinstance(section, TeacherConfig) and section.endpoint is not None
            return content_hash(_model_parts(section.path, with_weights=not is_endpoint))
    except ValueError, OSError:
        return None


def _teacher_key(name: str) -> str:
    return f"teachers.{name}.path"


def _source_key(pool: str, index: int) -> str:
    return f"data.pools.{pool}.sources[{index}].path"


def _data_hash(source: FileSource | DatasetSource) -> str:
    """Hash a source's files. Their names count, because the default row IDs contain them."""
    paths = files_of(source.location, download=False)
    return content_hash(
        [[path.name if path.is_file() else "", fingerprint(path)] for path in paths]
    )


def _model_parts(name: str, *, with_weights: bool, depth: int = 0) -> list[object]:
    """List the hashes of the files that a model's name stands for, including its base model's."""
    files = None if with_weights else TOKENIZER_FILES
    directory = locate("model", name, files=files, download=False)
    _, base = split_adapter_name(name)
    parts: list[object] = [_hashes(directory, SETTINGS_FILES)]
    if with_weights:
        # Only safetensors are downloaded from the Hub, so a clone's other formats must not count.
        weights = _hashes(directory, ("*.safetensors",)) or _hashes(directory, ("*.bin", "*.pt"))
        parts.append(weights)
    if not (directory / ADAPTER_CONFIG).is_file():
        if base is not None:
            directory = locate("model", base, files=TOKENIZER_FILES, download=False)
        return [*parts, _tokenizer_hashes(directory)]
    settings = dict(read_settings(directory / ADAPTER_CONFIG))
    named = str(settings.pop("base_model_name_or_path", ""))
    if revision := settings.pop("revision", None):
        named += f"@{revision}"
    if depth > MAX_BASE_MODELS:
        raise ValueError(f"{directory}: its chain of base models does not end")
    base_parts = _model_parts(base or named, with_weights=with_weights, depth=depth + 1)
    return [*parts, _tokenizer_hashes(directory), settings, base_parts]


def _tokenizer_hashes(directory: Path) -> dict[str, str]:
    home = tokenizer_home(directory) or directory
    vocabulary = _hashes(home, (TOKENIZER,)) or _hashes(home, (*OLDER, "merges.txt"))
    return vocabulary | _hashes(home, TOKENIZER_SETTINGS)


def _hashes(directory: Path, patterns: tuple[str, ...]) -> dict[str, str]:
    files = (file for pattern in patterns for file in directory.glob(pattern) if file.is_file())
    return {file.name: fingerprint(file) + hash_of(_tensor_ends(file)) for file in files}


def _tensor_ends(file: Path) -> Iterator[bytes]:
    """Yield the ends of a large file's tensors, since evenly spaced blocks miss the small ones."""
    size = file.stat().st_size
    if file.suffix != ".safetensors" or size <= WHOLE_BYTES:
        return
    with file.open("rb") as stream:
        header_bytes = int.from_bytes(stream.read(8), "little")
        header = json.loads(stream.read(min(header_bytes, WHOLE_BYTES)))
        header.pop("__metadata__", None)
        ends = sorted(8 + header_bytes + tensor["data_offsets"][1] for tensor in header.values())
        for end in ends[:: len(ends) // MAX_TENSORS + 1]:
            stream.seek(max(end - TENSOR_BYTES, 0))
            yield stream.read(TENSOR_BYTES)


def move_advice(key: str) -> str:
    """Say how a run that has begun finds an input again, as a clause without its period."""
    what = "data" if key.startswith("data.") else "model"
    setting = key.replace("[", ".").replace("]", "")  # A shell would interpret the brackets.
    return f"pass the original {what}'s new path as {setting}=PATH"
