"""Stores the answers that a branch's teacher generates, as Arrow files in `RUN/answers/BRANCH`.

Each file holds one batch and is written atomically, so an interruption loses at most that batch.
The answers are kept as tokens. A truncated one has no end token, and so teaches no model to stop.
"""

import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Self

import numpy as np
import pyarrow as pa

from megadistill.common.utils.atomic import atomic_file
from megadistill.common.utils.hashing import content_hash
from megadistill.config import RunConfig
from megadistill.config.rollout import UNTEMPERED
from megadistill.launch.rundir import RunDir
from megadistill.types import FIXED_VERSION, Prompt, Rollout

SCHEMA = pa.schema(
    {
        "key": pa.string(),
        "prompt_id": pa.string(),
        "response_ids": pa.list_(pa.int32()),
        "finish_reason": pa.string(),
    }
)
VISIBLE_WITHIN_S = 600.0
"""How long a shared file system may take to show other nodes a file that rank 0 has written."""
POLL_S = 0.1


class GeneratedAnswers:
    """One branch's answers, memory-mapped so that the ranks of a node share one copy."""

    def __init__(
        self, directory: Path, temperature: float, max_tokens: int, *, teacher: str, seed: int
    ) -> None:
        """`teacher` is the fingerprint of its weights."""
        self.max_tokens = max_tokens
        changed = {"temperature": temperature} if temperature else {"top_k": 1}
        self.sampling = UNTEMPERED | changed
        """The settings that replace those of `rollout`."""
        self._directory = directory
        # A run that has not trained yet accepts any change, so it may hold answers that are stale.
        self._prefix = f"batch-{content_hash([teacher, seed, self.sampling, max_tokens])}"
        self._rows: dict[str, tuple[pa.Table, int]] = {}

    @classmethod
    def of(cls, run: RunDir, config: RunConfig, branch: str, models: Mapping[str, str]) -> Self:
        """Return the answers of a branch with `fixed.generate`. No file is opened yet.

        `models` has the fingerprints of the run's models, by config key.
        """
        settings = config.algorithm.generating_branches[branch]
        generate = settings.generate
        assert generate is not None
        assert config.rollout is not None
        return cls(
            run.path / "answers" / branch,
            generate.temperature,
            generate.max_tokens or config.rollout.max_tokens,
            teacher=models[f"teachers.{settings.teacher}"],
            seed=config.seed,
        )

    def file_names(self) -> list[str]:
        """List the saved batches. Only rank 0's list is certain to be complete."""
        return sorted(file.name for file in self._directory.glob(f"{self._prefix}-*.arrow"))

    def open(self, names: Sequence[str]) -> None:
        """Index the files that rank 0 has listed."""
        deadline = time.monotonic() + VISIBLE_WITHIN_S
        for file in (self._directory / name for name in names):
            while not file.exists() and time.monotonic() < deadline:
                time.sleep(POLL_S)
            table = pa.ipc.open_file(pa.memory_map(str(file))).read_all()
            self._rows |= {key: (table, row) for row, key in enumerate(table["key"].to_pylist())}

    def save(self, prompts: Sequence[Prompt], rollouts: Sequence[Rollout]) -> None:
        """Write the teacher's responses to one batch of prompts."""
        keys = [self._key(prompt) for prompt in prompts]
        columns = {
            "key": keys,
            "prompt_id": [prompt.id for prompt in prompts],
            "response_ids": [rollout.response_ids_R for rollout in rollouts],
            "finish_reason": [rollout.finish_reason for rollout in rollouts],
        }
        self._directory.parent.mkdir(mode=0o700, exist_ok=True)
        self._directory.mkdir(exist_ok=True)
        file = self._directory / f"{self._prefix}-{content_hash(keys)}.arrow"
        with atomic_file(file) as temporary, pa.ipc.new_file(str(temporary), SCHEMA) as writer:
            writer.write_table(pa.table(columns, schema=SCHEMA))

    def has(self, prompt: Prompt) -> bool:
        return self._key(prompt) in self._rows

    def rollout(self, prompt: Prompt) -> Rollout:
        """Return the teacher's answer to a prompt as a fixed response."""
        table, row = self._rows[self._key(prompt)]
        ids_R = np.array(table["response_ids"][row].values, dtype=np.int32)
        finish_reason: Any = table["finish_reason"][row].as_py()
        return Rollout(
            prompt=replace(prompt, answer_fields={}),  # Their weight is for the pool's own answer.
            response_ids_R=ids_R,
            logprobs_R=np.full(len(ids_R), np.nan, dtype=np.float32),
            policy_version=FIXED_VERSION,
            finish_reason=finish_reason,
        )

    def describe(self) -> str:
        """Count the answers, and those that are truncated."""
        reasons = [table["finish_reason"][row].as_py() for table, row in self._rows.values()]
        return (
            f"{len(reasons)} generated answers, of which {reasons.count('length')} are cut at "
            f"{self.max_tokens} tokens and trained on as far as they go"
        )

    def _key(self, prompt: Prompt) -> str:
        """Hash a prompt, so that an edited one gets a new answer."""
        return content_hash([prompt.id, list(prompt.token_ids)])
