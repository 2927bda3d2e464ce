"""Lists the weight files of a Hugging Face model, and reads their headers without torch."""

import json
import math
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
from safetensors import SafetensorError, safe_open

from megadistill.common.utils.escaping import shell_word
from megadistill.common.utils.model_files import ADAPTER_CONFIG, check_content, read_settings
from megadistill.common.utils.sharded_outputs import pickle_advice
from megadistill.common.utils.training_outputs import enclosing_problem
from megadistill.models.architectures.shapes import EMBEDDING, HEAD

SINGLE_FILE = "model.safetensors"
INDEX_FILE = "model.safetensors.index.json"
BLOCK_BYTES = 1 << 24
NUMPY_DTYPES = {"BF16": np.uint16, "F16": np.float16, "F32": np.float32, "F64": np.float64}

_OTHER_FORMATS = {
    "model-*.safetensors": f"The shards need their {INDEX_FILE}, so download it too.",
    "adapter_model.*": f"An adapter needs its {ADAPTER_CONFIG}.",
    "*.gguf": "Use the Hugging Face model that the GGUF file was made from.",
    "consolidated*": "Use the model's release in the Hugging Face format.",
}
"""Advice for a directory that has only these weight files."""
_STATE_DICTS = ("*model*.pt", "*model*.pth", "*.ckpt")


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredTensor:
    """A tensor's entry in the header of a safetensors file."""

    file: Path
    dtype: str
    """The dtype as safetensors names it, such as `BF16`."""
    shape: tuple[int, ...]
    start: int
    """Offset of the data in the file, in bytes."""
    num_bytes: int

    @property
    def is_empty(self) -> bool:
        return math.prod(self.shape) == 0

    def first_values(self, count: int) -> npt.NDArray[Any]:
        """Read at most `count` entries from the start of an unquantized tensor."""
        count = min(count, math.prod(self.shape))
        return as_floats(np.fromfile(self.file, NUMPY_DTYPES[self.dtype], count, offset=self.start))

    def equals(self, other: StoredTensor) -> bool:
        """Compare two tensors bitwise, a block at a time. NumPy has no bf16 dtype to read them."""
        if (self.dtype, self.shape) != (other.dtype, other.shape):
            return False
        first, second = (np.memmap(t.file, np.uint8, "r")[t.start :] for t in (self, other))
        blocks = (
            slice(start, min(start + BLOCK_BYTES, self.num_bytes))
            for start in range(0, self.num_bytes, BLOCK_BYTES)
        )
        return all(np.array_equal(first[block], second[block]) for block in blocks)


