"""Finds the model that a specialist was fine-tuned from, in its adapter config or model card."""

import html
import logging
import os
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import dropwhile, takewhile
from pathlib import Path
from typing import Any

from megadistill.common.locate import (
    BASE_SEPARATOR,
    local,
    locate,
    skips_weights,
    split_adapter_name,
    split_hub_name,
)
from megadistill.common.utils.model_files import ADAPTER_CONFIG, read_settings
from megadistill.common.utils.tokenizer_location import (
    has_tokenizer,
    tokenizer_home,
    trainer_output,
)
from megadistill.config import cache_dir, read_tree
from megadistill.models.convert.model_card import CARD_FILE, read_front_matter, shown
from megadistill.models.resolve import looks_quantized, resolve_model
from megadistill.models.weight_checks import check_model_weights
from megadistill.models.weights.same_weights import have_same_weights

log = logging.getLogger(__name__)

ADVICE = "Name the model that it was fine-tuned from with --base."
NOT_ANCESTORS = ("teacher", "adapter", "rewriter")
"""The roles, in the cards that megadistill writes, of models that are not an earlier version."""


def absolute_model(name: str) -> str:
    """Rewrite a model's name so that it means the same in every working directory."""
    adapter, base = split_adapter_name(name)
    if base is not None:
        return f"{absolute_model(adapter)}{BASE_SEPARATOR}{absolute_model(base)}"
    directory = local("model", name) if name else None
    return name if directory is None else os.path.abspath(directory)  # noqa: PTH100 - keeps links


def named_base(specialist: str, *, only_served: bool = False) -> tuple[str, str]:
    """Return the base model that a specialist names, and the file that names it.

    Raises `ValueError` unless there is exactly one. It may be quantized only with `only_served`,
    and never if an adapter has to be merged into it.
    """
    _, base = split_adapter_name(specialist)
    if base is not None:
        return base, "the specialist's name"
    directory = locate("model", specialist, key="SPECIALIST")
    if base := _base_of_adapter(directory):
        _check_unquantized(specialist, base)
        return base, f"the specialist's {ADAPTER_CONFIG}"
    if not (directory / CARD_FILE).exists():  # Trainer writes its card beside its checkpoints.
        directory = trainer_output(directory) or directory
    names = dict.fromkeys(_origins(directory, frozenset()))
    # Front matter has no revisions, so a model may be named both with and without one.
    bases = [name for name in names if not any(other.startswith(f"{name}@") for other in names)]
    if len(bases) == 1:
        if not only_served:
            _check_unquantized(specialist, bases[0])
        return bases[0], "the specialist's model card"
    if bases:
        raise ValueError(f"{specialist}: its model card names {', '.join(bases)}. {ADVICE}")
    raise ValueError(f"{specialist}: has no model card that names a `base_model`. {ADVICE}")


def _check_unquantized(specialist: str, base: str) -> None:
    if looks_quantized(base, download=False):
        original = re.fullmatch(r"(.+?)(-unsloth)?-bnb-[48]bit", split_hub_name(base)[0])
        guess = f" It is probably {original[1]}." if original else ""
        raise ValueError(
            f"{specialist}: its base model is quantized ({base}). Name the unquantized 16-bit "
            f"model with --base.{guess}"
        )


def with_adapter_base(specialist: str, base: str) -> str:
    """Name the model that completes a specialist, if it is an adapter or has no tokenizer.

    An adapter is merged into its own base, unless that is unusable.
    """
    if split_adapter_name(specialist)[1] is not None:
        return specialist
    try:
        directory = locate("model", specialist)
    except ValueError:  # The checks report it, together with any other problems.
        return specialist
    if not (directory / ADAPTER_CONFIG).is_file():
        borrows = (directory / "config.json").is_file() and tokenizer_home(directory) is None
        return (
            f"{specialist}{BASE_SEPARATOR}{base}"
            if borrows and _has_tokenizer(base)
            else specialist
        )
    own = _base_of_adapter(directory) or base
    if looks_quantized(own):
        if own != base:
            log.warning("Merging the adapter into %s, as its own base %s is quantized.", base, own)
        return f"{specialist}{BASE_SEPARATOR}{base}"
    try:
        own_directory = locate("model", own)
        if not (skips_weights() or (own_directory / ADAPTER_CONFIG).is_file()):
            check_model_weights(resolve_model(own))
    except ValueError as error:
        if own != base:
            log.warning("Merging the adapter into %s, as its own base is unusable: %s", base, error)
        own = base
    completed = f"{specialist}{BASE_SEPARATOR}{own}"
    if note := other_base_note(completed, base):
        log.warning("%s", note)
    return completed


