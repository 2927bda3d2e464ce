"""Fingerprints a run's data and tokenizer, so that changes are detected on resume."""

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
        fingerprints[f"data.pools.{name}"] = (
            f"{len(pool.train)} prompts to train on, {len(pool.heldout)} held out, "
            f"{pool.num_dropped} too long, {pool.num_unusable} unusable, {hash_of(prompts)}"
        )
    return fingerprints


def _serialized(prompts: Sequence[Prompt], config: DataConfig) -> Iterator[bytes]:
    """Serialize prompts for hashing. Each `data.split` has its own form, which must not change."""
    if not isinstance(prompts, PromptTable):
        return map(_prompt_bytes, prompts)
    if config.split == "content":
        return prompts.contents()
    return map(_prompt_bytes, prompts.hashed_prompts())


def _prompt_bytes(prompt: Prompt) -> bytes:
    """Serialize a prompt's ID, tokens and answer, followed by the optional parts that it has."""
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
