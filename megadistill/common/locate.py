"""Locate the models and data that configs name, and download them if needed.

A name is a path, `cache:NAME`, `packaged:NAME`, `package:PACKAGE/PATH`, or a Hub repository
`org/name`. Hub repositories are stored in the Hugging Face cache ($HF_HOME), and
`org/name@REVISION` pins a revision. `ADAPTER::BASE` names a PEFT adapter and its base model, and
`MODEL::BASE` a model without a tokenizer and the one whose tokenizer it uses.
"""

import glob
import importlib.util
import logging
import os
import re
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import Any, Literal

from megadistill.common.utils.hub_pins import pinned_commit, remember_snapshot
from megadistill.common.utils.model_files import (
    ADAPTER_CONFIG,
    ADAPTER_WEIGHTS,
)
from megadistill.common.utils.tokenizer_location import has_tokenizer
from megadistill.common.utils.training_outputs import TINKER_DOWNLOAD, output_problem
from megadistill.config import resolve_path

log = logging.getLogger(__name__)

Kind = Literal["model", "dataset", "data", "template"]
PACKAGED = "packaged:"
PACKAGE = "package:"
"""The prefix of `package:NAME/PATH`, a file inside an installed Python package."""
BASE_SEPARATOR = "::"
TOKENIZER_FILES = ["*.json", "*.txt", "*.model", "*.jinja"]
"""The patterns of a model's config and tokenizer files."""
SPARE_WEIGHTS = ("consolidated*", "optimizer*")
"""The patterns of Mistral's copy of the weights in its own layout, and of optimizer states."""
HUB_NAME = re.compile(r"[\w-][\w.-]*/[\w.-]+")
_HUB_PATTERNS: Mapping[Kind, list[str] | None] = {
    "model": [
        "*.json",
        "*.safetensors",
        "*.txt",
        "*.model",
        "*.jinja",
        "README.md",
        "LICEN[CS]E*",
        "NOTICE*",
    ],
    "dataset": None,
}
"""The files to download for each kind of Hub repository. None means all of them."""
_CONFIGS = ["config.json", ADAPTER_CONFIG, "tokenizer_config.json", "modules.json"]
"""Small files, of which every model has at least one."""
_LOADED_FILE = re.compile(
    r"((adapter|generation|tokenizer|\w*processor)_)?config\.json"
    r"|(adapter_)?model[^/]*\.safetensors(\.index\.json)?"
    r"|(tokenizer|special_tokens_map|added_tokens|chat_template)\.json"
    r"|(chat_template|additional_chat_templates/.*)\.jinja"
)
"""The files without which a model that has them fails to load, or behaves differently."""
_LEGACY_VOCABULARY = ("tokenizer.model", "vocab.json", "vocab.txt", "merges.txt")
"""The files that are also needed if there is no `tokenizer.json`."""
_PREVIEW: ContextVar[Callable[[Path, Path], Path] | None] = ContextVar("preview", default=None)


class NotCachedError(ValueError):
    """Hub files that are not in the cache and were not downloaded."""

    def __init__(self, message: str, reason: str = "") -> None:
        super().__init__(message)
        self.reason = reason
        """Why the download failed, as a clause to append to a message. Empty if none was tried."""


def in_package(name: str) -> Path | None:
    """Return the location of `PACKAGE/PATH`, or None if the package is not installed."""
    package, _, rest = name.partition("/")
    spec = importlib.util.find_spec(package)
    if spec is None or not spec.submodule_search_locations:
        return None
    return Path(spec.submodule_search_locations[0]) / rest


_PACKAGED: Mapping[Kind, str] = {
    "data": "megadistill/data/sets/{}.jsonl",
    "template": "megadistill/inference/templates/{}.txt",
}
"""The location of `packaged:NAME` for each kind of file that ships with megadistill."""


def _packaged_names(kind: Kind) -> str:
    """List the valid names of `packaged:NAME`, for an error message."""
    pattern = Path(__file__).parents[2] / _PACKAGED[kind]
    return ", ".join(sorted(file.stem for file in pattern.parent.glob(f"*{pattern.suffix}")))


def local(kind: Kind, name: str) -> Path | None:
    """Return the local file or directory that `name` refers to, or None if there is none."""
    if name.startswith(PACKAGED) and kind in _PACKAGED:
        path = in_package(_PACKAGED[kind].format(name.removeprefix(PACKAGED)))
    elif name.startswith(PACKAGE):
        path = in_package(name.removeprefix(PACKAGE))
    else:
        path = Path(resolve_path(name))
    if path is None or not (path.is_dir() if kind in _HUB_PATTERNS else path.exists()):
        return None
    return path


@contextmanager
def without_weights(preview: Callable[[Path, Path], Path]) -> Iterator[None]:
    """Download no weights in this block, and resolve an adapter to `preview(adapter, base)`."""
    token = _PREVIEW.set(preview)
    try:
        yield
    finally:
        _PREVIEW.reset(token)


