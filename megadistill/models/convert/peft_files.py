"""Writes LoRA adapters in the `peft` format, and merges such adapters into their base models.

`adapter_config.json` names the base model and says how to apply the tensors in
`adapter_model.safetensors`.
"""

import json
import logging
import math
import re
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import Tensor

from megadistill.common.locate import local, locate, split_adapter_name, split_hub_name
from megadistill.common.utils.model_files import ADAPTER_CONFIG, ADAPTER_WEIGHTS, read_settings
from megadistill.common.utils.text_config import TIED, is_wrapper, resized_settings
from megadistill.common.utils.tokenizer_location import has_tokenizer, tokenizer_home
from megadistill.config.lora import LoraConfig
from megadistill.data.tokens.tokenizer_files import stop_ids, unused_tokens
from megadistill.data.tokens.vocabularies import Vocabulary
from megadistill.models.architectures.families import declares_tied, read_spec
from megadistill.models.architectures.quantization import QuantizedModelError
from megadistill.models.architectures.shapes import EMBEDDING, HEAD, PER_TOKEN, Shape, lora_modules
from megadistill.models.convert.adapters import PEFT_PREFIX, merged
from megadistill.models.convert.base_record import BaseRecord, read_base_record
from megadistill.models.convert.hf_files import SafetensorsReader, SafetensorsWriter, writing_model
from megadistill.models.convert.model_card import Origin
from megadistill.models.convert.peft_checks import (
    BASE_LAYER,
    DOWN,
    EMBEDDING_DOWN,
    EMBEDDING_UP,
    MAGNITUDE,
    TOKEN_ROWS,
    UP,
    WHOLE,
    Settings,
    adapter_header,
    check_adapter,
    checked_settings,
    is_saved,
    module_setting,
    replacing_keys,
    trained_tokens,
)
from megadistill.models.convert.peft_embeddings import (
    Parts,
    resized,
    tied_parts,
    with_trained_tokens,
)
from megadistill.models.convert.peft_variants import peft_keys, peft_settings
from megadistill.models.resolve import BASE_ADVICE, base_of_adapter, resolve_model
from megadistill.models.weight_checks import check_weights
from megadistill.models.weights.dequantize import dequantized
from megadistill.models.weights.same_weights import BLOCK_ENTRIES, same_values
from megadistill.models.weights.tensor_names import (
    PLAIN,
    SMOLVLM,
    WRAPPED,
    Naming,
    encoder_key,
    is_encoder,
    plain_name,
    read_naming,
    text_prefix,
)
from megadistill.models.weights.weight_files import open_weights

log = logging.getLogger(__name__)

_PARTS = (DOWN, UP, MAGNITUDE, EMBEDDING_DOWN, EMBEDDING_UP, TOKEN_ROWS)
"""The suffixes of the tensors that adapt a module's weight."""
_SUFFIX = re.compile(
    rf"\.({'|'.join(_PARTS)}"
    r"|((token_adapter\.)?base_layer\.|original_module\.|modules_to_save\.)?(weight|bias))$"
)


def write_adapter(
    directory: Path,
    tensors: Iterable[tuple[str, Tensor]],
    lora: LoraConfig,
    base: str,
    modules: Collection[str] = (),
) -> None:
    """Write adapter tensors, keyed by their peft names, into an existing directory.

    `base` is named as in a config. It is recorded as a Hub name or an absolute path, so that `peft`
    can find it. `modules` replaces the targets of `lora`.
    """
    base_directory = resolve_model(base)
    # An adjusted copy may be deleted from the cache, and transformers also reads the original.
    is_merged = (locate("model", base) / ADAPTER_CONFIG).is_file()
    original = str(base_directory) if is_merged else split_adapter_name(base)[0]
    path = local("model", original)
    name, revision = split_hub_name(original) if path is None else (str(path.absolute()), None)
    modules = sorted(modules or lora_modules(read_spec(base_directory), lora))
    targets: str | list[str] = modules
    if is_wrapper(config := read_settings(base_directory / "config.json")):
        prefix = SMOLVLM if config.get("model_type") == "idefics3" else WRAPPED
        # The encoders have layers with the same names.
        targets = rf"{re.escape(prefix)}.*\.({'|'.join(modules)})"
        tensors = ((n.replace(PEFT_PREFIX + PLAIN, PEFT_PREFIX + prefix), t) for n, t in tensors)
    settings = {
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM",
        "base_model_name_or_path": name,
        "revision": revision,
        "r": lora.rank,
        "lora_alpha": lora.alpha,
        "lora_dropout": lora.dropout,
        "target_modules": targets,
        "bias": "none",
        "inference_mode": True,
    }
    text = json.dumps(settings, indent=2) + "\n"
    (directory / ADAPTER_CONFIG).write_text(text, encoding="utf-8")
    copies = {name: tensor.clone() for name, tensor in tensors}
    save_file(copies, directory / ADAPTER_WEIGHTS, metadata={"format": "pt"})


