"""The inputs of the GPU benchmarks: random models with Qwen3's shapes, and a config that uses them.

The models show speed and memory, and say nothing about quality. Writing them needs no GPU.
"""

import json
import math
import shutil
import tempfile
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import batched
from pathlib import Path

import numpy as np
import numpy.typing as npt

from megadistill.config.core_yaml import write_yaml
from megadistill.models.architectures.families import read_spec
from megadistill.models.architectures.shapes import tensor_shapes
from megadistill.models.weights.weight_files import INDEX_FILE

DEFAULT_FOLDER = Path(tempfile.gettempdir()) / "megadistill-bench"
LORA = ("student.lora.rank=32", "student.lora.alpha=64")
PROMPTS_FILE = "prompts.jsonl"
"""The file beside the config that a run reads. A benchmark that needs prompts writes it."""
END, USER, ASSISTANT = 1, 3, 4
NUM_SPECIAL_TOKENS = 5
"""The IDs and the number of the special tokens that `make_tokenizer` adds."""
POOL_SIZE = 2**22 + 1
"""The number of random values that the matrices repeat. It is odd, so that no two rows are equal."""
WEIGHT_STD = 0.01
TENSORS_PER_FILE = 22
FINAL_NORM = "model.norm.weight"
"""The only tensor in which the teacher differs from the student."""

Bits = npt.NDArray[np.uint16]
"""The bit patterns of bf16 values."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Shape:
    """The sizes in which Qwen3's dense models differ."""

    width: int
    mlp_width: int
    layers: int
    heads: int
    tied: bool
    kv_heads: int = 8
    head_dim: int = 128
    vocab_size: int = 151936


SHAPES = {
    "tiny": Shape(width=128, mlp_width=256, layers=2, heads=4, tied=True, kv_heads=2, head_dim=32, vocab_size=512),
    "1.7b": Shape(width=2048, mlp_width=6144, layers=28, heads=16, tied=True),
    "8b-third": Shape(width=4096, mlp_width=12288, layers=12, heads=32, tied=False),
    "8b": Shape(width=4096, mlp_width=12288, layers=36, heads=32, tied=False),
}  # fmt: skip


def word(token_id: int) -> str:
    """Return the word that has this token ID."""
    return f"w{token_id:06}"


def with_template(token_ids: Sequence[int]) -> list[int]:
    """Return the prompt that the chat template makes of a user's words."""
    return [USER, *token_ids, END, ASSISTANT]


def write_run(folder: Path, shape: str, *, gpu: bool) -> Path:
    """Write the models unless `folder` has them, and return a config that distills one into the other."""
    models = folder.absolute() / shape
    if not models.exists():
        unfinished = models.with_name(f"{shape}.unfinished")
        shutil.rmtree(unfinished, ignore_errors=True)
        _write_models(unfinished, shape)
        unfinished.rename(models)
    prompts = {"kind": "file", "path": str(models / PROMPTS_FILE)}
    tree = {
        "name": f"qwen3-{shape}",
        "steps": 100,
        "device": "cuda" if gpu else "cpu",
        "student": {"path": str(models / "student")},
        "teachers": {"teacher": {"path": str(models / "teacher")}},
        "algorithm": {"kind": "mopd", "branches": {"main": {"pool": "main", "teacher": "teacher"}}},
        "data": {
            "pools": {"main": {"sources": [prompts], "shuffle": False}},
            "max_prompt_tokens": 256,
            "heldout_fraction": 0,
        },
        "batch": {"size": 64},
        "rollout": {"placement": "colocated" if gpu else "split"},
        "evaluate": {"every": 0},
        "checkpoint": {"every": 100, "keep": 1, "export": False},
        "cluster": {"gpus_per_node": int(gpu)},
        "log": {"wandb": "off"},
    }
    file = models / "run.yaml"
    file.write_text(write_yaml(tree), encoding="utf-8")
    return file


