"""Downloads the Hub models and datasets that a run lacks, before it starts from Python."""

import logging
from collections.abc import Callable, Iterator
from functools import partial

from megadistill.common.locate import NotCachedError
from megadistill.config import RunConfig
from megadistill.data.readers.files import files_of
from megadistill.models.resolve import resolve_model, teacher_directory

log = logging.getLogger(__name__)


def download_missing(config: RunConfig) -> bool:
    """Download what is not in the Hugging Face cache, and return whether anything was added."""
    has_added = False
    for fetch in _inputs(config):
        if not _is_uncached(fetch):
            continue
        try:
            fetch(download=True)
        except ValueError as error:
            log.warning("Warning: %s", error)  # Unlike the preflight check, it has the cause.
            break  # Without a network, each further attempt would have to time out too.
        has_added = True
    return has_added


def _inputs(config: RunConfig) -> Iterator[Callable[..., object]]:
    """Yield a function with the keyword `download` for each model and source."""
    yield partial(resolve_model, config.student.path, key="student.path")
    for name, teacher in config.teachers.items():
        yield partial(teacher_directory, teacher, key=f"teachers.{name}.path")
    for name in sorted(config.data.pools.keys() & config.used_pools):
        for index, source in enumerate(config.data.pools[name].sources):
            yield partial(files_of, source.location, key=f"data.pools.{name}.sources[{index}].path")


def _is_uncached(fetch: Callable[..., object]) -> bool:
    try:
        fetch(download=False)
    except ValueError as error:
        return isinstance(error, NotCachedError)
    return False