def other_base_note(specialist: str, base: str) -> str | None:
    """Return a warning if an adapter is merged into weights other than those of `base`."""
    own = split_adapter_name(specialist)[1]
    if own is None or own == base:
        return None
    with suppress(ValueError):  # Without both models here, their names must do.
        first, second = (resolve_model(name, download=False) for name in (own, base))
        if have_same_weights(first, second, sampled=True):
            return None
    return (
        f"The adapter is merged into {shown(own)}, but compared with {shown(base)}, so any "
        "difference between these two counts as an effect of fine-tuning. If that is not intended, "
        "leave out --base, or merge it with `megadistill convert adapter --base BASE --force`."
    )


def _has_tokenizer(base: str) -> bool:
    """Return whether a model has a tokenizer. The checks report why it has none."""
    try:
        return has_tokenizer(resolve_model(base))
    except ValueError:
        return False


def _base_of_adapter(directory: Path) -> str | None:
    settings = read_settings(directory / ADAPTER_CONFIG)
    name = settings.get("base_model_name_or_path")
    if not isinstance(name, str) or not name:
        return None
    is_pinned = settings.get("revision") and local("model", name) is None
    return f"{name}@{settings['revision']}" if is_pinned else absolute_model(name)


def _origins(directory: Path, visited: frozenset[Path]) -> Iterator[str]:
    """Yield the models that a card names, going back through those that megadistill wrote."""
    front_matter = _front_matter(directory)
    listed = _as_names(front_matter.get("base_model"))
    parents = _parents(directory) if _is_ours(front_matter) else []
    if not parents:
        yield from map(absolute_model, listed)
    for name in parents:
        if split_hub_name(name)[0] in listed:
            yield name
        elif (parent := _find(name, directory)) is None:
            # For a local model, the front matter repeats the `base_model` of that model's card.
            # That is the base if the missing model was a fine-tune, but not if it was the base.
            raise ValueError(
                f"{directory}: was made from {name}, which was not found here. {ADVICE}"
            )
        elif _is_ours(_front_matter(parent)) and parent.resolve() not in visited:
            yield from _origins(parent, visited | {parent.resolve()})
        else:
            yield absolute_model(str(parent))


def _front_matter(directory: Path) -> Mapping[str, Any]:
    file = directory / CARD_FILE
    try:
        return read_front_matter(file)
    except ValueError as error:
        raise ValueError(f"{file}: its front matter cannot be read: {error}. {ADVICE}") from None


def _is_ours(front_matter: Mapping[str, Any]) -> bool:
    return "megadistill" in _as_names(front_matter.get("tags"))


def _as_names(value: object) -> list[str]:
    values = value if isinstance(value, list) else [value]
    return [name.strip() for name in values if isinstance(name, str) and name.strip()]


def _parents(directory: Path) -> list[str]:
    """Read the models whose weights went into this one from the table in our own card."""
    lines = (directory / CARD_FILE).read_text(encoding="utf-8").splitlines()
    table = dropwhile(
        lambda line: not re.match(r"(?i)\| model \| (role|part in it) \|", line), lines
    )
    rows = [line[2:].split(" | ") for line in takewhile(str.strip, table)][2:]
    return [
        html.unescape(re.sub(r"\\(.)", r"\1", row[0]))
        for row in rows
        if len(row) > 1 and not row[1].startswith(NOT_ANCESTORS)
    ]


def _find(name: str, export: Path) -> Path | None:
    """Find a local model, of whose path a card shows only the last two components."""
    folders = export.absolute().parents
    places = [name]
    for folder in folders[:2]:  # RUN/export, RUN/exports/STEP and a pipeline's OUT/model
        with suppress(ValueError, KeyError, TypeError):
            tree = read_tree(folder / "config.yaml")
            paths = [tree["student"]["path"]] if "student" in tree else [tree["base"]]
            places[:0] = [
                path for path in [*paths, tree.get("specialist", "")] if shown(path) == name
            ]
    candidates = [local("model", place) for place in places]
    parents = (*folders, Path("runs"), cache_dir().parent)
    candidates += [parent / place for place in places for parent in parents]
    return next((c for c in candidates if c and (c / "config.json").is_file()), None)