def _write_models(folder: Path, name: str) -> None:
    """Write `student` and `teacher`, which share all files but the final norm's by hard links."""
    student, teacher = folder / "student", folder / "teacher"
    _write_settings(student, name)
    rng = np.random.default_rng(0)
    pool = _bf16(rng.normal(0, WEIGHT_STD, POOL_SIZE))
    shapes = tensor_shapes(read_spec(student))
    groups = [
        *batched((one for one in shapes if one != FINAL_NORM), TENSORS_PER_FILE, strict=False),
        (FINAL_NORM,),
    ]
    files = {f"model-{n:05}-of-{len(groups):05}.safetensors": g for n, g in enumerate(groups, 1)}
    starts = dict(zip(shapes, rng.integers(POOL_SIZE, size=len(shapes)), strict=True))

    def write(file: str) -> None:
        tensors = {
            one: (shapes[one], np.roll(pool, starts[one]) if len(shapes[one]) > 1 else _bf16(np.ones(shapes[one])))
            for one in files[file]
        }  # fmt: skip
        _write_safetensors(student / file, tensors)

    *shared, last = files
    with ThreadPoolExecutor() as threads:
        list(threads.map(write, shared))
    index = {
        "metadata": {"total_size": 2 * sum(map(math.prod, shapes.values()))},
        "weight_map": {one: file for file, group in files.items() for one in group},
    }
    (student / INDEX_FILE).write_text(json.dumps(index), encoding="utf-8")
    teacher.mkdir()
    for file in student.iterdir():
        (teacher / file.name).hardlink_to(file)
    for model, spread in ((student, 0.0), (teacher, 0.3)):
        norm = _bf16(rng.normal(1, spread, shapes[FINAL_NORM]))
        _write_safetensors(model / last, {FINAL_NORM: (shapes[FINAL_NORM], norm)})


def _write_settings(model: Path, name: str) -> None:
    from transformers import GenerationConfig, Qwen3Config  # noqa: PLC0415 - slow to import

    from megadistill.commands.verify.small_run import make_tokenizer  # noqa: PLC0415

    shape = SHAPES[name]
    tokenizer = make_tokenizer(map(word, range(NUM_SPECIAL_TOKENS, shape.vocab_size)))
    tokenizer.pad_token = tokenizer.unk_token
    tokenizer.save_pretrained(model)
    config = Qwen3Config(
        architectures=["Qwen3ForCausalLM"],
        dtype="bfloat16",
        vocab_size=shape.vocab_size,
        hidden_size=shape.width,
        intermediate_size=shape.mlp_width,
        num_hidden_layers=shape.layers,
        num_attention_heads=shape.heads,
        num_key_value_heads=shape.kv_heads,
        head_dim=shape.head_dim,
        tie_word_embeddings=shape.tied,
        max_position_embeddings=40960,
        eos_token_id=tokenizer.eos_token_id,
    )
    config.save_pretrained(model)
    GenerationConfig.from_model_config(config).save_pretrained(model)


def _write_safetensors(file: Path, tensors: Mapping[str, tuple[tuple[int, ...], Bits]]) -> None:
    """Write tensors that repeat their values to fill their shapes, without building them in memory."""
    header: dict[str, object] = {"__metadata__": {"format": "pt"}}
    end = 0
    for name, (shape, _) in tensors.items():
        start, end = end, end + 2 * math.prod(shape)
        header[name] = {"dtype": "BF16", "shape": shape, "data_offsets": [start, end]}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    with file.open("wb") as stream:
        stream.write(len(text).to_bytes(8, "little") + text)
        for shape, values in tensors.values():
            for remaining in range(math.prod(shape), 0, -len(values)):
                stream.write(values[:remaining].data)


def _bf16(values: npt.NDArray[np.float64]) -> Bits:
    return (values.astype(np.float32).view(np.uint32) >> 16).astype(np.uint16)