def merge_adapter(
    source: str | Path, target: str | Path, base: str | Path | None = None, *, force: bool = False
) -> Path:
    """Merge the adapter at a directory or Hub name into its base model, and write the result.

    `base`, or a source written as `ADAPTER::BASE`, replaces the base model that the adapter names.
    Supports LoRA, rsLoRA, DoRA, fully trained modules (`modules_to_save`), trained tokens and
    resized embeddings. Tensors are read, merged and written one at a time. Raises `ValueError` if
    the adapter uses any other feature, is incomplete, does not fit the base model, or leaves it
    unchanged. Without `force`, the base model must also be the one that it was trained on.
    """
    source, named_base = split_adapter_name(str(source))
    base = named_base if base is None else str(base)
    directory = locate("model", source)
    if not (directory / ADAPTER_CONFIG).is_file():
        raise ValueError(
            f"{directory}: found no {ADAPTER_CONFIG}. Pass an adapter saved by the peft library."
        )
    settings = checked_settings(directory / ADAPTER_CONFIG)
    reader = _open_base(directory, base)
    merge = _Merge(directory, settings, reader)
    if not force:
        _check_trained_on(directory, reader.directory, is_replaced=base is not None)
    merge.check_effect()
    with writing_model(target) as writer:
        merge.write(writer)
        name = base or settings.get("base_model_name_or_path") or str(directory.resolve().parent)
        bases = {"base": name, "adapter": source}
        method = "A LoRA adapter merged into its base model."
        writer.write_card(Origin(name=Path(target).name, method=method, bases=bases))
    return Path(target).absolute()


