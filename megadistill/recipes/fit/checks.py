"""The checks of a fit's inputs, which run before anything is written."""

import logging
import os
import shutil
from pathlib import Path

from megadistill.common.locate import locate
from megadistill.common.utils.user_files import is_real_directory
from megadistill.config.fit import FitConfig
from megadistill.data.readers.files import files_of
from megadistill.data.tokens.tokenizer_files import MissingTemplateError
from megadistill.data.tokens.vocabularies import Vocabulary, describe_added_tokens, describe_tokens
from megadistill.inference.model_checks import check_model
from megadistill.launch.allowed_paths import check_root
from megadistill.models.architectures.families import read_spec
from megadistill.models.convert.merging import open_compatible
from megadistill.models.resolve import resolve_model
from megadistill.models.weight_checks import check_before_download, check_model_weights
from megadistill.models.weights.lineage import (
    base_warnings,
    chat_notes,
    check_related,
    template_advice,
)
from megadistill.models.weights.same_weights import check_changed
from megadistill.models.weights.standard_form import describe_borrowing
from megadistill.recipes.fit.adapter_checks import adapter_problem
from megadistill.recipes.fit.estimate import disk_bytes
from megadistill.recipes.fit.scratch import activation_limit, usable_memory
from megadistill.recipes.fit.supported import architecture_problem
from megadistill.trainer.planning.estimate import GIB

log = logging.getLogger(__name__)


def check_inputs(config: FitConfig, *, download: bool = True) -> None:
    """Raise `ValueError` unless the files exist, and the models are supported and match."""
    activation_limit(usable_memory())  # A bad value must not wait until the answers are sampled.
    for key, source in config.sources.items():
        files_of(source.location, key=f"{key}.path")
    directories: list[Path] = []
    for key, path in config.models.items():
        check_before_download(path, key, download=download)
        directory = resolve_model(path, key=key, download=download)
        try:
            _check_weights(directory)
            # Only the first model's chat template is used.
            check_model(directory, is_asked=not directories)
        except MissingTemplateError as error:
            raise ValueError(f"{key}: {template_advice(error, is_base=False)}") from None
        except ValueError as error:
            raise ValueError(f"{key}: {error}") from None
        directories.append(directory)
        if note := describe_borrowing(key, locate("model", path, download=False)):
            log.warning("%s", note)
    first, *others, base = open_compatible(directories).vocabularies
    for number, other in enumerate(others, 1):
        _check_no_other_tokens(f"specialists[{number}].path", other, first)
    if config.adapter_rank and (
        problem := adapter_problem(str(first.directory), str(base.directory))
    ):
        raise ValueError(problem)
    if note := describe_added_tokens(first, base):
        log.warning("%s", note)
    specialists = {
        one.path: path for one, path in zip(config.specialists, directories, strict=False)
    }
    check_changed(specialists, base.directory)
    check_related(directories[::-1], "Check that --base names the model that was fine-tuned.")
    notes = chat_notes(config.specialists[0].path, first.directory, base.directory)
    for warning in (*base_warnings(base.directory, {}), *notes):
        log.warning("%s", warning)


def _check_weights(directory: Path) -> None:
    if problem := architecture_problem(read_spec(directory)):
        raise ValueError(f"{problem} Use `megadistill convert merge` instead.")
    check_model_weights(directory)


def _check_no_other_tokens(key: str, specialist: Vocabulary, first: Vocabulary) -> None:
    if tokens := specialist.new_tokens(first):
        raise ValueError(
            f"{key}: has tokens that the first specialist lacks ({describe_tokens(tokens)}), but "
            "the result gets the first one's tokenizer. Name this specialist first."
        )


def check_target(target: Path) -> None:
    """Raise `ValueError` unless a model may be written to `target`."""
    check_root("target", target)
    is_empty = is_real_directory(target) and not any(target.iterdir())
    if os.path.lexists(target) and not is_empty:
        raise ValueError(f"{target}: already exists; delete it or choose another directory")


def check_space(config: FitConfig) -> None:
    """Raise `ValueError` if the file system of the target has no room for a new fit."""
    first = resolve_model(config.specialists[0].path)
    model_bytes = sum(file.stat().st_size for file in first.glob("model*.safetensors"))
    needed = disk_bytes(config, model_bytes)
    parent = next(filter(os.path.exists, Path(config.target).absolute().parents))
    if (free := shutil.disk_usage(parent).free) < needed:
        raise ValueError(
            f"target: {parent} has {free / GIB:.1f} GiB free, but the fit needs "
            f"{needed / GIB:.1f} GiB. Free some space, or choose another directory."
        )
