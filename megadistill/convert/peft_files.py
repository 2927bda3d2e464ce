"""Writes LoRA adapters in the `peft` format, and merges such adapters into their base models.

`adapter_config.json` names the base model and says how to apply the tensors in
`adapter_model.safetensors`.
"""

import json
import logging
import math
import re
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path

from safetensors.torch import save_file
from torch import Tensor

from megadistill.config.lora import LoraConfig
from megadistill.convert.adapters import PEFT_PREFIX, merged
from megadistill.convert.families import read_spec
from megadistill.convert.hf_files import SafetensorsReader, writing_model
from megadistill.convert.model_card import Origin
from megadistill.convert.peft_checks import (
    DOWN,
    MAGNITUDE,
    UP,
    Settings,
    adapter_header,
    check_adapter,
    checked_settings,
    module_setting,
    replacing_keys,
)
from megadistill.convert.quantization import QuantizedModelError
from megadistill.convert.shapes import EMBEDDING, HEAD, lora_modules
from megadistill.convert.tensor_names import (
    PLAIN,
    WRAPPED,
    Naming,
    encoder_key,
    is_encoder,
    plain_name,
    read_naming,
    text_prefix,
)
from megadistill.convert.weight_checks import check_weights
from megadistill.convert.weight_files import open_weights
from megadistill.resolve import (
    ADAPTER_CONFIG,
    ADAPTER_WEIGHTS,
    BASE_ADVICE,
    base_of_adapter,
    local,
    locate,
    read_settings,
    resolve,
    split_adapter_name,
    split_hub_name,
)
from megadistill.support.text_config import is_wrapper

log = logging.getLogger(__name__)

WHOLE = "weight"
BASE_LAYER = "base_layer.weight"
"""Suffix of the full base weight, which peft saves for an adapted embedding or LM head."""


def write_adapter(
    directory: Path, tensors: Iterable[tuple[str, Tensor]], lora: LoraConfig, base: str
) -> None:
    """Write adapter tensors, keyed by their peft names, into an existing directory.

    `base` is named as in a config. It is recorded as a Hub name or an absolute path, so that `peft`
    can find it.
    """
    base_directory = resolve("model", base)
    is_on_hub = local("model", base) is None and locate("model", base) == base_directory
    name, revision = split_hub_name(base) if is_on_hub else (str(base_directory.absolute()), None)
    modules = sorted(lora_modules(read_spec(base_directory), lora))
    targets: str | list[str] = modules
    if is_wrapper(read_settings(base_directory / "config.json")):
        # The encoders have layers with the same names.
        targets = rf"{re.escape(WRAPPED)}.*\.({'|'.join(modules)})"
        tensors = ((n.replace(PEFT_PREFIX + PLAIN, PEFT_PREFIX + WRAPPED), t) for n, t in tensors)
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


def merge_adapter(source: str | Path, target: str | Path, base: str | Path | None = None) -> Path:
    """Merge the adapter at a directory or Hub name into its base model, and write the result.

    `base`, or a source written as `ADAPTER::BASE`, replaces the base model that the adapter names.
    Supports LoRA, rsLoRA, DoRA and fully trained modules (`modules_to_save`). Tensors are read,
    merged and written one at a time. Raises `ValueError` if the adapter uses any other feature, is
    incomplete, or does not fit the base model.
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
    keys = set(adapter_header(directory))
    naming = read_naming(reader.directory, reader.names)
    names = _names_in_adapter(reader.names, naming, keys)
    origins = {name: name for name in reader.names}
    embedding, head = naming.stored(EMBEDDING), naming.stored(HEAD)
    if embedding in origins:
        names.setdefault(head, Naming(prefix=text_prefix([names[embedding]])).stored(HEAD))
    shapes = {new: reader.shape(old if old in origins else embedding) for old, new in names.items()}
    check_adapter(directory, settings, shapes)
    adapter = open_weights(directory / ADAPTER_WEIGHTS, "pt")
    # peft changes only the named half of a tied embedding and LM head, so they must be untied.
    halves = (names.get(name, name) for name in (embedding, head))
    if unties := any(keys & _adapter_keys(name).keys() for name in halves):
        origins.setdefault(head, embedding)
    has_effect = False
    with writing_model(target) as writer:
        for stored, origin in origins.items():
            name = names.get(stored, stored)
            parts = {key: part for key, part in _adapter_keys(name).items() if key in keys}
            tensors = {part: adapter.get_tensor(key) for key, part in parts.items()}
            if not all(tensor.isfinite().all() for tensor in tensors.values()):
                raise ValueError(
                    f"{directory / ADAPTER_WEIGHTS}: {name}: found NaN or infinity. Use an earlier "
                    "checkpoint of the adapter."
                )
            has_effect |= any(tensors[part].any() for part in tensors.keys() - {DOWN})
            writer.write(stored, _apply_adapter(reader.read(origin), tensors, settings, name))
        # Use the adapter's tokenizer if it has one. It often adds a chat template to the base.
        changed = {"tie_word_embeddings": False} if unties else {}
        writer.copy_metadata(reader.directory, tokenizer=directory, changed=changed)
        bases = {"base": base or settings["base_model_name_or_path"], "adapter": source}
        method = "A LoRA adapter merged into its base model."
        writer.write_card(Origin(name=Path(target).name, method=method, bases=bases))
    if not has_effect:
        log.warning("%s: every lora_B is zero, so the result equals the base model", directory)
    return Path(target).absolute()


def _names_in_adapter(
    stored: Iterable[str], naming: Naming, keys: Collection[str]
) -> dict[str, str]:
    """Map the base model's tensor names to those of the class on which the adapter was trained.

    That class may or may not have had the wrapper. Untrained tensors that the adapter does not
    change are left out.
    """
    suffix = rf"\.({DOWN}|{UP}|{MAGNITUDE}|(base_layer\.)?(weight|bias))$"
    modules = {re.sub(suffix, "", key.removeprefix(PEFT_PREFIX)) for key in keys}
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


def _open_base(adapter: Path, base: str | None) -> SafetensorsReader:
    try:
        reader = SafetensorsReader(base_of_adapter(adapter, base=base))
    except QuantizedModelError as error:
        raise ValueError(
            f"{adapter}: its base model is quantized ({error.evidence}), and an adapter can be "
            f"merged only into an unquantized one. {BASE_ADVICE}"
        ) from None
    check_weights(reader.directory)
    return reader


def _adapter_keys(name: str) -> dict[str, str]:
    """Map the keys that an adapter may store for one parameter to the parts that they hold."""
    keys = dict(zip(replacing_keys(name), (WHOLE, BASE_LAYER), strict=True))
    module, _, kind = name.rpartition(".")
    if kind == "weight":
        keys |= {f"{PEFT_PREFIX}{module}.{part}": part for part in (DOWN, UP, MAGNITUDE)}
    return keys


def _apply_adapter(
    weight_OI: Tensor, tensors: Mapping[str, Tensor], settings: Settings, name: str
) -> Tensor:
    """Apply an adapter's tensors to the parameter `name`."""
    weight_OI = tensors.get(WHOLE, tensors.get(BASE_LAYER, weight_OI))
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