class _Merge:
    """An adapter that has been checked against its base model."""

    def __init__(self, directory: Path, settings: Settings, base: SafetensorsReader) -> None:
        self._directory = directory
        self._base = base
        header = adapter_header(directory)
        self._keys = peft_keys(directory, header)
        self._header = {key: header[stored] for key, stored in self._keys.items()}
        self._settings = peft_settings(settings, self._keys)
        naming = read_naming(base.directory, base.names)
        self._names = _names_in_adapter(base.names, naming, self._header)
        self._embedding = naming.stored(EMBEDDING)
        self._head = naming.stored(HEAD)
        self._is_tied = False
        self._rows: dict[str, int] = {}
        """The new number of rows of each stored tensor that was resized."""
        if self._embedding in base.tensors:
            own = Naming(prefix=text_prefix([self._names[self._embedding]]))
            self._names.setdefault(self._head, own.stored(HEAD))
            self._is_tied = self._head not in base.tensors or declares_tied(base.directory)
            if (rows := self._vocabulary_size()) != base.shape(self._embedding)[0]:
                self._rows = dict.fromkeys(map(naming.stored, PER_TOKEN), rows)
        shapes = {name: self._shape(stored) for stored, name in self._names.items()}
        check_adapter(directory, self._settings, self._header, shapes, is_tied=self._is_tied)
        self._adapter = open_weights(directory / ADAPTER_WEIGHTS, "pt")

    def check_effect(self) -> None:
        """Raise `ValueError` if the merged model would have the weights of the base model."""
        names = dict.fromkeys((*self._base.names, *self._names))
        ups = (key for key in self._keys if key.endswith((UP, EMBEDDING_DOWN)))
        has_lora = any(key.endswith((DOWN, EMBEDDING_UP)) for key in self._keys)
        # Of each LoRA pair, one matrix starts with random values and the other with zeros.
        is_untrained = has_lora and not any(self._read(key).any() for key in ups)
        if any(map(self._changes, names)):
            if is_untrained:
                log.warning(
                    "%s: every lora_B is zero, so only its other tensors count", self._directory
                )
            return
        cause = (
            "Every lora_B is zero, as before the first step, or as DeepSpeed and FSDP save it "
            "unless the weights are gathered first. Use another checkpoint."
            if is_untrained
            else f"Check lora_alpha in its {ADAPTER_CONFIG}, or use a later checkpoint."
        )
        raise ValueError(
            f"{self._directory}: the adapter changes nothing, so it has the same weights as its "
            f"base model. {cause}"
        )

    def _changes(self, stored: str) -> bool:
        """Return whether the merge changes a tensor. Rows that were only appended do not count."""
        if not (parts := self._own_parts(stored)):
            return False
        base = self._base.read(self._origin(stored))
        result = self._merged(stored)
        if len(result) > len(base) and (
            TOKEN_ROWS in parts or is_saved(self._settings, self._names[stored])
        ):
            return True
        size = min(base.numel(), result.numel())
        split = (torch.split(tensor.flatten()[:size], BLOCK_ENTRIES) for tensor in (result, base))
        blocks = ((a.double(), b.double()) for a, b in zip(*split, strict=True))
        if MAGNITUDE in parts and not parts[UP].any():
            # DoRA's magnitudes start as the norms of the rows, rounded to the adapter's dtype.
            rounding = torch.finfo(parts[MAGNITUDE].dtype).eps + torch.finfo(torch.bfloat16).eps
            return not all(torch.allclose(a, b, rtol=rounding, atol=0) for a, b in blocks)
        return not all(same_values(a.numpy(), b.numpy()) for a, b in blocks)

    def _read(self, key: str) -> Tensor:
        tensor: Tensor = self._adapter.get_tensor(self._keys[key])
        return tensor

    def write(self, writer: SafetensorsWriter) -> None:
        """Write the merged tensors, the config and the tokenizer."""
        unties = self._unties()
        names = dict.fromkeys((*self._base.names, self._head) if unties else self._base.names)
        for stored in names:
            writer.write(stored, self._merged(stored))
        changed: dict[str, object] = {TIED: False} if unties else {}
        if self._rows:
            config = read_settings(self._base.directory / "config.json")
            changed |= resized_settings(config, self._rows[self._embedding])
        # Use the adapter's tokenizer if it has one. It often adds a chat template to the base.
        tokenizer = tokenizer_home(self._directory) or self._directory
        rows = self._rows.get(self._embedding)
        has_grown = rows is not None and rows > self._base.shape(self._embedding)[0]
        if has_grown and has_tokenizer(self._base.directory) and not has_tokenizer(tokenizer):
            raise ValueError(
                f"{self._directory}: has more embedding rows than its base model but no tokenizer, "
                "so its added tokens would be lost. Save its tokenizer beside the adapter."
            )
        writer.copy_metadata(self._base.directory, tokenizer=tokenizer, changed=changed)
        writer.add_stop_ids(stop_ids(tokenizer))
        writer.stop_like([])

    def _vocabulary_size(self) -> int:
        """Find the number of embedding rows with which the adapter was trained."""
        needed = self._base.shape(self._embedding)[0]
        for name in (self._names[self._embedding], self._names[self._head]):
            for key, part in _adapter_keys(name).items():
                shape = self._header[key].shape if key in self._header else ()
                if len(shape) == 2 and part in (WHOLE, BASE_LAYER, UP, EMBEDDING_DOWN):
                    return shape[part == EMBEDDING_DOWN]
            needed = max([needed, *(1 + token for token in trained_tokens(self._settings, name))])
        # Offline, peft does not notice a resize, and only the tokenizer shows it.
        if home := tokenizer_home(self._directory):
            added = Vocabulary(directory=home, ids={}).added
            used = added.keys() - unused_tokens(home, controls=True)
            needed = max([needed, *(1 + added[token] for token in used)])
        return needed

    def _unties(self) -> bool:
        """Return whether a tied LM head becomes a tensor of its own."""
        parts = (
            {*self._own_parts(self._embedding), *self._own_parts(self._head)}
            if self._is_tied
            else set()
        )
        if not parts:
            return False
        if not self._rows and parts.isdisjoint((TOKEN_ROWS, EMBEDDING_DOWN)):
            return True  # Runs that began from such an adapter have an untied model.
        return not torch.equal(self._merged(self._embedding), self._merged(self._head))

    def _origin(self, stored: str) -> str:
        return self._embedding if stored == self._head and self._is_tied else stored

    def _shape(self, stored: str) -> Shape:
        shape = self._base.shape(self._origin(stored))
        return (self._rows[stored], *shape[1:]) if stored in self._rows else shape

    def _merged(self, stored: str) -> Tensor:
        """Return a tensor of the merged model, given its name in the base model's files."""
        parts = self._own_parts(stored)
        if self._is_tied and stored in (self._embedding, self._head):
            halves = self._names[self._embedding], self._names[self._head]
            own = self._own_parts(self._embedding), self._own_parts(self._head)
            base_VH = self._base.read(self._embedding)
            parts = tied_parts(self._settings, halves, own, base_VH)[stored == self._head]
        weight = parts.get(WHOLE, parts.get(BASE_LAYER))
        if weight is None:
            weight = self._base.read(self._origin(stored))
            rows = self._rows.get(stored)
            name = self._names.get(stored, stored)
            trained = trained_tokens(self._settings, name, is_tied=self._is_tied)
            if rows is not None and {*range(len(weight), rows)} - {*trained}:
                log.warning(
                    "%s: does not store the new rows of %s, so they get the mean of the others, "
                    "which may differ from their values in training",
                    self._directory,
                    stored,
                )
            weight = weight if rows is None else resized(weight, rows)
        return _apply_adapter(weight, parts, self._settings, self._names.get(stored, stored))

    def _own_parts(self, stored: str) -> Parts:
        name = self._names.get(stored, stored)
        keys = {key: part for key, part in _adapter_keys(name).items() if key in self._header}
        parts = {part: self._read(key) for key, part in keys.items()}
        if not all(tensor.isfinite().all() for tensor in parts.values()):
            raise ValueError(
                f"{self._directory / ADAPTER_WEIGHTS}: {name}: found NaN or infinity. Use an "
                "earlier checkpoint of the adapter."
            )
        return parts