def adapter_preview() -> Callable[[Path, Path], Path] | None:
    """Return the `preview` of the enclosing `without_weights`, if there is one."""
    return _PREVIEW.get()


def skips_weights() -> bool:
    """Return whether this call is inside `without_weights`."""
    return _PREVIEW.get() is not None


def split_adapter_name(name: str) -> tuple[str, str | None]:
    """Split `ADAPTER::BASE` or `MODEL::BASE` into its two models. Any other name has no base."""
    adapter, separator, base = name.partition(BASE_SEPARATOR)
    return (adapter, base) if separator and local("model", name) is None else (name, None)


def _delayed_progress_bar() -> type[Any]:
    """Return a subclass of the Hub's progress bar that appears only after one second.

    The Hub's own settings can still turn it off.
    """
    from huggingface_hub.utils.tqdm import tqdm  # noqa: PLC0415 - as in `_snapshot`

    class DelayedBar(tqdm):
        def __init__(self, *args: Any, **kwargs: Any) -> None:
            super().__init__(*args, **{"delay": 1.0, **kwargs})  # type: ignore[no-untyped-call]

        def display(self, *args: Any, **kwargs: Any) -> None:
            if time.time() > self.start_t + self.delay:  # set_description ignores the delay
                super().display(*args, **kwargs)

    return DelayedBar


def split_hub_name(name: str) -> tuple[str, str | None]:
    """Split `org/name@REVISION` into the repository and the revision, if any."""
    repository, _, revision = name.partition("@")
    return repository, revision or None


def locate(
    kind: Kind,
    name: str,
    *,
    key: str | None = None,
    revision: str | None = None,
    files: list[str] | None = None,
    download: bool = True,
) -> Path:
    """Return the local path of `name`, the value of the config key `key`, downloading if needed.

    `revision` and the patterns in `files` select what to take from a Hub repository. With
    `HF_HUB_OFFLINE=1` or `download=False`, only the cache is searched. Raises `ValueError` with a
    message that says what to do. For `ADAPTER::BASE`, this returns the adapter's directory.
    """
    if kind == "model":
        name, _ = split_adapter_name(name)
    where = f"{key or kind}: found {name!r}"
    if not name:
        raise ValueError(f"{where}, expected a path or a name")
    if (local_path := _local_setting(kind, name, key)) is not None:
        if revision is not None:
            raise ValueError(
                f"{where}, which is a local directory and has no revision {revision!r}. Remove the "
                "revision."
            )
        return _checked(kind, local_path, files, where)
    if name.startswith(PACKAGED) and kind in _PACKAGED:
        names = _packaged_names(kind)
        raise ValueError(f"{where}, expected packaged:NAME with one of {names}")
    if kind == "model" and name.startswith("tinker://"):
        raise ValueError(f"{where}, which is stored at Tinker. {TINKER_DOWNLOAD}")
    path = Path(resolve_path(name))
    if path.is_file():
        raise ValueError(f"{where}, a file, expected a directory")
    repository, pinned = split_hub_name(name)
    revision = revision or pinned
    if kind not in _HUB_PATTERNS or not HUB_NAME.fullmatch(repository):
        expanded = "" if path == Path(name) else f" ({path})"
        folder = "" if path.is_absolute() else f" in {Path.cwd()}"
        raise ValueError(f"{where}{expanded}, which does not exist{folder}")
    full_name = f"{kind}:{repository}@{revision or 'main'}"
    revision = pinned_commit(full_name) or revision
    is_preview = kind == "model" and skips_weights()
    if is_preview and files is None:
        files = [*TOKENIZER_FILES, "README.md"]
    snapshot = _snapshot(kind, repository, revision, files, download=download, where=where)
    remember_snapshot(full_name, snapshot)
    return snapshot if is_preview else _checked(kind, snapshot, files, where)


def _local_setting(kind: Kind, name: str, key: str | None) -> Path | None:
    """Call `local`, and name the setting if its variables cannot be expanded."""
    try:
        return local(kind, name)
    except ValueError as error:
        raise ValueError(f"{key or kind}: {error}") from None


def _checked(kind: Kind, path: Path, files: list[str] | None, where: str) -> Path:
    """Return `path`, unless a model is needed and it is another output of a trainer."""
    is_usable = kind != "model" or (files == TOKENIZER_FILES and has_tokenizer(path))
    if not is_usable and (problem := output_problem(path)):
        raise ValueError(f"{where}, which {problem}")
    return path


