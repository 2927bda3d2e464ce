"""Model CaMOPD for an 8B student on 8 to 128 H100s, and print the tables of docs/scaling.md.

`python tools/scaling.py scaling.png` also writes a plot to the given file.
"""

import sys
from pathlib import Path

from megadistill.config import RunConfig, load
from megadistill.convert.families import parse_spec
from megadistill.launch.layout import layout
from megadistill.planning.estimate import Job, Lengths, step_seconds
from megadistill.planning.hardware import GPUS
from megadistill.planning.suggest import quickest
from megadistill.report.plots import Columns, save_png

QWEN3_8B = {
    "model_type": "qwen3",
    "num_hidden_layers": 36,
    "hidden_size": 4096,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "intermediate_size": 12288,
    "vocab_size": 151936,
    "max_position_embeddings": 40960,
}
LENGTHS = Lengths(prompt=256, response=8192, longest=32768)
CONFIG = Path(__file__).parents[1] / "configs" / "camopd" / "medical.yaml"
NODES = (1, 2, 4, 8, 16)


def modelled(nodes: int, prompts: int) -> Job:
    """Model the paper's medical run on this many 8-GPU nodes, in the fastest layout."""
    half = nodes // 2
    placement = "dedicated" if half else "split"
    engines = 8 * half or 4
    changes = [f"cluster.nodes={nodes}", f"cluster.rollout_nodes={half}", f"batch.size={prompts}"]
    changes += [f"rollout.placement={placement}", f"rollout.engines={engines}"]
    changes += ["rollout.tp=1", "parallel.tp=1"]
    config = load(RunConfig, CONFIG, [*changes, "parallel.sequence_parallel=false"])
    spec = parse_spec(QWEN3_8B)
    job = Job(
        config=config,
        student=spec,
        teachers=dict.fromkeys(config.teachers, spec),
        lengths=LENGTHS,
        hardware=GPUS["h100"],
        layout=layout(config, nodes, 8),
        kept=0.8,
    )
    best = quickest(job)
    assert best is not None
    return best


def row(job: Job) -> str:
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
    """Print both tables and draw the plot."""
    panels = []
    for title, prompts in (
        ("strong scaling: 512 prompts per step", lambda nodes: 512),
        ("weak scaling: 128 prompts per node", lambda nodes: 128 * nodes),
    ):
        jobs = [modelled(nodes, prompts(nodes)) for nodes in NODES]
        print(f"\n{title}\n", *map(row, jobs), sep="\n")
        columns = [
            (f"{8 * job.config.cluster.nodes:,}", list(step_seconds(job).values())) for job in jobs
        ]
        names = list(step_seconds(jobs[0]))
        panels.append(Columns(title=f"{title}, seconds", names=names, columns=columns, width=6.5))
    save_png(
        Path(sys.argv[1]),
        panels,
        "Modeled, not measured: seconds per step of an 8B student by number of GPUs",
    )


if __name__ == "__main__":
    main()