def as_floats(values: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Decode an array of `NUMPY_DTYPES`. NumPy has no bf16, which is the upper half of fp32."""
    is_bf16 = values.dtype == np.uint16
    return (values.astype(np.uint32) << 16).view(np.float32) if is_bf16 else values


def open_weights(file: Path, framework: str = "np") -> Any:  # `safe_open` is untyped.
    """Open a safetensors file. Raises `ValueError` if it is truncated or invalid."""
    try:
        return safe_open(file, framework=framework)
    except SafetensorError as error:
        check_content(file, "weights")
        raise ValueError(
            f"{file}: not a complete safetensors file ({error}). Download it again."
        ) from error


def read_header(file: Path) -> dict[str, StoredTensor]:
    """List a file's tensors by name. Raises `ValueError` as `open_weights` does."""
    names = open_weights(file).keys()
    with file.open("rb") as stream:
        length = int.from_bytes(stream.read(8), "little")
        header = json.loads(stream.read(length))
    tensors = {}
    for name in names:
        begin, end = header[name]["data_offsets"]
        tensors[name] = StoredTensor(
            file=file,
            dtype=header[name]["dtype"],
            shape=tuple(header[name]["shape"]),
            start=8 + length + begin,
            num_bytes=end - begin,
        )
    return tensors


def weight_map(directory: Path) -> dict[str, str]:
    """Map each tensor name to its file name. Raises `ValueError` as `stored_tensors` does."""
    return {name: copies[0].file.name for name, copies in stored_tensors(directory).items()}


def weight_paths(directory: Path) -> list[str]:
    """List the paths of a model's weight files, in order."""
    return sorted({str(directory / name) for name in weight_map(directory).values()})


def stored_tensors(directory: Path) -> dict[str, list[StoredTensor]]:
    """List every copy of each tensor in the single weight file, or in the files of the index.

    The copy that the index names comes first. As in transformers and vLLM, a tensor counts even if
    the index lists only its file. Raises `ValueError` if there is neither a single file nor an
    index, if both exist and disagree, or if the index refers to a missing file or tensor.
    """
    index = directory / INDEX_FILE
    if not index.exists():
        if not (directory / SINGLE_FILE).exists():
            raise _no_weights(directory)
        return {name: [tensor] for name, tensor in read_header(directory / SINGLE_FILE).items()}
    files = _read_index(index)
    headers = {file: read_header(directory / file) for file in sorted(set(files.values()))}
    # Some tools list both halves of a tied pair but store one. `weight_checks` reports an untied
    # model that lacks the other.
    halves = (HEAD, EMBEDDING.removeprefix("model"))
    if any(name.endswith(halves) and name in headers[file] for name, file in files.items()):
        files = {n: f for n, f in files.items() if n in headers[f] or not n.endswith(halves)}
    if absent := sorted(name for name, file in files.items() if name not in headers[file]):
        raise ValueError(
            f"{index}: lists {len(absent)} tensors that are missing from their files, such as "
            f"{absent[0]} in {files[absent[0]]}. Download the model again."
        )
    tensors = {name: [headers[file][name]] for name, file in files.items()}
    for file, header in headers.items():
        for name, tensor in header.items():
            if files.get(name) != file:
                tensors.setdefault(name, []).append(tensor)
    return tensors


def _read_index(index: Path) -> dict[str, str]:
    files: Any = read_settings(index).get("weight_map")
    if not isinstance(files, dict) or not files:
        raise ValueError(
            f"{index}: weight_map: found {files!r}, expected a mapping from tensor names to files. "
            "Download the file again."
        )
    if invalid := sorted({str(file) for file in files.values() if Path(str(file)).name != file}):
        raise ValueError(f"{index}: found {invalid}, expected plain file names")
    if missing := sorted(f for f in set(files.values()) if not (index.parent / f).is_file()):
        raise ValueError(f"{index}: lists missing files {missing}. Download the model again.")
    single = index.with_name(SINGLE_FILE)
    if single.exists() and SINGLE_FILE not in files.values():
        raise ValueError(
            f"{index}: does not list {single}, so the directory has two sets of weights. Delete "
            "the one that you do not want."
        )
    return files


def _no_weights(directory: Path) -> ValueError:
    problem = (
        f"{directory}: found neither {INDEX_FILE} nor {SINGLE_FILE}; "
        "only safetensors weights are read"
    )
    for pattern, advice in _OTHER_FORMATS.items():
        if file := min(directory.glob(pattern), default=None):
            return ValueError(f"{problem}. Found {file.name}. {advice}")
    if file := min(directory.glob("pytorch_model*.bin"), default=None):
        return ValueError(
            f"{problem}. Found {file.name}. If you trust this pickle, {resave_advice(directory)}"
        )
    if shards := enclosing_problem(directory):
        return ValueError(f"{problem}. {shards}")
    if file := next((file for pattern in _STATE_DICTS for file in directory.glob(pattern)), None):
        return ValueError(f"{problem}. Found {file.name}. {pickle_advice(file)}")
    return ValueError(problem)


def resave_advice(directory: Path) -> str:
    """Name the command that saves a model again with transformers, as the end of a sentence."""
    program = (
        "import sys, transformers as t; [auto.from_pretrained(sys.argv[1]).save_pretrained("
        "'resaved') for auto in (t.AutoModelForCausalLM, t.AutoTokenizer)]"
    )
    return f'run `python -c "{program}" {shell_word(directory)}`, and pass `resaved` instead.'