def _snapshot(
    kind: Kind,
    repository: str,
    revision: str | None,
    files: list[str] | None,
    *,
    download: bool,
    where: str,
) -> Path:
    """Return the repository's directory in the Hugging Face cache. Errors start with `where`."""
    from huggingface_hub import get_cached_repo_tree, snapshot_download  # noqa: PLC0415 - slow
    from huggingface_hub.errors import (  # noqa: PLC0415
        CachedRepoTreeNotFoundError,
        GatedRepoError,
        HfHubHTTPError,
        IncompleteSnapshotError,
        RepositoryNotFoundError,
        RevisionNotFoundError,
    )

    repo_type = "dataset" if kind == "dataset" else "model"

    def fetch(*, online: bool) -> Path:
        get = partial(
            snapshot_download,
            repository,
            repo_type=repo_type,
            revision=revision,
            local_files_only=not online,
            tqdm_class=_delayed_progress_bar(),
        )
        unused = None
        if kind == "model" and files != ["config.json"]:
            unused = _unused_files(_listing(repository, revision, get if online else None))
        return Path(get(allow_patterns=files or _HUB_PATTERNS[kind], ignore_patterns=unused))

    # Many compute nodes are offline, and each request then takes minutes to time out.
    if download and "SLURM_JOB_ID" in os.environ:
        with suppress(OSError, CachedRepoTreeNotFoundError):
            cached = fetch(online=False)
            # Without the listing, the Hub client takes a partial snapshot for a complete one.
            get_cached_repo_tree(repository, repo_type=repo_type, revision=cached.name)
            return cached
    try:
        return fetch(online=download)
    except GatedRepoError:
        raise ValueError(
            f"{where}, which is gated. Accept its terms on https://huggingface.co, run "
            "`hf auth login`, and try again."
        ) from None
    except RevisionNotFoundError:
        raise ValueError(f"{where}, which has no revision {revision!r} on the Hub") from None
    except RepositoryNotFoundError:
        raise ValueError(
            f"{where}, which is neither a directory nor a {kind} on the Hub. Check the name, or "
            "run `hf auth login` if the repository is private."
        ) from None
    except (OSError, HfHubHTTPError) as error:  # LocalEntryNotFoundError is an OSError
        problem = "is neither a directory nor in the Hugging Face cache"
        if kind == "model" and isinstance(error, IncompleteSnapshotError):
            snapshot = Path(error.snapshot_path)
            if not (missing := _missing_files(repository, snapshot, files)):
                return snapshot
            more = f" and {len(missing) - 5} more" if len(missing) > 5 else ""
            problem = f"is in the Hugging Face cache but lacks {', '.join(missing[:5])}{more}"
        command = "hf download --repo-type dataset" if kind == "dataset" else "hf download"
        command += f" {repository} --revision {revision}" if revision else f" {repository}"
        cause = _download_failure(error)
        reason = f", and could not be downloaded ({cause})" if download else ""
        raise NotCachedError(
            f"{where}, which {problem}{reason}; run "
            f"`{command}` on a machine with network access that shares this HF_HOME",
            reason,
        ) from error


def _listing(
    repository: str, revision: str | None, download: Callable[..., object] | None = None
) -> list[str]:
    """List the files of a model's repository. Any download caches their names."""
    from huggingface_hub import get_cached_repo_tree  # noqa: PLC0415 - as in `_snapshot`
    from huggingface_hub.errors import CachedRepoTreeNotFoundError  # noqa: PLC0415

    with suppress(CachedRepoTreeNotFoundError):
        return sorted(file.path for file in get_cached_repo_tree(repository, revision=revision))
    if download is None:
        return []
    download(allow_patterns=_CONFIGS)
    return _listing(repository, revision)


def _unused_files(names: list[str]) -> list[str]:
    """Return patterns for the files of a model's repository that loading it never reads.

    These are its copies in other layouts, its checkpoints and its training state. If the repository
    has no model at the top level, one of them may be the model.
    """
    if not {"model.safetensors", "model.safetensors.index.json", ADAPTER_WEIGHTS} & {*names}:
        return []

    def is_read(folder: str) -> bool:
        # sentence-transformers keeps modules in folders, and an adapter may complete the weights.
        is_part = "modules.json" in names or f"{folder}/{ADAPTER_CONFIG}" in names
        return folder == "additional_chat_templates" or (is_part and "checkpoint" not in folder)

    folders = sorted({name.partition("/")[0] for name in names if "/" in name})
    return [*SPARE_WEIGHTS, *(f"{glob.escape(one)}/*" for one in folders if not is_read(one))]


def _missing_files(repository: str, snapshot: Path, patterns: list[str] | None) -> list[str]:
    """List the files that loading a model needs and its snapshot lacks, among any `patterns`."""
    names = _listing(repository, snapshot.name)
    legacy = () if "tokenizer.json" in names else _LEGACY_VOCABULARY
    return [
        name
        for name in names
        if (_LOADED_FILE.fullmatch(name) or name in legacy)
        and any(fnmatchcase(name, pattern) for pattern in patterns or ["*"])
        and not (snapshot / name).is_file()
    ]


def _download_failure(error: BaseException) -> str:
    """Describe the root cause. The Hub client reports most failures as a missing cache entry."""
    while error.__cause__ is not None and not hasattr(error, "response"):
        error = error.__cause__
    if (response := getattr(error, "response", None)) is not None:
        return f"the Hub answered with HTTP status {response.status_code}"
    return getattr(error, "strerror", None) or type(error).__name__
