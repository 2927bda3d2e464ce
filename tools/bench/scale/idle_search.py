"""Search for the fastest settings of the medical run on 32 H100s, and vary the assumptions.

    python -m tools.bench scale.idle_search [OUTPUT.json]

For each policy, the planner searches the division of the GPUs, the parallel sizes, recomputation
and the micro-batch size. Its choice is then simulated, as are alternatives to both variants. This
takes about five minutes.
"""

import argparse
from collections.abc import Iterable, Iterator
from dataclasses import replace
from pathlib import Path

from megadistill.trainer.planning.estimate import PlannedJob, trainer_memory
from megadistill.trainer.planning.hardware import H100
from megadistill.trainer.planning.suggest import quickest
from tools.bench.scale.idle import MODES, simulated_rows, write_results
from tools.bench.scale.idle_jobs import LENGTHS, medical_job

COLOCATED = "rollout.placement=colocated rollout.memory_fraction=0.8"
POLICIES = {
    "synchronous": MODES["synchronous"],
    "partial, colocated": f"{MODES['partial']} {COLOCATED}",
    "staleness 1": "rollout.max_staleness=1 rollout.tail=wait",
    "staleness 2": MODES["stale"],
    "staleness 1, partial": "rollout.max_staleness=1",
    "staleness 2, partial": "",
    "staleness 3, partial": "rollout.max_staleness=3",
    "staleness 4, whole batches": "rollout.max_staleness=4 rollout.carry.after=1",
    "staleness 2, partial, FP8 KV cache": "rollout.kv_cache_dtype=fp8",
}
ON_POLICY = (
    ("medical", ""),
    ("medical", "rollout.weight_sync=files"),
    ("medical", "rollout.tp=4"),
    ("medical", "rollout.memory_fraction=0.7"),
    ("medical", "parallel.recompute=none"),
    ("medical", "cluster.nodes=3"),
    ("medical", "algorithm.selection=rollout"),
    ("medical", "rollout.kv_cache_dtype=fp8"),
    ("medical_colocated", ""),
)
"""Alternatives to the default job: a variant and its overrides."""
THREE_NODES = "cluster.nodes=3 rollout.engines=4 parallel.cp=2"
CHEAPER = (
    "rollout.max_staleness=6 rollout.memory_fraction=0.95",
    "rollout.max_staleness=4 algorithm.selection=rollout",
    THREE_NODES,
    f"{THREE_NODES} rollout.max_staleness=4 algorithm.selection=rollout",
    "rollout.max_staleness=3 rollout.kv_cache_dtype=fp8",
)
"""Combinations of settings that make the asynchronous variant cheaper."""
SETTINGS = (
    "rollout.engines=4",
    "rollout.engines=6",
    "rollout.carry.after=0.8",
    "rollout.carry.max_carries=1",
    "rollout.max_num_seqs=128",
    "rollout.memory_fraction=0.85",
    "parallel.recompute=selective",
)


def best_layouts() -> Iterator[tuple[str, PlannedJob]]:
    """Yield the planner's fastest layout for each policy, named after both."""
    for policy, overrides in POLICIES.items():
        job = quickest(medical_job("medical_async", overrides))
        assert job is not None
        rollout = job.config.rollout
        assert rollout is not None
        parallel = job.config.parallel
        trainers = f"TP {parallel.tp}, PP {parallel.pp}, CP {parallel.cp}, DP {job.replicas}"
        engines = f"{rollout.engines} engines of {rollout.tp}"
        yield f"{policy}: {engines}; {trainers}, recompute {parallel.recompute}", job


def variations(cases: Iterable[tuple[str, str]]) -> Iterator[tuple[str, PlannedJob]]:
    """Yield the job of each variant and its overrides, named after both and its trainers' memory."""
    for variant, overrides in cases:
        job = medical_job(variant, overrides)
        longest = replace(LENGTHS, prompt=job.config.data.max_prompt_tokens)
        gigabytes = sum(trainer_memory(replace(job, lengths=longest)).values()) / 1e9
        yield f"{variant} {overrides}".strip() + f", {gigabytes:.0f} GB per trainer", job


def assumptions() -> Iterator[tuple[str, PlannedJob]]:
    """Yield the variant with one assumption of the model changed at a time."""
    job = medical_job("medical_async")
    for name, hardware in {
        "decoding at 65% of the bandwidth": replace(H100, decode_share=0.65),
        "1 ms more per decoding step": replace(H100, decode_s=H100.decode_s + 1e-3),
        "matmuls at 30% of peak": replace(H100, pass_share=0.3),
        "a tenth of the network bandwidth": replace(H100, network=H100.network / 10),
    }.items():
        yield name, replace(job, hardware=hardware)
    for spread in (0.5, 1.1):
        yield f"lengths with sigma {spread}", replace(job, lengths=replace(LENGTHS, spread=spread))


def scenarios() -> Iterator[tuple[str, PlannedJob]]:
    """Yield both tuned variants with other response lengths, and with all rates changed together."""
    faster = replace(H100, decode_share=0.9, pass_share=0.45)
    slower = replace(
        H100,
        decode_share=0.65,
        decode_s=H100.decode_s + 1e-3,
        pass_share=0.3,
        network=H100.network / 10,
    )
    for variant in ("medical", "medical_async"):
        job = medical_job(variant)
        for mean in (4096, 8192, 12288):
            yield f"{variant}, mean {mean}", replace(job, lengths=replace(LENGTHS, response=mean))
        yield f"{variant}, faster", replace(job, hardware=faster)
        yield f"{variant}, slower", replace(job, hardware=slower)
        longer_tail = replace(LENGTHS, spread=1.1)
        yield f"{variant}, slower, sigma 1.1", replace(job, hardware=slower, lengths=longer_tail)


def main() -> None:
    """Print the tables, and write their figures to the file on the command line, if any."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("output", nargs="?", type=Path, help="a file for the raw figures")
    options = parser.parse_args()
    changed = ((setting, medical_job("medical_async", setting)) for setting in SETTINGS)
    cheaper = variations(("medical_async", overrides) for overrides in CHEAPER)
    results = {
        "on_policy": simulated_rows("Alternatives to the default job", variations(ON_POLICY)),
        "cheaper": simulated_rows("medical_async with several settings changed", cheaper),
        "policies": simulated_rows("The best layout of each policy", best_layouts()),
        "settings": simulated_rows("medical_async with one setting changed", changed),
        "assumptions": simulated_rows("medical_async with one assumption changed", assumptions()),
        "scenarios": simulated_rows("The tuned variants in other scenarios", scenarios()),
    }
    write_results(options.output, results)


if __name__ == "__main__":
    main()
