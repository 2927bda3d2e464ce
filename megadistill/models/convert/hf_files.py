"""Reads and writes the safetensors files of Hugging Face models, one tensor at a time."""

import json
import shutil
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from types import MappingProxyType
from typing import Any

import torch

from megadistill.common.utils.atomic import atomic_directory, remove_incomplete
from megadistill.common.utils.model_files import read_settings
from megadistill.common.utils.text_config import (
    TEXT_CONFIG,
    is_wrapper,
    with_text_settings,
)
from megadistill.data.images.processing import image_processor
from megadistill.data.tokens.tokenizer_files import (
    GENERATION_FILE,
    IMAGE_LIMIT_FILE,
    PROCESSOR_FILES,
    TEMPLATE_FILES,
    VOCABULARY_FILES,
    chat_templates,
    eos_ids,
    stop_ids,
    turn_end,
    with_stop_ids,
)
from megadistill.data.tokens.vocabularies import learned_stop_ids
from megadistill.models.architectures.quantization import check_unquantized
from megadistill.models.architectures.standard_config import standard_config
from megadistill.models.convert.model_card import CARD_FILE, Origin, model_card
from megadistill.models.convert.remote_code import settle_remote_code
from megadistill.models.convert.tokenizer_export import add_vocabulary_files, keep_one_template
from megadistill.models.resolve import resolve_model
from megadistill.models.weights.weight_files import (
    INDEX_FILE,
    SINGLE_FILE,
    StoredTensor,
    open_weights,
    stored_tensors,
)

COPIED_FILES = (
    *(GENERATION_FILE, *PROCESSOR_FILES),
    *("LICENSE*", "LICENCE*", "NOTICE*", "USE_POLICY*"),
)
"""Files copied with a model besides its config and tokenizer, including its license terms."""


class SafetensorsReader:
    """Reads a model's tensors by name, with one weight file memory-mapped at a time.

    A returned tensor is a view of the mapped file, so copy it to keep it past the next call.
    Calling the reader is the same as calling `read`, which lets it serve as a `mapping.Read`.
    """

    def __init__(self, model: str | Path) -> None:
        """Open a model, given its path or name as in a config.

        Raises `ValueError` if it has no safetensors weights or is quantized. Whether the
        directory holds anything else is up to the caller to check, with `weight_checks`.
        """
        self.directory = resolve_model(str(model))
        self.tensors = {name: copies[0] for name, copies in stored_tensors(self.directory).items()}
        check_unquantized(self.directory, {name: t.dtype for name, t in self.tensors.items()})
        self._open_name: str | None = None
        self._open: Any = None  # A `safe_open` handle, which is untyped.

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(self.tensors)

    def read(self, name: str) -> torch.Tensor:
        """Read a tensor. Raises `ValueError` if the model has none of that name."""
        tensor: torch.Tensor = self._file_of(name).get_tensor(name)
        return tensor

    __call__ = read

    def shape(self, name: str) -> tuple[int, ...]:
        """Return a tensor's shape without reading its data."""
        return self._stored(name).shape

    def dtype(self, name: str) -> torch.dtype:
        """Return a tensor's dtype without reading its data."""
        piece = self._file_of(name).get_slice(name)
        sample: torch.Tensor = piece[...] if not piece.get_shape() else piece[:0]
        return sample.dtype

    def _stored(self, name: str) -> StoredTensor:
        if name not in self.tensors:
            raise ValueError(
                f"{self.directory}: no tensor {name!r} among the model's {len(self.tensors)}"
            )
        return self.tensors[name]

    def _file_of(self, name: str) -> Any:
        file = self._stored(name).file.name
        if self._open is None or file != self._open_name:
            self._open = open_weights(self.directory / file, "pt")
            self._open_name = file
        return self._open


@contextmanager
def writing_model(
    out_dir: str | Path, max_shard_bytes: float = 5e9, *, replace: bool = False, sync: bool = True
) -> Iterator[SafetensorsWriter]:
    """Yield a writer for a new model directory, which appears only if the block succeeds.

    See `atomic_directory` for `replace` and `sync`.
    """
    target = Path(out_dir).absolute()
    remove_incomplete(target.parent, target.name)
    with atomic_directory(target, replace=replace, sync=sync) as staging:
        writer = SafetensorsWriter(staging, max_shard_bytes)
        try:
            yield writer
        finally:
            writer.close()
        writer.name_shards()