def _names_in_adapter(
    stored: Iterable[str], naming: Naming, keys: Collection[str]
) -> dict[str, str]:
    """Map the base model's tensor names to those of the class on which the adapter was trained.

    That class may or may not have had the wrapper. Untrained tensors that the adapter does not
    change are left out.
    """
    modules = {_SUFFIX.sub("", key.removeprefix(PEFT_PREFIX)) for key in keys}
    encoders = {encoder_key(module): module for module in modules if is_encoder(module)}
    own = Naming(prefix=text_prefix(modules - {*encoders.values()}))
    untrained = set(naming.untrained)
    names = {}
    for name in stored:
        module, _, kind = name.rpartition(".")
        if name not in untrained:
            # An unsupported base model counts as plain, and keeps its names.
            names[name] = (
                name
                if plain_name(name) != name and naming == Naming()
                else own.stored(plain_name(name))
            )
        elif found := encoders.get(encoder_key(module)):
            names[name] = f"{found}.{kind}"
        elif own.stored(plain_name(module)) in modules:
            names[name] = own.stored(plain_name(name))
    return names


def _check_trained_on(adapter: Path, base: Path, *, is_replaced: bool) -> None:
    """Compare `base` with the adapter's record, or else with the model that its config names."""
    record = read_base_record(adapter)
    if record is None and is_replaced:
        with suppress(ValueError):  # That model may be gone, or quantized.
            named = _open_base(adapter, None, download=False)
            record = BaseRecord.of(named.directory, with_weights=True)
    if record is not None and (found := record.differences(base)):
        raise ValueError(
            f"{adapter}: was trained with {'; '.join(found)}, so merging it into {base} would give "
            "another model. Name the base model that it was trained on, or merge it with "
            "`megadistill convert adapter --force`."
        )


def _open_base(adapter: Path, base: str | None, *, download: bool = True) -> SafetensorsReader:
    try:
        directory = base_of_adapter(adapter, base=base, download=download)
        reader = SafetensorsReader(dequantized(directory))
    except QuantizedModelError as error:
        raise ValueError(
            f"{adapter}: its base model is quantized ({error.evidence}), and an adapter can be "
            f"merged only into an unquantized one. {BASE_ADVICE}"
        ) from None
    check_weights(reader.directory, as_base=True)
    return reader


def _adapter_keys(name: str) -> dict[str, str]:
    """Map the keys that an adapter may store for one parameter to the parts that they hold."""
    keys = replacing_keys(name)
    module, _, kind = name.rpartition(".")
    if kind == "weight":
        keys |= {f"{PEFT_PREFIX}{module}.{part}": part for part in _PARTS}
    return keys


def _apply_adapter(weight_OI: Tensor, tensors: Parts, settings: Settings, name: str) -> Tensor:
    """Apply an adapter's trained tokens and LoRA tensors to the parameter `name`."""
    if TOKEN_ROWS in tensors:
        weight_OI = with_trained_tokens(weight_OI, tensors[TOKEN_ROWS], settings, name)
    if EMBEDDING_DOWN in tensors:  # An embedding is the transpose of a linear layer.
        # With the memory layout of a tied LM head's tensors, both round alike and stay tied.
        tensors = {
            DOWN: tensors[EMBEDDING_UP].T.contiguous(),
            UP: tensors[EMBEDDING_DOWN].T.contiguous(),
        }
    if DOWN not in tensors:
        return weight_OI
    rank = len(tensors[DOWN])
    module = name.removesuffix(".weight")
    alpha = float(module_setting(settings, "alpha_pattern", module, settings["lora_alpha"]))
    factor = alpha / (math.sqrt(rank) if settings.get("use_rslora") else rank)
    if MAGNITUDE not in tensors:
        return merged(weight_OI, tensors[DOWN], tensors[UP], factor)
    # DoRA (arXiv:2402.09353) rescales each row of the sum to a learned magnitude.
    sum_OI = merged(weight_OI.float(), tensors[DOWN], tensors[UP], factor)
    row_scales_O: Tensor = tensors[MAGNITUDE].float().flatten() / sum_OI.norm(dim=1)
    return (row_scales_O[:, None] * sum_OI).to(weight_OI.dtype)
