"""Accounts for every tensor and weight file in a model directory, without torch.

Each one is read, skipped with a warning because it is known to be harmless, or rejected. The checks
read only headers, except to compare two tensors that should be copies of each other.
"""

from collections.abc import Collection, Mapping
from fnmatch import fnmatch
from pathlib import Path
from typing import Self

from megadistill.common.locate import SPARE_WEIGHTS, local
from megadistill.common.utils.model_files import ADAPTER_CONFIG, ADAPTER_WEIGHTS, read_settings
from megadistill.common.utils.text_config import text_config
from megadistill.common.utils.training_outputs import enclosing_problem
from megadistill.config.notices import warn_once
from megadistill.models.architectures.config_checks import (
    check_config,
    check_rope_blocks,
    check_vllm_config,
)
from megadistill.models.architectures.families import is_supported, read_spec
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.architectures.quantization import (
    ADVICE,
    QuantizedModelError,
    check_unquantized,
    declared_quantization,
    low_precision_tensor,
)
from megadistill.models.architectures.shapes import (
    EMBEDDING,
    HEAD,
    PER_TOKEN,
    Shape,
    compare_names,
    describe_mismatch,
    is_buffer,
    tensor_shapes,
)
from megadistill.models.resolve import looks_quantized
from megadistill.models.weights.dequantize import dequantized
from megadistill.models.weights.inner_adapters import inner_adapter_problem
from megadistill.models.weights.state_dicts import has_lora
from megadistill.models.weights.tensor_names import read_naming, text_tensors
from megadistill.models.weights.weight_files import (
    INDEX_FILE,
    SINGLE_FILE,
    StoredTensor,
    resave_advice,
    stored_tensors,
)

_WEIGHT_SUFFIXES = (
    *(".safetensors", ".bin", ".pt", ".pth", ".ckpt", ".distcp"),
    *(".gguf", ".onnx", ".h5", ".msgpack", ".npz"),
)
_TRAINED_PICKLES = ("non_lora_trainables.bin", "trainable_params.bin")
"""Trained weights that the scripts of LLaVA and LongLoRA save beside an adapter."""
_GATHER = (
    "DeepSpeed ZeRO-3 and FSDP save empty or flat tensors unless the weights are gathered first. "
    "Convert the sharded checkpoint with its zero_to_fp32.py, or with `megadistill convert hf`."
)

Tensors = Mapping[str, list[StoredTensor]]


class UnreadWeightsError(ValueError):
    """A complete model with additional tensors or weight files, which would be ignored."""


class MismatchError(ValueError):
    """Tensors whose names or shapes differ from those that `config.json` describes."""

    problem = ""
    """The difference alone, for a caller that has its own location and advice."""

    @classmethod
    def at(cls, path: Path, problem: str, advice: str) -> Self:
        """Create the error for the tensors in a file or directory."""
        error = cls(f"{path}: {problem}. {advice}")
        error.problem = problem
        return error


class ExtraTensorsError(MismatchError, UnreadWeightsError):
    """A complete model with tensors that `config.json` does not describe."""


def check_before_download(name: str, key: str, *, download: bool = True) -> None:
    """Raise `QuantizedModelError` for a quantized Hub model, without downloading its weights."""
    if local("model", name) is None and looks_quantized(name, download=download):
        raise QuantizedModelError(f"{key}: {name} is quantized")


def check_weights(directory: Path, *, as_base: bool = False) -> None:
    """Raise `ValueError` unless a model's weight files are complete and unambiguous.

    This applies to a model of any architecture, quantized or not. With `as_base`, an adapter will
    be merged into it, so it may have adapters in subdirectories.
    """
    check_rope_blocks(directory)
    tensors = stored_tensors(directory)
    _check_is_model(directory, tensors)
    _check_head(directory, _text_model(directory, tensors))
    if not as_base:
        _check_inner_adapters(directory)
    _check_leftovers(directory, tensors)


def check_model_weights(directory: Path, *, resuming: bool = False) -> None:
    """Raise `ValueError` unless the weights are exactly those that `config.json` describes.

    With `resuming`, additional tensors and files only get a warning, because the model files of a
    run that has begun must not change.
    """
    directory = dequantized(directory)
    spec = read_spec(directory)
    tensors = stored_tensors(directory)
    check_unquantized(directory, _dtypes(tensors))
    _check_is_model(directory, tensors)
    text = _text_model(directory, tensors)
    _check_head(directory, text, spec)
    try:
        _check_tensors(directory, text, spec)
        _check_inner_adapters(directory)
        _check_leftovers(directory, tensors)
    except UnreadWeightsError as error:
        if not resuming:
            raise
        warn_once(f"Resuming the run, although a new one would be rejected: {error}")
    check_config(directory, resuming=resuming)


