"""Model CaMOPD for an 8B student on 8 to 128 H100s, and print the tables that the docs show.

`python -m tools.bench scaling scaling.png` also writes a plot to the given file.
"""

import argparse
from pathlib import Path

from megadistill.evaluate.report.plots import Columns, save_png
from megadistill.trainer.planning.estimate import PlannedJob, step_seconds
from megadistill.trainer.planning.suggest import quickest
from tools.bench.scale.idle_jobs import LENGTHS, medical_job

NODES = (1, 2, 4, 8, 16)


def modelled(nodes: int, prompts: int, variant: str = "medical") -> PlannedJob:
    """Model a variant of the medical run on this many 8-GPU nodes, in the fastest layout.

    The default variant derives its own.
    """
    size = f"cluster.nodes={nodes} cluster.rollout_nodes=0 batch.size={prompts}"
    if variant == "medical":
        return medical_job(variant, size)
    best = quickest(medical_job(variant, f"{size} rollout.placement=split rollout.engines=1"))
    assert best is not None
    return best


def row(job: PlannedJob) -> str:
    """Format a row of the table."""
    config, seconds = job.config, step_seconds(job)
    gpus, step_s = 8 * config.cluster.nodes, sum(seconds.values())
    parallel, rollout = config.parallel, config.rollout
    assert rollout is not None
    sizes = f"TP {parallel.tp}, PP {parallel.pp}, CP {parallel.cp}, DP {job.replicas}"
    times = " | ".join(f"{seconds[name]:.0f}" for name in ("rollout", "score", "train", "publish"))
    speed = job.sequences * LENGTHS.response / step_s
    engines = f"{rollout.engines} x {rollout.tp}"
    hours = gpus * step_s * config.steps / 3600
    return f"| {gpus:,} | {config.batch.size:,} | {sizes} | {engines} | {times} | {step_s:.0f} | {speed / gpus:,.0f} | {hours:,.0f} |"


def main() -> None:
    """Print the tables, and draw the plot if a file is given."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("plot", nargs="?", type=Path, help="a PNG file to write")
    plot = parser.parse_args().plot
    panels = []
    for title, variant, prompts in (
        ("strong scaling: 512 prompts per step", "medical", lambda nodes: 512),
        ("the same, asynchronous", "medical_async", lambda nodes: 512),
        ("weak scaling: 128 prompts per node", "medical", lambda nodes: 128 * nodes),
    ):
        jobs = [modelled(nodes, prompts(nodes), variant) for nodes in NODES]
        print(f"\n{title}\n", *map(row, jobs), sep="\n")
        columns = [
            (f"{8 * job.config.cluster.nodes:,}", list(step_seconds(job).values())) for job in jobs
        ]
        names = list(step_seconds(jobs[0]))
        panels.append(Columns(title=f"{title}, seconds", names=names, columns=columns, width=6.5))
    if plot:
        title = "Modeled, not measured: seconds per step of an 8B student by number of GPUs"
        save_png(plot, panels, title)


if __name__ == "__main__":
    main()