class SafetensorsWriter:
    """Streams tensors into a Hugging Face model directory without keeping them in memory."""

    def __init__(self, directory: Path, max_shard_bytes: float) -> None:
        self._directory = directory
        self._max_shard_bytes = max_shard_bytes
        self._shards: list[_Shard] = []
        self._dtypes: Counter[torch.dtype] = Counter()

    def write(self, name: str, tensor: torch.Tensor, *, sets_dtype: bool = True) -> None:
        """Append a tensor, which may be a view and on any device.

        A tensor larger than the shard limit gets a shard of its own. `sets_dtype` says whether it
        counts toward the config's dtype. Raises `ValueError` for an unsupported dtype.
        """
        if tensor.dtype not in _DTYPE_NAMES:
            raise ValueError(
                f"{name}: found the dtype {tensor.dtype}, expected one of "
                f"{sorted(map(str, _DTYPE_NAMES))}"
            )
        if not self._shards or not self._shards[-1].has_room(name, tensor, self._max_shard_bytes):
            self.close()
            self._shards.append(_Shard(self._directory / f"shard-{len(self._shards)}"))
        self._shards[-1].write(name, tensor)
        self._dtypes[tensor.dtype] += tensor.numel() * sets_dtype

    def copy_metadata(
        self,
        source: str | Path,
        tokenizer: Path | None = None,
        changed: Mapping[str, object] = MappingProxyType({}),
    ) -> None:
        """Copy the config of `source`, with `changed` overriding keys, and its companion files.

        Call this after the last `write`, because the config's dtype is set to the one with the most
        written elements.
        """
        source = Path(source)
        config = with_text_settings(standard_config(read_settings(source / "config.json")), changed)
        config.pop("quantization_config", None)  # What is written is never quantized.
        for dtype, _ in self._dtypes.most_common(1):
            set_dtype(config, dtype)
            if is_wrapper(config):
                set_dtype(config[TEXT_CONFIG], dtype)
        text = json.dumps(config, indent=2, ensure_ascii=False) + "\n"
        (self._directory / "config.json").write_text(text, encoding="utf-8")
        copy_auxiliary_files(source, self._directory, tokenizer)

    def add_vocabulary_files(self, models: Iterable[Path]) -> None:
        """Apply the function `add_vocabulary_files` to this model. Call `copy_metadata` first."""
        add_vocabulary_files(self._directory, models)

    def stop_like(self, models: Iterable[Path]) -> None:
        """Apply the function `stop_like` to this model. Call it after `copy_metadata`."""
        stop_like(self._directory, models)

    def add_stop_ids(self, token_ids: Iterable[int]) -> None:
        """Apply the function `add_stop_ids` to this model. Call it after `copy_metadata`."""
        add_stop_ids(self._directory, token_ids)

    def limit_images(self, source: Path, max_tokens: int | None) -> None:
        """Apply the function `limit_images` to this model. Call it after `copy_metadata`."""
        limit_images(self._directory, source, max_tokens)

    def write_card(self, origin: Origin) -> None:
        """Write the model card."""
        (self._directory / CARD_FILE).write_text(model_card(origin), encoding="utf-8")

    def copy_card(self, model: Path) -> None:
        """Copy the model card of a model with the same weights."""
        shutil.copyfile(model / CARD_FILE, self._directory / CARD_FILE)

    def close(self) -> None:
        """Finish the shard that is being written."""
        for shard in self._shards[-1:]:
            shard.close()

    def name_shards(self) -> None:
        """Give the closed shards their final names, and write the index."""
        count = len(self._shards)
        files: dict[str, str] = {}
        for number, shard in enumerate(self._shards, start=1):
            file = f"model-{number:05d}-of-{count:05d}.safetensors" if count > 1 else SINGLE_FILE
            shard.path.rename(self._directory / file)
            files.update(dict.fromkeys(shard.header, file))
        if count > 1:
            total = sum(shard.num_bytes for shard in self._shards)
            index = {"metadata": {"total_size": total}, "weight_map": files}
            text = json.dumps(index, indent=2, sort_keys=True) + "\n"
            (self._directory / INDEX_FILE).write_text(text, encoding="utf-8")