def check_served_weights(directory: Path) -> None:
    """Check a model that only vLLM loads, which supports quantization and more architectures.

    Raises `ValueError` like `check_model_weights` where that applies, and like `check_weights`
    otherwise.
    """
    if not declared_quantization(directory):
        tensors = stored_tensors(directory)
        if evidence := low_precision_tensor(_dtypes(tensors)):
            raise ValueError(
                f"{directory}: {evidence}, but config.json has no quantization_config. {ADVICE}"
            )
        if is_supported(directory):
            check_vllm_config(directory)
            check_model_weights(directory)
            return
    check_weights(directory)


def check_before_serving(directory: Path) -> None:
    """Apply `check_served_weights` if the model has safetensors. vLLM also reads other formats."""
    if any((directory / name).exists() for name in (SINGLE_FILE, INDEX_FILE)):
        check_served_weights(directory)


def check_other_files(directory: Path, read: Collection[str]) -> None:
    """Account for the weight files in `directory` whose names are not in `read`.

    Files in other formats are copies or training state, and are skipped with a warning. Raises
    `UnreadWeightsError` for a file that may hold a part of the model.
    """
    others = sorted({file.name for file in directory.iterdir() if _has_weights(file)} - {*read})
    parts = _TRAINED_PICKLES if ADAPTER_WEIGHTS in read else ("adapter_model.bin",)
    if unread := [name for name in others if name in parts or _is_stray_safetensors(name)]:
        source = INDEX_FILE if len(read) > 1 else min(read)
        raise UnreadWeightsError(
            f"{directory}: the weights come from {source}, so {unread[:3]} would be ignored. "
            "Move them elsewhere if the model does not need them, or save the model again."
        )
    others += sorted({f"{f.parent.name}/" for f in directory.glob("[!.]*/*") if _has_weights(f)})
    if others:
        warn_once(
            f"{directory}: skipping other formats, training state and subdirectories: "
            f"{_abridged(others)}"
        )


def _has_weights(file: Path) -> bool:
    return file.suffix.lower() in _WEIGHT_SUFFIXES and not file.name.startswith(".")


def _is_stray_safetensors(name: str) -> bool:
    is_harmless = any(fnmatch(name, pattern) for pattern in SPARE_WEIGHTS)
    return name.endswith(".safetensors") and not is_harmless


def _dtypes(tensors: Tensors) -> dict[str, str]:
    return {name: copies[0].dtype for name, copies in tensors.items()}


def _text_model(directory: Path, tensors: Tensors) -> dict[str, StoredTensor]:
    """Return the first copy of each tensor of the text model, by plain name."""
    first = {name: copies[0] for name, copies in tensors.items()}
    return text_tensors(first, read_naming(directory, first))


def _check_is_model(directory: Path, tensors: Tensors) -> None:
    """Reject a state dict that was saved while it still had FSDP's or peft's own tensors."""
    if has_lora(tensors):
        advice = enclosing_problem(directory) or (
            "Save it with `merge_and_unload().save_pretrained(...)`. Or rename a single weight "
            f"file to {ADAPTER_WEIGHTS}, and add the {ADAPTER_CONFIG} that it was trained with."
        )
        raise ValueError(f"{directory}: its weights have unmerged LoRA layers. {advice}")
    if flat := next((name for name in tensors if name.endswith("_flat_param")), None):
        raise ValueError(f"{directory}: found {flat}. {_GATHER}")


def _check_inner_adapters(directory: Path) -> None:
    if problem := inner_adapter_problem(directory):
        raise UnreadWeightsError(problem)


