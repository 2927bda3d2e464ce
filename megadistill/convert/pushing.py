"""Uploads a model directory to the Hugging Face Hub."""

from pathlib import Path

from httpx2 import HTTPError
from huggingface_hub import HfApi, constants, get_token

from megadistill.convert.weight_checks import check_weights
from megadistill.resolve import HUB_NAME
from megadistill.support.model_files import ADAPTER_CONFIG


def push_model(
    directory: Path, name: str, *, private: bool = False, dry_run: bool = False
) -> list[str]:
    """Upload a model to the repository `name` (ORG/NAME), and return the lines to print.

    A repeated call uploads only what has changed. A dry run does not use the network. Raises
    `ValueError` if the model is incomplete, the name is invalid, there is no token or network, or
    the Hub rejects the upload.
    """
    if not (directory / ADAPTER_CONFIG).is_file():
        if not (directory / "config.json").is_file():
            raise ValueError(
                f"{directory}: found no config.json. Pass a model directory, such as RUN/export."
            )
        check_weights(directory)
    if not HUB_NAME.fullmatch(name):
        raise ValueError(f"{name}: expected ORG/NAME, where ORG is a user or an organization.")
    files = {file: file.stat().st_size for file in sorted(directory.rglob("*")) if file.is_file()}
    address = f"{constants.ENDPOINT}/{name}"
    if dry_run:
        lines = [f"{size:>15,} {file.relative_to(directory)}" for file, size in files.items()]
        visibility = "private" if private else "public, unless the organization defaults to private"
        total = sum(files.values())
        return [*lines, f"{total:>15,} bytes would be uploaded to {address} ({visibility})"]
    if constants.HF_HUB_OFFLINE:
        raise ValueError(
            "Cannot upload with HF_HUB_OFFLINE=1. Unset it, on a machine with network access."
        )
    if get_token() is None:
        raise ValueError("No Hugging Face token found. Run `hf auth login`, or set HF_TOKEN.")
    api = HfApi()
    try:
        api.create_repo(name, private=private or None, exist_ok=True)
        if private and not api.repo_info(name).private:
            raise ValueError(
                f"{address}: already exists and is public, so nothing was uploaded. Make it "
                "private or choose another name."
            )
        api.upload_folder(repo_id=name, folder_path=directory, commit_message="Upload the model")
    except (HTTPError, OSError) as error:
        reason = " ".join(str(error).split())
        raise ValueError(f"{address}: upload failed: {type(error).__name__}: {reason}") from error
    return [address]
