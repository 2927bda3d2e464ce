"""Measures how an emulated GPU's peak memory grows with the tokens of a micro-batch."""

from contextlib import closing
from types import SimpleNamespace

import torch

from megadistill.config.lora import LoraConfig
from megadistill.config.schema import StudentConfig
from megadistill.models.architectures.families import read_spec
from megadistill.models.megatron.trainer import MegatronTrainer
from megadistill.trainer.planning.estimate import _activation_bytes
from tests.models.megatron.ranks import nll, run_config
from tests.models.megatron.reference import random_samples
from tests.models.megatron.worlds import renew_world

SHAPE = {
    "num_hidden_layers": 3,
    "hidden_size": 128,
    "intermediate_size": 384,
    "num_key_value_heads": 1,
    "tie_word_embeddings": False,
}
"""The proportions of a layer of Qwen3-8B."""
ROW_TOKENS = 64


def bytes_per_token(model, recompute, has_adapters):
    """Return the measured and the planned bytes."""
    lora = LoraConfig(rank=2, alpha=2) if has_adapters else None
    student = StudentConfig(path=str(model), lora=lora)
    config = run_config(model, {"recompute": recompute}, precision="bf16", student=student)
    batch = config.batch.model_copy(update={"micro_batch_tokens": 4096, "share_prefixes": False})
    config = config.model_copy(update={"batch": batch})
    peaks = []
    with closing(MegatronTrainer(config)) as trainer:
        for rows in (1, 4, 8):  # The first step also allocates workspaces.
            torch.cuda.reset_peak_memory_stats()
            held = torch.cuda.memory_allocated()
            trainer.replica.step(random_samples(rows * (ROW_TOKENS + 1,)), nll, learning_rate=0.0)
            peaks.append(torch.cuda.max_memory_allocated() - held)
    renew_world()
    job = SimpleNamespace(config=config, student=read_spec(model), weight_bytes=2)
    return (peaks[2] - peaks[1]) / (4 * ROW_TOKENS), _activation_bytes(job)
