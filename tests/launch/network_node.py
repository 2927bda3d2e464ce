"""A node whose roles open every listener of a run, without models: `python -m tests.launch.network_node ...`.

node CONFIG NUMBER     node process NUMBER of two, named node1 and node2
check FOLDER NUMBER    the doctor's network check there
trainer RUN INDEX      sums over all ranks; rank 0 then streams weights to the engine
engine RUN INDEX       the real engine server around an engine without a model
"""

import json
import os
import sys
from datetime import timedelta
from pathlib import Path

from megadistill.launch.rundir import RunDir


def trainer(run: RunDir, rank: int) -> None:
    import torch
    import torch.distributed as dist

    from megadistill.common.utils.rendezvous import open_store
    from megadistill.inference.rollout.pool.client import EnginePool

    store = open_store(rank, 2, timedelta(seconds=120))
    dist.init_process_group("gloo", store=store, rank=rank, world_size=2)
    total = torch.tensor([rank + 1.0])
    dist.all_reduce(total)
    if rank == 0:
        pool = EnginePool.connect(run, run.load_config().rollout)
        sent = pool.stream(1, [("weight", total)])
        seen = {
            "sum": total.item(),
            "bytes": sent.num_bytes,
            "store": os.environ["MASTER_ADDR"],
            "engine": pool.engines[0].address.host,
        }
        (run.path / "seen.json").write_text(json.dumps(seen))
        run.write_progress({"step": 3, "steps": 3, "done": True})
    dist.barrier()
    os._exit(0)


def engine(run: RunDir, index: int) -> None:
    from megadistill.inference.rollout import vllm_server
    from tests.inference.rollout.fakes import EchoEngine

    vllm_server.start_engine = lambda _: EchoEngine()
    vllm_server.serve(run, index)


def main(verb: str, path: Path, number: int) -> int:
    if verb in ("trainer", "engine"):
        {"trainer": trainer, "engine": engine}[verb](RunDir(path), number)
        return 0
    from megadistill.launch.node_checks import NodeReport, check_network
    from megadistill.launch.runtime.node import run_node
    from megadistill.launch.runtime.node_context import NodeContext
    from tests.launch.fake_node import QUICK

    context = NodeContext(node=number, num_nodes=2, hosts=("node1", "node2"), launch_id="test")
    if verb == "check":
        report = NodeReport(host=context.host)
        passed = check_network(path, context, report)
        sys.stdout.write(report.network_problem or report.address)
        return 0 if passed else 1

    def command(run, role):
        return [sys.executable, "-m", __spec__.name, role.kind, str(run.path), str(role.index)]

    return run_node(path, context=context, command=command, timeouts=QUICK)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3])))
