"""Lists the weight files of a Hugging Face model and checks that they are complete."""

import json
from pathlib import Path
from typing import Any

import numpy as np
from safetensors import SafetensorError, safe_open

from megadistill.resolve import check_content, read_settings

SINGLE_FILE = "model.safetensors"
INDEX_FILE = "model.safetensors.index.json"
EMBEDDING = "model.embed_tokens.weight"
HEAD = "lm_head.weight"
BLOCK_BYTES = 1 << 24


def weight_map(directory: Path) -> dict[str, str]:
    """Map each tensor name to its file name, using the index or the single weight file.

    Raises `ValueError` if there is neither, if both exist and disagree, or if the index has no map
    or refers to a missing file or tensor.
    """
    index = directory / INDEX_FILE
    single = directory / SINGLE_FILE
    if not index.exists():
        if not single.exists():
            raise ValueError(
                f"{directory}: found neither {INDEX_FILE} nor {SINGLE_FILE}; "
                "only safetensors weights are read"
            )
        return dict.fromkeys(open_weights(single).keys(), SINGLE_FILE)
    files: Any = read_settings(index).get("weight_map")
    if not isinstance(files, dict) or not files:
        raise ValueError(
            f"{index}: weight_map: found {files!r}, expected a mapping from tensor names to files. "
            "Download the file again."
        )
    if invalid := sorted({str(file) for file in files.values() if Path(str(file)).name != file}):
        raise ValueError(f"{index}: found {invalid}, expected plain file names")
    missing = sorted({file for file in files.values() if not (directory / file).exists()})
    if missing:
        raise ValueError(f"{index}: lists missing files {missing}. Download the model again.")
    if single.exists() and SINGLE_FILE not in files.values():
        raise ValueError(
            f"{index}: does not list {single}, so the directory has two sets of weights. Delete "
            "the one that you do not want."
        )
    contents = {file: set(open_weights(directory / file).keys()) for file in set(files.values())}
    if absent := sorted(name for name, file in files.items() if name not in contents[file]):
        raise ValueError(
            f"{index}: lists {len(absent)} tensors that are missing from their files, such as "
            f"{absent[0]} in {files[absent[0]]}. Download the model again."
        )
    return files


def open_weights(file: Path, framework: str = "np") -> Any:  # `safe_open` is untyped.
    """Open a safetensors file. Raises `ValueError` if it is truncated or invalid."""
    try:
        return safe_open(file, framework=framework)
    except SafetensorError as error:
        check_content(file, "weights")
        raise ValueError(
            f"{file}: not a complete safetensors file ({error}). Download it again."
        ) from error


def check_weights(directory: Path) -> None:
    """Raise `ValueError` unless the weights are complete and agree with `tie_word_embeddings`.

    Completeness is judged by each file's header and length. If a tied model stores an LM head that
    differs from its embedding, transformers would use the head but vLLM the embedding.
    """
    files = weight_map(directory)
    config = directory / "config.json"
    is_tied = read_settings(config).get("tie_word_embeddings")
    if EMBEDDING not in files or is_tied is None:
        return
    if not is_tied and HEAD not in files:
        raise ValueError(
            f"{config}: tie_word_embeddings: found false, but the weights have no {HEAD}. Download "
            "them again, or set it to true if the LM head is tied to the embedding."
        )
    if is_tied and HEAD in files:
        head, embedding = (
            _tensor_bytes(directory / files[name], name) for name in (HEAD, EMBEDDING)
        )
        blocks = range(0, max(len(head), len(embedding)), BLOCK_BYTES)
        if any(
            not np.array_equal(head[start:][:BLOCK_BYTES], embedding[start:][:BLOCK_BYTES])
            for start in blocks
        ):
            raise ValueError(
                f"{config}: tie_word_embeddings: found true, but {HEAD} in {files[HEAD]} differs "
                f"from {EMBEDDING}. Set it to false to keep this LM head, or delete the tensor."
            )


def _tensor_bytes(file: Path, name: str) -> Any:  # np.memmap of uint8
    """Memory-map the raw bytes of a tensor. NumPy has no bf16 dtype to read it as."""
    with file.open("rb") as stream:
        length = int.from_bytes(stream.read(8), "little")
        begin, end = json.loads(stream.read(length))[name]["data_offsets"]
    return np.memmap(file, np.uint8, "r", 8 + length + begin, end - begin)
