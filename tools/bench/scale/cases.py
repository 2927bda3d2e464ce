"""The batches and layouts on which host time and memory are measured."""

import json
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal

import numpy as np
import pyarrow as pa
from safetensors.numpy import save_file

from megadistill.config import RunConfig, parse
from megadistill.data import prompt_table
from megadistill.models.architectures.families import read_spec
from megadistill.models.architectures.shapes import tensor_shapes

LOSSES: dict[str, dict[str, Any]] = {
    "sampled": {"kind": "sampled"},
    "top-32": {"kind": "top_k", "size": 32, "side": "student", "tail": True},
    "full vocabulary": {"kind": "jsd", "beta": 0.5},
}
"""The losses of configs/camopd/medical.yaml, mopd/top_k.yaml and mopd/gkd.yaml."""

STEPS = 2
"""The second step shows memory that the first one failed to release."""
POOL = "prompts"
MODEL_VOCABULARY = 256
RESPONSES_PER_ENGINE = 128


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    """One measurement. The defaults are the paper's batch on its 16 trainer GPUs."""

    loss: str
    responses: int = 512
    mean_tokens: int = 8192
    """The mean response length. Lengths are log-normal, and cut off at four times the mean."""
    prompt_tokens: int = 512
    hidden_size: int = 4096
    tp: int = 4
    dp: int = 4
    peers: Literal["real", "synthetic"] = "synthetic"
    model: Literal["tiny", "synthetic"] = "synthetic"
    whole_batch: bool = False
    """Whether every rank holds the whole batch, as for a custom algorithm that needs it."""

    @property
    def num_ranks(self) -> int:
        return self.tp * self.dp

    @property
    def num_engines(self) -> int:
        return max(1, self.responses // RESPONSES_PER_ENGINE)

    @property
    def max_tokens(self) -> int:
        return 4 * self.mean_tokens

    @property
    def vocabulary(self) -> int:
        """The number of token IDs in the data. Synthetic outputs never embed them."""
        return MODEL_VOCABULARY if self.model == "tiny" else 151_936

    @property
    def selects(self) -> bool:
        """Whether only 80% of the gap mass is trained on, as in CaMOPD."""
        return self.loss == "sampled"


def scaled(loss: str, factor: int) -> Case:
    """Return the paper's case with `factor` times the batch on `factor` times the ranks."""
    case = Case(loss=loss)
    return replace(case, responses=factor * case.responses, dp=factor * case.dp)


def floor(loss: str) -> Case:
    """Return a case with almost no data, whose memory is what any batch would need."""
    return Case(loss=loss, responses=16, mean_tokens=16, prompt_tokens=16)


def tiny(loss: str, tp: int, dp: int) -> Case:
    """Return a case of real processes that run a tiny model on 64 responses per replica."""
    case = Case(loss=loss, tp=tp, dp=dp, peers="real", model="tiny")
    return replace(case, responses=64 * dp, mean_tokens=256, prompt_tokens=32, hidden_size=256)


def groups() -> dict[str, list[Case]]:
    """Return all cases by the title of their table. None needs more than about 4 GiB."""
    check = Case(loss="top-32", responses=128, tp=1, dp=2)
    alone = Case(loss="sampled", tp=1, dp=1, peers="real", whole_batch=True)
    return {
        "Real processes with a tiny model": [
            *(tiny(loss, tp, dp) for loss in LOSSES for tp, dp in ((1, 1), (1, 4), (2, 2))),
            *(replace(tiny(loss, 1, 4), whole_batch=True) for loss in LOSSES),
        ],
        "Real against synthetic peers, with synthetic model outputs": [
            replace(check, peers="real"),
            check,
        ],
        "One rank with synthetic peers and model outputs": [
            *(scaled(loss, factor) for loss in LOSSES for factor in (1, 3, 10)),
            Case(loss="sampled", responses=5120),
            *map(floor, LOSSES),
        ],
        "The whole batch in one process, with synthetic model outputs": [
            alone,
            replace(alone, responses=5120),
            replace(alone, loss="top-32", responses=256),
            replace(alone, loss="full vocabulary", responses=32),
        ],
    }


def quick_groups() -> dict[str, list[Case]]:
    """Return a few small cases, which check the benchmark itself."""
    small = Case(loss="sampled", responses=48, mean_tokens=32, prompt_tokens=8, hidden_size=32)
    real = replace(small, loss="top-32", tp=1, dp=2, peers="real", model="tiny")
    return {"Quick check": [small, replace(small, loss="full vocabulary"), real]}


def run_config(case: Case, folder: Path) -> RunConfig:
    """Return the configuration of a run in `folder`, with the paper's rollout settings."""
    model = {"path": str(folder / "model")}
    branch = {"pool": POOL, "teacher": "teacher", "role": "recover"}
    return parse(
        RunConfig,
        {
            "name": "run",
            "runs_dir": str(folder),
            "steps": STEPS,
            "device": "cpu",
            "precision": "bf16",
            "student": model,
            "teachers": {"teacher": model},
            "algorithm": {
                "kind": "mopd",
                "branches": {POOL: branch | ({"mass": 0.8} if case.selects else {})},
                "loss": LOSSES[case.loss],
            },
            "data": {
                "max_prompt_tokens": case.prompt_tokens,
                "pools": {POOL: {"sources": [{"kind": "packaged", "name": "general"}]}},
            },
            "batch": {"size": case.responses, "micro_batch_tokens": case.max_tokens * 9 // 8},
            "rollout": {
                "engines": case.num_engines,
                "dispatch": "queue",
                "max_num_seqs": 2 * RESPONSES_PER_ENGINE,
                "max_tokens": case.max_tokens,
                "timeout_s": 300,
            },
            "parallel": {"tp": case.tp, "threads": 1},
            "checks": {"max_mean_log_ratio": 10.0, "max_masked_fraction": 1.0},
            "evaluate": {"every": 0},
            "log": {"wandb": "off"},
        },
    )


def write_model(case: Case, directory: Path, seed: int = 0) -> None:
    """Write a one-layer Llama with random weights, which is narrow but for its hidden size."""
    settings = {
        "model_type": "llama",
        "num_hidden_layers": 1,
        "hidden_size": case.hidden_size,
        "num_attention_heads": 4,
        "num_key_value_heads": 4,
        "head_dim": 8,
        "intermediate_size": 32,
        "vocab_size": MODEL_VOCABULARY,
        "max_position_embeddings": case.prompt_tokens + case.max_tokens,
        "tie_word_embeddings": True,
    }
    directory.mkdir()
    (directory / "config.json").write_text(json.dumps(settings))
    random = np.random.default_rng(seed)
    weights = {
        name: random.normal(0, 0.02, shape).astype(np.float16)
        for name, shape in tensor_shapes(read_spec(directory)).items()
    }
    save_file(weights, directory / "model.safetensors")


def write_prompts(case: Case, file: Path) -> None:
    """Write one batch of prompts as the table that trainer ranks memory-map."""
    random = np.random.default_rng(0)
    fields: dict[str, Any] = {
        "answer": None,
        "answer_fields": {},
        "tools": [],
        "variables": {},
        "date": None,
    }
    rows = []
    for index in range(case.responses):
        message = {"role": "user", "content": random.bytes(2 * case.prompt_tokens).hex()}
        record = {"id": f"prompt-{index}", "messages": [message], "spans": [], **fields}
        token_ids = random.integers(case.vocabulary, size=case.prompt_tokens, dtype=np.int32)
        rows.append([json.dumps(record), token_ids, case.prompt_tokens, 0])
    table = pa.table(
        [list(column) for column in zip(*rows, strict=True)], schema=prompt_table.SCHEMA
    )
    prompt_table.PromptTable(POOL, table).write(file)