class _Shard:
    """One safetensors file, written sequentially.

    The header holds the tensors' offsets, which are known only at the end, so space is reserved for
    it. The format allows padding the header with spaces.
    """

    header_bytes = 128 * 1024 - 8
    bytes_per_name = 200
    """Upper bound on the size of a tensor's header entry, excluding its name."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.num_bytes = 0
        self.header: dict[str, dict[str, object]] = {}
        self._room = self.header_bytes - self.bytes_per_name
        self._stream = path.open("wb")
        self._stream.seek(8 + self.header_bytes)

    def has_room(self, name: str, tensor: torch.Tensor, max_bytes: float) -> bool:
        """Return whether `tensor` fits the size limit and the header, and would be aligned."""
        return (
            self.num_bytes + tensor.nbytes <= max_bytes
            and self._room >= len(name) + self.bytes_per_name
            and self.num_bytes % tensor.itemsize == 0
        )

    def write(self, name: str, tensor: torch.Tensor) -> None:
        assert name not in self.header, f"{name} was written twice"
        data = tensor.detach().cpu().contiguous()
        end = self.num_bytes + data.nbytes
        self.header[name] = {
            "dtype": _DTYPE_NAMES[data.dtype],
            "shape": list(data.shape),
            "data_offsets": [self.num_bytes, end],
        }
        self._stream.write(data.flatten().view(torch.uint8).numpy().data)
        self.num_bytes = end
        self._room -= len(name) + self.bytes_per_name

    def close(self) -> None:
        """Write the header into the reserved space and close the file."""
        header = {"__metadata__": {"format": "pt"}, **self.header}
        text = json.dumps(header, separators=(",", ":")).encode().ljust(self.header_bytes)
        self._stream.seek(0)
        self._stream.write(len(text).to_bytes(8, "little") + text)
        self._stream.close()


_DTYPE_NAMES = {
    torch.float64: "F64",
    torch.float32: "F32",
    torch.float16: "F16",
    torch.bfloat16: "BF16",
    torch.float8_e4m3fn: "F8_E4M3",
    torch.int64: "I64",
    torch.int32: "I32",
    torch.uint8: "U8",
    torch.bool: "BOOL",
}


def set_dtype(config: dict[str, object], dtype: torch.dtype) -> None:
    """Record `dtype` under the keys that the config already uses, `dtype` or `torch_dtype`."""
    for key in {"dtype", "torch_dtype"} & config.keys() or {"dtype"}:
        config[key] = str(dtype).removeprefix("torch.")


def copy_auxiliary_files(source: Path, target: Path, tokenizer: Path | None = None) -> None:
    """Copy the generation config, license files, processor, tokenizer and chat template.

    The tokenizer and the chat template each come from the directory `tokenizer` if it has one. So
    does the processor, if it has the options of a training with images.
    """
    tokenizer_dir = source
    if tokenizer and (tokenizer / "tokenizer_config.json").is_file():
        tokenizer_dir = tokenizer
    template_dir = tokenizer if tokenizer and chat_templates(tokenizer) else source
    directories = dict.fromkeys(COPIED_FILES, source) | dict.fromkeys(
        VOCABULARY_FILES, tokenizer_dir
    )
    directories |= dict.fromkeys(TEMPLATE_FILES, template_dir)
    if tokenizer and (tokenizer / IMAGE_LIMIT_FILE).is_file():
        directories |= dict.fromkeys(PROCESSOR_FILES, tokenizer)
    for pattern, directory in directories.items():
        for file in filter(Path.is_file, directory.glob(pattern)):
            copy = target / file.relative_to(directory)
            copy.parent.mkdir(exist_ok=True)
            shutil.copyfile(file, copy)
    add_vocabulary_files(target, [source])
    keep_one_template(target, chat_templates(template_dir))
    settle_remote_code(target, source)


def limit_images(directory: Path, source: Path, max_tokens: int | None) -> None:
    """Make a newly written model's processor, copied from `source`, scale images as in training."""
    if max_tokens:
        image_processor(source, max_tokens).save_options(directory)


def stop_like(directory: Path, models: Iterable[Path], base: Path | None = None) -> None:
    """Make a newly written model stop at its end of turn, and at those of its source models.

    An adapter has no config of its own, so it needs its `base`.
    """
    source = base or directory
    if missing := learned_stop_ids(source, models):
        add_stop_ids(directory, stop_ids(source) | missing)
    elif (end := turn_end(source)) and (settings := with_stop_ids(source, [end.token_id])):
        add_stop_ids(directory, eos_ids(settings))


def add_stop_ids(directory: Path, token_ids: Iterable[int]) -> None:
    """Add EOS tokens to a newly written model's generation config, which transformers stops at."""
    if settings := with_stop_ids(directory, token_ids):
        text = json.dumps(settings, indent=2) + "\n"
        (directory / GENERATION_FILE).write_text(text, encoding="utf-8")
