"""All-reduce bandwidth benchmark across the nodes of a job. Rank 0 prints the result in GB/s.

Run `python -m megadistill.commands.verify.all_reduce` with RANK, WORLD_SIZE, MASTER_ADDR and
MASTER_PORT set as under torchrun.

It uses NCCL with one GPU per process, or Gloo if there are no GPUs. On several
nodes, also set MEGADISTILL_TOKEN_DIR to a directory that they share.
"""

import json
import os
import sys
import time
from datetime import timedelta

import torch
import torch.distributed as dist

from megadistill.common.utils.rendezvous import open_store

ROUNDS = 5
TIMEOUT = timedelta(seconds=120)


def bus_bandwidth() -> dict[str, str | float]:
    """Time a large all-reduce. Return `backend` and the bus bandwidth `gb_per_s` of nccl-tests."""
    use_gpu = torch.cuda.is_available()
    device = torch.device("cpu")
    if use_gpu:
        device = torch.device("cuda", int(os.environ.get("LOCAL_RANK", "0")))
        torch.cuda.set_device(device)
    backend = "nccl" if use_gpu else "gloo"
    rank = int(os.environ["RANK"])
    size = int(os.environ["WORLD_SIZE"])
    # Use the same rendezvous as training, so that this check also covers it.
    store = open_store(rank, size, TIMEOUT)
    dist.init_process_group(backend, store=store, rank=rank, world_size=size, timeout=TIMEOUT)
    tensor_N = torch.ones((1 << 28) if use_gpu else (1 << 22), device=device)
    dist.all_reduce(tensor_N)  # Warm up, which establishes the connections.
    start = time.perf_counter()
    for _ in range(ROUNDS):
        dist.all_reduce(tensor_N)
    if use_gpu:
        torch.cuda.synchronize()
    seconds = (time.perf_counter() - start) / ROUNDS
    world = dist.get_world_size()
    gigabytes = tensor_N.numel() * tensor_N.element_size() / 1e9
    dist.destroy_process_group()
    return {"backend": backend, "gb_per_s": gigabytes / seconds * 2 * (world - 1) / world}


if __name__ == "__main__":
    result = bus_bandwidth()
    if os.environ["RANK"] == "0":
        sys.stdout.write(json.dumps(result) + "\n")
