"""Uploads a model's own files to the Hugging Face Hub, without their local paths."""

import json
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from httpx2 import HTTPError
from huggingface_hub import HfApi, constants, get_token

from megadistill.common.locate import HUB_NAME
from megadistill.common.utils.model_files import ADAPTER_CONFIG
from megadistill.common.utils.training_outputs import inner_adapters
from megadistill.data.tokens.tokenizer_files import TEMPLATE_FILES, VOCABULARY_FILES
from megadistill.models.convert.base_record import BASE_FILE
from megadistill.models.convert.hf_files import COPIED_FILES
from megadistill.models.convert.model_card import CARD_FILE
from megadistill.models.convert.remote_code import code_files
from megadistill.models.weight_checks import check_weights
from megadistill.models.weights.adjusted import write_json
from megadistill.models.weights.weight_files import INDEX_FILE, weight_map

_MODEL_FILES = (
    *("config.json", "*quant*config.json", INDEX_FILE, ADAPTER_CONFIG, "adapter_model.*"),
    *(BASE_FILE, CARD_FILE, *COPIED_FILES, *VOCABULARY_FILES, *TEMPLATE_FILES),
)


def push_model(
    directory: Path, name: str, *, private: bool = True, dry_run: bool = False
) -> list[str]:
    """Upload a model to the repository `name` (ORG/NAME), and return the lines to print.

    A repeated call uploads only what has changed. A dry run does not use the network. Raises
    `ValueError` if the model is incomplete, the name is invalid, there is no token or network, the
    repository is public despite `private`, or the Hub rejects the upload.
    """
    if not (directory / ADAPTER_CONFIG).is_file():
        if not (directory / "config.json").is_file():
            raise ValueError(
                f"{directory}: found no config.json. Pass a model directory, such as RUN/export."
            )
        check_weights(directory)
    if not HUB_NAME.fullmatch(name):
        raise ValueError(f"{name}: expected ORG/NAME, where ORG is a user or an organization.")
    files = sorted({file.relative_to(directory) for file in _model_files(directory)})
    others = {path.name for path in directory.iterdir()} - {file.parts[0] for file in files}
    lines = (
        [f"Left out, because they are not part of the model: {', '.join(sorted(others))}"]
        if others
        else []
    )
    address = f"{constants.ENDPOINT}/{name}"
    if dry_run:
        sizes = {file: (directory / file).stat().st_size for file in files}
        lines += [f"{size:>15,} {file}" for file, size in sizes.items()]
        target = f"{address} ({'private' if private else 'public'})"
        return [*lines, f"{sum(sizes.values()):>15,} bytes would be uploaded to {target}"]
    if constants.HF_HUB_OFFLINE:
        raise ValueError(
            "Cannot upload with HF_HUB_OFFLINE=1. Unset it, on a machine with network access."
        )
    if get_token() is None:
        raise ValueError("No Hugging Face token found. Run `hf auth login`, or set HF_TOKEN.")
    try:
        is_private = _upload(directory, files, name, private=private)
    except (HTTPError, OSError) as error:
        reason = " ".join(str(error).split())
        raise ValueError(f"{address}: upload failed: {type(error).__name__}: {reason}") from error
    if is_private and not private:
        lines.append("The repository already exists and stays private.")
    return [*lines, address]


def _upload(directory: Path, files: list[Path], name: str, *, private: bool) -> bool:
    """Upload these files of `directory`, and return whether the repository is private."""
    api = HfApi()
    api.create_repo(name, private=private, exist_ok=True)
    is_private = bool(api.repo_info(name).private)
    if private and not is_private:
        raise ValueError(
            f"{api.endpoint}/{name}: already exists and is public, so nothing was uploaded. Make "
            "it private, choose another name, or pass --public to publish the model."
        )
    with TemporaryDirectory() as staging:
        for file in files:
            _stage(directory / file, Path(staging, file))
        api.upload_folder(repo_id=name, folder_path=staging, commit_message="Upload the model")
    return is_private


def _model_files(directory: Path) -> Iterator[Path]:
    """Yield the files of a model and of the adapters in it, but no data, logs or training state."""
    for pattern in _MODEL_FILES:
        yield from filter(Path.is_file, directory.glob(pattern))
    yield from filter(Path.is_file, code_files(directory))
    if any(directory.glob("model*.safetensors*")):
        yield from (directory / name for name in weight_map(directory).values())
    for adapter in inner_adapters(directory):
        yield from _model_files(adapter)


def _stage(file: Path, target: Path) -> None:
    """Link to a file, or copy it if it is a config with local paths."""
    target.parent.mkdir(parents=True, exist_ok=True)
    content = file.read_bytes() if file.name.endswith("config.json") else "{}"
    if (settings := json.loads(content, object_hook=_without_paths)) != json.loads(content):
        write_json(target, settings)
    else:
        target.symlink_to(file.resolve())


def _without_paths(settings: dict[str, Any]) -> dict[str, Any]:
    """Shorten each path to its last component, which no reader can mistake for a Hub name."""
    paths = {key: Path(str(settings[key])) for key in settings if key.endswith(("_path", "_file"))}
    return settings | {key: path.name for key, path in paths.items() if path.is_absolute()}
