"""Records what a base model computes, to recognize it after it is moved, re-saved or re-sharded."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

from pydantic import TypeAdapter

from megadistill.common.utils.hashing import weights_fingerprint
from megadistill.common.utils.json_files import read_as
from megadistill.models.computation import differences, model_settings
from megadistill.models.weights.dequantize import dequantized
from megadistill.models.weights.same_weights import values_hash

BASE_FILE = "base_model.json"
"""The file in a run's checkpoint or an exported adapter that holds its `BaseRecord`."""
_WEIGHT_FOLDERS = ("dist_ckpt", "model", "pytorch_model_fsdp_0")
"""The names of the checkpoints that are one part of a trainer's directory for a step."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BaseRecord:
    """The model that training started from."""

    settings: dict[str, Any]
    """Its `function_settings`."""
    weights: str | None
    """Its `values_hash`, if an adapter depends on its weights."""
    files: str
    """Its `weights_fingerprint`, which shows whether it was replaced during the run."""

    @classmethod
    def of(cls, model: Path, *, with_weights: bool) -> Self:
        weights = values_hash(dequantized(model)) if with_weights else None
        return cls(
            settings=model_settings(model), weights=weights, files=weights_fingerprint(model)
        )

    def write(self, directory: Path) -> None:
        (directory / BASE_FILE).write_bytes(TypeAdapter(BaseRecord).dump_json(self, indent=1))

    def differences(self, model: Path, *, with_weights: bool = True) -> list[str]:
        """Describe how the recorded model differs from `model`."""
        found = [*differences(self.settings, model_settings(model))]
        if with_weights and self.weights and self.weights != values_hash(dequantized(model)):
            found.append("other base weights")
        return found


def read_base_record(directory: Path | None) -> BaseRecord | None:
    """Return the record in a checkpoint or an adapter, if it has one."""
    return read_as(BaseRecord, directory / BASE_FILE) if directory else None


def saved_config_differences(
    checkpoint: Path | None, model: Path, export: str | None = None
) -> list[str]:
    """Compare `model` with an export, or with the config that a trainer saved by its checkpoint."""
    folders = [Path(export)] if export else []
    if checkpoint is not None and checkpoint.name in _WEIGHT_FOLDERS:
        folders += [checkpoint.parent / "huggingface", checkpoint.parent]
    trained = next(filter(None, map(model_settings, folders)), {})
    return [*differences(trained, model_settings(model))]


def check_same_model(trained: Path | None, model: str | Path, found: list[str]) -> None:
    """Raise `ValueError` if differences were `found` between the trained model and `model`."""
    if found:
        raise ValueError(
            f"{trained}: was trained with {'; '.join(dict.fromkeys(found))}, so {model} would give "
            "another model. Pass the model that was trained with --model. If only settings differ, "
            "pass a copy whose config.json has the trained values. To convert anyway, pass --force."
        )
