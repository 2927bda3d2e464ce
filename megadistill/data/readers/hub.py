"""Lists the files of a dataset on the Hugging Face Hub, and downloads selected ones."""

import glob
import re
import shlex
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path, PurePosixPath

from megadistill.common.locate import NotCachedError, locate, split_hub_name
from megadistill.config.rows import Split
from megadistill.data.readers.files import KNOWN, is_data_file
from megadistill.data.readers.splits import files_of_split

CARD_FILES = ["README.md", "LICENSE*"]
MAX_NAMES_SHOWN = 20
_SHARD_NUMBER = re.compile(r"\d+(?=-of-\d+)")


@dataclass(frozen=True, slots=True, kw_only=True)
class HubFile:
    """A file of a dataset at one commit. It may not have been downloaded yet."""

    repository: str
    commit: str
    path: str
    """Path inside the repository."""
    size: int
    """Size in bytes."""
    is_listed: bool = True
    """False if the repository's listing is unavailable, so that only cached files are known."""


def list_files(  # noqa: PLR0913 - all but two are optional keywords
    name: str,
    patterns: Sequence[str],
    *,
    revision: str | None = None,
    key: str = "hub",
    download: bool = True,
    remedy: str | None = None,
    split: Split | None = None,
) -> list[HubFile]:
    """Return the files that match `patterns`, pattern by pattern and sorted by path within each.

    Only the dataset's card and listing are downloaded. Both stay in the cache, so the result is the
    same offline. Raises `ValueError` if a pattern matches no data file. `remedy` is the advice
    given in the error when the cache is incomplete. With `split`, other splits are left out.
    """
    repository, pinned = split_hub_name(name)
    revision = revision or pinned
    remedy = remedy or _download_command(repository, revision, patterns)
    snapshot = _snapshot_with_card(repository, revision, key, download, remedy)
    sizes = _cached_listing(repository, snapshot.name)
    is_listed = sizes is not None
    if sizes is None:
        cached = (file for file in snapshot.rglob("*") if file.is_file())
        sizes = {file.relative_to(snapshot).as_posix(): file.stat().st_size for file in cached}
    paths = sorted(sizes, key=PurePosixPath)
    matched: list[str] = []
    for pattern in patterns:
        matches = _matching(pattern, paths)
        where = f"{key}: the pattern {pattern!r}"
        if not matches:
            problem = f"{where} matches no file of {repository} at revision {revision or 'main'}"
            if is_listed:
                raise ValueError(f"{problem}. Its files are: {_summarize(paths)}")
            raise ValueError(f"{problem} in the cache, which has: {_summarize(paths)}; {remedy}")
        if others := [path for path in matches if not is_data_file(Path(path))]:
            raise ValueError(f"{where} matches {others[0]!r} of {repository}, expected {KNOWN}")
        if split is not None:
            files = list(map(PurePosixPath, matches))
            matches = list(map(str, files_of_split(files, PurePosixPath(pattern), split)))
        matched += matches
    return [
        HubFile(
            repository=repository,
            commit=snapshot.name,
            path=path,
            size=sizes[path],
            is_listed=is_listed,
        )
        for path in dict.fromkeys(matched)
    ]


def download_files(
    files: Sequence[HubFile], *, key: str = "hub", download: bool = True, remedy: str | None = None
) -> list[Path]:
    """Return the cached copies of files of one commit, after downloading those that are missing.

    Without `download`, or with `HF_HUB_OFFLINE=1`, a missing file raises `ValueError`.
    """
    if not files:
        return []
    repository = files[0].repository
    commit = files[0].commit
    paths = [file.path for file in files]
    patterns = [glob.escape(path) for path in paths]
    try:
        snapshot = locate(
            "dataset", repository, key=key, revision=commit, files=patterns, download=download
        )
    except NotCachedError as error:
        remedy = remedy or _download_command(repository, commit, patterns)
        raise ValueError(
            f"{key}: the Hugging Face cache lacks files of {repository} ({_summarize(paths)})"
            f"{error.reason}; {remedy}"
        ) from error
    return [snapshot / path for path in paths]


def _snapshot_with_card(
    repository: str, revision: str | None, key: str, download: bool, remedy: str
) -> Path:
    """Return the revision's cache directory. Downloading the card also caches the listing."""
    from huggingface_hub.errors import IncompleteSnapshotError  # noqa: PLC0415 - slow to import

    try:
        return locate(
            "dataset", repository, key=key, revision=revision, files=CARD_FILES, download=download
        )
    except NotCachedError as error:
        if isinstance(error.__cause__, IncompleteSnapshotError):  # only the card is missing
            return Path(error.__cause__.snapshot_path)
        raise ValueError(
            f"{key}: {repository} at revision {revision or 'main'} is not in the Hugging Face cache"
            f"{error.reason}; {remedy}"
        ) from error


def _cached_listing(repository: str, commit: str) -> dict[str, int] | None:
    """Return each file's size by path, or None if the cache was filled without a listing."""
    from huggingface_hub import get_cached_repo_tree  # noqa: PLC0415 - slow to import
    from huggingface_hub.errors import CachedRepoTreeNotFoundError  # noqa: PLC0415

    try:
        tree = get_cached_repo_tree(repository, repo_type="dataset", revision=commit)
    except CachedRepoTreeNotFoundError:
        return None
    return {file.path: file.size for file in tree}


def _matching(pattern: str, paths: Sequence[str]) -> list[str]:
    """Return the paths that a file name, a directory or a glob pattern selects, as on a disk."""
    wanted = PurePosixPath(pattern)
    if str(wanted) in paths:
        return [str(wanted)]
    if children := [path for path in paths if PurePosixPath(path).parent == wanted]:
        return [path for path in children if is_data_file(Path(path))]
    return [path for path in paths if _matches(wanted.parts, path.split("/"))]


def _matches(pattern: Sequence[str], parts: Sequence[str]) -> bool:
    """Match path components. `*` stays within a directory and `**` spans any number of them."""
    if not pattern or not parts:
        return not pattern and not parts
    if pattern[0] == "**":
        return _matches(pattern[1:], parts) or _matches(pattern, parts[1:])
    return fnmatchcase(parts[0], pattern[0]) and _matches(pattern[1:], parts[1:])


def _summarize(paths: Sequence[str]) -> str:
    """Name files for an error message. Shards and crowded directories take one entry each."""
    series = defaultdict(list)
    for path in paths:
        series[_SHARD_NUMBER.sub("*", path)].append(path)
    directories = defaultdict(list)
    for pattern, members in series.items():
        entry = members[0] if len(members) == 1 else f"{pattern} ({len(members)} files)"
        directories[PurePosixPath(pattern).parent].append(entry)
    names = []
    for directory, entries in directories.items():
        if len(entries) > MAX_NAMES_SHOWN:
            entries[3:] = [f"{len(entries) - 3} more in {directory}/"]
        names += entries
    if len(names) > 2 * MAX_NAMES_SHOWN:
        names[2 * MAX_NAMES_SHOWN :] = ["..."]
    return ", ".join(names) or "no files"


def _download_command(repository: str, revision: str | None, patterns: Sequence[str]) -> str:
    command = ["hf", "download", "--repo-type", "dataset", repository]
    if revision is not None:
        command += ["--revision", revision]
    for pattern in patterns:
        command += ["--include", pattern]
    return f"run `{shlex.join(command)}` on a machine with network access, and share its HF_HOME"
