"""Fingerprints a run's data and tokenizer, so that changes are detected on resume."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from megadistill.config.data import DataConfig
from megadistill.data.files import files_of
from megadistill.data.pools import PromptPool
from megadistill.support.hashing import file_bytes, hash_of

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

FILE = " file "
"""Substring of the keys that describe files. These only help explain why a pool has changed."""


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
        for index, source in enumerate(config.pools[name].sources):
            key = f"data.pools.{name}.sources[{index}]{FILE}"
            for file in files_of(source.location):
                fingerprints |= {
                    f"{key}{path}": fingerprint for path, fingerprint in _file_fingerprints(file)
                }
        prompts = (
            json.dumps([prompt.id, prompt.token_ids, prompt.answer]).encode()
            for prompt in (*pool.train, *pool.heldout)
        )
        fingerprints[f"data.pools.{name}"] = (
            f"{len(pool.train)} prompts to train on, {len(pool.heldout)} held out, "
            f"{pool.num_dropped} too long, {pool.num_unusable} unusable, {hash_of(prompts)}"
        )
    return fingerprints


def _file_fingerprints(file: Path) -> Iterator[tuple[Path, str]]:
    """Yield the size and hash of a file, or of every file in a directory."""
    for member in sorted(file.rglob("*")) if file.is_dir() else [file]:
        if member.is_file():
            yield member, f"{member.stat().st_size} bytes, {hash_of(file_bytes(member))}"
