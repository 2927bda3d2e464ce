"""Stochastic rounding of the student's bf16 weights, by dithering their fp32 master weights once.

A master weight starts exactly on a bf16 number, so the model sees no change until it has moved by
half an ulp. At a large model's learning rate, most weights never do. If it instead starts at a
random one of the fp32 numbers that round to the same bf16 number, then a move by a tenth of an ulp
changes a tenth of the weights, and the model follows the optimizer on average.

Rounding only the export stochastically would be wrong: the master weights overshoot while the
model lags behind them, and the export would not be the model that was trained and validated.

Shape legend: P the entries of a block.
"""

import hashlib

import torch
import torch.distributed as dist
from megatron.core.dist_checkpointing.mapping import ShardedTensor, is_main_replica
from torch import Tensor

from megadistill.models.convert.adapters import BF16_STEP
from megadistill.models.megatron.checkpoint import model_state
from megadistill.models.megatron.checkpoint.optimizer_state import owned_state, state_key
from megadistill.models.megatron.compat.megatron_call import calls_megatron
from megadistill.models.megatron.sketch import BLOCK, splitmix
from megadistill.models.megatron.training import Student


@calls_megatron
def dither_master_weights(student: Student, seed: int) -> None:
    """Move the master weights of an untrained student, without changing its bf16 weights.

    The random numbers are the same in every layout, so copies of a weight stay equal. They depend
    on the weights, so a run that starts from this one's result gets others.

    Must be called on all ranks.
    """
    assert student.optimizer is not None
    model = model_state(student)
    rounded = {
        state_key("param", entry.key)
        for entry in model.values()
        if isinstance(entry.data, Tensor) and entry.data.dtype == torch.bfloat16
    }
    size = BLOCK[student.world.device.type]
    blocks = [
        (shard, start, shard.data.view(-1).view(torch.int32)[start : start + size])
        for shard in owned_state(student.optimizer, model)
        if shard.key in rounded
        for start in range(0, shard.data.numel(), size)
    ]
    checksum = torch.zeros((), dtype=torch.int64, device=student.world.device)
    for shard, _, bits_P in blocks:
        if is_main_replica(shard.replica_id):
            checksum += (bits_P // BF16_STEP).sum()
    dist.all_reduce(checksum)
    salt = f"{seed} {int(checksum)}"
    for shard, start, bits_P in blocks:
        digest = hashlib.sha256(f"{salt} {shard.key}".encode()).digest()
        index_P = torch.arange(start, start + len(bits_P), device=bits_P.device)
        hash_P = splitmix(_global_index(shard, index_P), int.from_bytes(digest[:7]))
        noise_P = (hash_P % (BF16_STEP - 1) - (BF16_STEP // 2 - 1)).int()
        # Subtracting from the bit pattern of zero would give NaN.
        bits_P.add_(noise_P.masked_fill_(bits_P.view(torch.float32) == 0, 0))


def _global_index(shard: ShardedTensor, index_P: Tensor) -> Tensor:
    """Translate flat indices into a shard to flat indices into its global tensor."""
    shape = (1,) * shard.prepend_axis_num + shard.local_shape
    global_P = torch.zeros_like(index_P)
    stride = 1
    for axis in reversed(range(len(shape))):
        global_P += (index_P % shape[axis] + shard.global_offset[axis]) * stride
        index_P = index_P // shape[axis]
        stride *= shard.global_shape[axis]
    return global_P