def _check_head(
    directory: Path, tensors: Mapping[str, StoredTensor], spec: ModelSpec | None = None
) -> None:
    """Check that the LM head agrees with `tie_word_embeddings`.

    If a tied model stores an LM head that differs from its embedding, transformers would use the
    head but vLLM the embedding. `resolve_model` unties such a model, unless the shapes differ.
    """
    config = directory / "config.json"
    declared = text_config(read_settings(config)).get("tie_word_embeddings")
    is_tied = spec.tied_embeddings if spec else declared
    if HEAD in tensors and EMBEDDING not in tensors and spec is None and is_supported(directory):
        raise ValueError(f"{directory}: the weights have no {EMBEDDING}. Download them again.")
    if EMBEDDING not in tensors or is_tied is None:
        return
    if not is_tied and not any(name.startswith("lm_head.") for name in tensors):
        _check_not_critic(directory, tensors)
        raise ValueError(
            f"{config}: tie_word_embeddings: found false, but the weights have no {HEAD}. Download "
            "them again, or set it to true if the LM head is tied to the embedding."
        )
    if is_tied and HEAD in tensors and not tensors[HEAD].equals(tensors[EMBEDDING]):
        raise ValueError(
            f"{config}: tie_word_embeddings: found true, but {HEAD} in "
            f"{tensors[HEAD].file.name} differs from {EMBEDDING}. Set it to false to keep this "
            "LM head, or delete the tensor."
        )


def _check_tensors(directory: Path, tensors: Mapping[str, StoredTensor], spec: ModelSpec) -> None:
    """Compare the tensors' names and shapes with the architecture."""
    _check_not_critic(directory, tensors)
    missing, unexpected = compare_names(spec, tensors)
    mismatch = describe_mismatch(spec, missing, unexpected)
    if missing:
        raise MismatchError.at(
            directory,
            mismatch,
            "Check that config.json belongs to these weights and that the index lists every shard, "
            "or save the model again with `save_pretrained`.",
        )
    shapes = tensor_shapes(spec)
    if wrong := [name for name, shape in shapes.items() if tensors[name].shape != shape]:
        first = tensors[wrong[0]]
        advice = _shape_advice({name: tensors[name].shape for name in wrong}, shapes)
        raise MismatchError.at(
            first.file,
            f"{wrong[0]}: found the shape {first.shape}, expected {shapes[wrong[0]]} from "
            f"config.json ({len(wrong)} tensors differ)",
            advice,
        )
    if unexpected:
        raise ExtraTensorsError.at(
            directory,
            mismatch,
            "Correct config.json if the model needs them. If it does not, as with a value head or "
            f"multi-token prediction layers, drop them: {resave_advice(directory)}",
        )
    if buffers := [name for name in tensors if is_buffer(name)]:
        warn_once(f"{directory}: skipping buffers that are recomputed: {_abridged(buffers)}")


def _check_not_critic(directory: Path, tensors: Mapping[str, StoredTensor]) -> None:
    """Reject a model whose head was trained to score texts. Dropping it leaves no usable model."""
    head = HEAD if HEAD in tensors else "score.weight"
    if head in tensors and (head != HEAD or tensors[head].shape[:1] == (1,)):
        raise ValueError(
            f"{directory}: found {head} with the shape {tensors[head].shape}, so this is a "
            "critic, a reward model or a classifier. Pass the language model of the run, such as "
            "verl's `actor` or NeMo RL's `policy`."
        )


def _shape_advice(found: Mapping[str, Shape], expected: Mapping[str, Shape]) -> str:
    """Name the likely cause of these wrong shapes."""
    if any(len(shape) != len(expected[name]) or 0 in shape for name, shape in found.items()):
        return _GATHER
    if all(name in PER_TOKEN and shape > expected[name] for name, shape in found.items()):
        rows = expected[EMBEDDING][0]
        return (
            "If tokens were added, correct vocab_size. If this is Megatron's padding, convert the "
            f"checkpoint again with `megadistill convert hf`, or with `--vocab-size {rows}` for "
            "slime's convert_torch_dist_to_hf.py."
        )
    return (
        "Use the config.json that belongs to these weights. If one rank of FSDP saved only its "
        "shards, convert the checkpoint of all ranks with `megadistill convert hf`."
    )


def _check_leftovers(directory: Path, tensors: Tensors) -> None:
    """Account for second copies of a tensor, and for the files that are not read."""
    repeated = {name: copies for name, copies in tensors.items() if len(copies) > 1}
    for name, (first, *others) in repeated.items():
        if other := next((other for other in others if not first.equals(other)), None):
            raise UnreadWeightsError(
                f"{directory}: {name} has different values in {first.file.name} and "
                f"{other.file.name}. Download or save the model again, into an empty directory."
            )
    if repeated:
        warn_once(f"{directory}: skipping identical second copies of {_abridged([*repeated])}")
    if not tensors:
        raise ValueError(f"{directory}: its weights have no tensors. Save the model again.")
    check_other_files(directory, {copy.file.name for copies in tensors.values() for copy in copies})


def _abridged(names: list[str], limit: int = 8) -> str:
    return ", ".join(names[:limit]) + (f" and {len(names) - limit} more" * (len(names) > limit))
