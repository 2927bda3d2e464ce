"""Fingerprints a run's data and tokenizer, so that changes are detected on resume."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING

from megadistill.common.utils.hashing import file_bytes, hash_of
from megadistill.config.data import DataConfig
from megadistill.data.pools import PromptPool
from megadistill.data.prompt_table import PromptTable
from megadistill.data.sources import pool_sources, source_files
from megadistill.types import Prompt

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

FILE = " file "
"""Substring of the keys that describe files. These only help explain why a pool has changed."""
RELEASED = " as version 0.2 read it"
"""Suffix of the key with a pool's fingerprint in version 0.2, present only if it was another."""
CORRECTED = " read differently"
"""Suffix of the keys that mark a pool whose rows an earlier release may have misread."""
_CORRECTED_NOW = f" may have rows that version 0.7{CORRECTED}"
"""The mark that this release writes. Change it whenever the same files give other prompts."""


def manifest(
    config: DataConfig, tokenizer: PreTrainedTokenizerBase, pools: Mapping[str, PromptPool]
) -> dict[str, str]:
    """Return fingerprints of the tokenizer, its chat template, each data file and each pool.

    Keys and values are saved in the run directory and compared on resume, so their wording must not
    change.
    """
    vocabulary = sorted(tokenizer.get_vocab().items())
    fingerprints = {
        "the tokenizer's vocabulary": hash_of([json.dumps(vocabulary).encode()]),
        "the chat template": hash_of([str(tokenizer.chat_template).encode()]),
    }
    for name, pool in sorted(pools.items()):
        sources = pool_sources(config.pools[name])
        for index, source in enumerate(sources):
            key = f"data.pools.{name}.sources[{index}]{FILE}"
            for file in source_files(source):
                fingerprints |= {
                    f"{key}{path}": fingerprint for path, fingerprint in _file_fingerprints(file)
                }
        prompts = chain(_serialized(pool.train, config), _serialized(pool.heldout, config))
        fingerprint = (
            f"{len(pool.train)} prompts to train on, {len(pool.heldout)} held out, "
            f"{pool.num_dropped} too long, {pool.num_unusable} unusable, {hash_of(prompts)}"
        )
        fingerprints[f"data.pools.{name}"] = fingerprint
        if pool.released_fingerprint not in (None, fingerprint):
            fingerprints[f"data.pools.{name}{RELEASED}"] = str(pool.released_fingerprint)
        # Files show whether the user has changed the rows, but a function's rows cannot.
        if pool.is_corrected or all(source.location for source in sources):
            fingerprints[f"data.pools.{name}{_CORRECTED_NOW}"] = "yes"
    return fingerprints


def reread_pools(stored: Mapping[str, str], current: Mapping[str, str]) -> list[str]:
    """List the keys of the pools that differ only because version 0.2 read them differently.

    Their files are unchanged, and reading them as 0.2 did gives the stored fingerprint.
    """
    pools = (
        key.removesuffix(RELEASED) for key in current.keys() - stored if key.endswith(RELEASED)
    )
    return sorted(
        pool
        for pool in pools
        if stored.get(pool) == current[pool + RELEASED]
        and _files_of_pool(stored, pool) == _files_of_pool(current, pool)
    )


def corrected_pools(stored: Mapping[str, str], current: Mapping[str, str]) -> list[str]:
    """List the keys of the pools that differ because an earlier release misread their rows.

    Their files are unchanged, and the stored manifest lacks the mark that this version gives them.
    """
    added = current.keys() - stored
    pools = (key.removesuffix(_CORRECTED_NOW) for key in added if key.endswith(_CORRECTED_NOW))
    return sorted(
        pool
        for pool in pools
        if stored.get(pool) not in (None, current[pool])
        and _files_of_pool(stored, pool) == _files_of_pool(current, pool)
    )


def _files_of_pool(fingerprints: Mapping[str, str], pool: str) -> list[str]:
    """List the fingerprints of a pool's files without their paths, which an upgrade can change."""
    return sorted(v for key, v in fingerprints.items() if key.startswith(f"{pool}.sources["))


def _serialized(prompts: Sequence[Prompt], config: DataConfig) -> Iterator[bytes]:
    """Serialize prompts for hashing. A run that a release may have begun keeps the slower form."""
    if not isinstance(prompts, PromptTable):
        return map(_prompt_bytes, prompts)
    if config.split == "content":
        return prompts.contents()
    return map(_prompt_bytes, prompts.hashed_prompts())


def _prompt_bytes(prompt: Prompt) -> bytes:
    """Serialize a prompt as version 0.2 did, followed by whatever that could not train on."""
    values: list[object] = [prompt.id, prompt.token_ids, prompt.answer]
    if prompt.answer_fields:
        values.append(dict(prompt.answer_fields))
    if prompt.columns:
        values.append(dict(prompt.columns))
    if prompt.teacher_prompts:
        values.append(dict(prompt.teacher_prompts))
    if prompt.target is not None and 0 in prompt.target.weights:  # It covers several turns.
        values += [prompt.target.token_ids, prompt.target.weights]
    return json.dumps(values, sort_keys=True).encode()


def _file_fingerprints(file: Path) -> Iterator[tuple[Path, str]]:
    """Yield the size and hash of a file, or of every file in a directory."""
    for member in sorted(file.rglob("*")) if file.is_dir() else [file]:
        if member.is_file():
            yield member, f"{member.stat().st_size} bytes, {hash_of(file_bytes(member))}"
