"""What a run reads its prompts from and with, as marks that tell whether it is still the same."""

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
"""In the keys of files, which say why prompts have changed, where they have."""


def manifest(
    config: DataConfig, tokenizer: PreTrainedTokenizerBase, pools: Mapping[str, PromptPool]
) -> dict[str, str]:
    """Key -> mark: of the tokenizer, its chat template, each file, and each pool as it was read."""
    vocabulary = sorted(tokenizer.get_vocab().items())
    marks = {
        "the tokenizer's vocabulary": hash_of([json.dumps(vocabulary).encode()]),
        "the chat template": hash_of([str(tokenizer.chat_template).encode()]),
    }
    for name, pool in sorted(pools.items()):
        for index, source in enumerate(config.pools[name].sources):
            key = f"data.pools.{name}.sources[{index}]{FILE}"
            for file in files_of(source.location):
                marks |= {f"{key}{path}": mark for path, mark in _marks(file)}
        prompts = (
            json.dumps([prompt.id, prompt.token_ids, prompt.answer]).encode()
            for prompt in (*pool.train, *pool.heldout)
        )
        marks[f"data.pools.{name}"] = (
            f"{len(pool.train)} prompts to train on, {len(pool.heldout)} held out, "
            f"{pool.num_dropped} too long, {pool.num_unusable} unusable, {hash_of(prompts)}"
        )
    return marks


def _marks(file: Path) -> Iterator[tuple[Path, str]]:
    """Of a file, or of those of a directory."""
    for found in sorted(file.rglob("*")) if file.is_dir() else [file]:
        if found.is_file():
            yield found, f"{found.stat().st_size} bytes, {hash_of(file_bytes(found))}"
