"""Run `recover` and `specialize` with the real commands and driver, but on simulated results.

`regenerate.py` runs this under a release: `python simulated_pipelines.py ROOT`. It then imports
that release's `tests` package, so it may use only what the releases have too.
"""

import json
import shutil
import sys
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

from megadistill.launch.workflow.run_stage import Gang
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.pipelines.machine import Probe
from megadistill.pipelines.recover import recover_program
from megadistill.pipelines.specialize import specialize_program
from tests.compat.support import run_cli
from tests.pipelines.simulation import TWO_CORES, Simulation
from tests.tiny import write_model

SETTINGS = "--gpus 0 ifeval=0 date=2026-01-01"
COMMANDS = {
    "recover": f"recover {{0}}/specialist --base {{0}}/base --domain {{0}}/domain.jsonl {SETTINGS}",
    "specialize": f"specialize {{0}}/base --data {{0}}/domain.jsonl {SETTINGS}",
}
COMMANDS["camopd"] = f"{COMMANDS['recover']} --method camopd"
STOPS = [
    ("recover", "averages"),
    ("recover", "round-1"),
    ("camopd", "round-1"),
    ("specialize", "sft"),
]
"""Each stopped directory's command, and the stage in which it was stopped."""
STARTED = "started.json"
"""The file beside each output directory that lists the stages which the release started."""
RESULTS = {"raft": (0.6, 0.1), "sft": (0.8, 0.6)}


def output_of(root, name, stop=None):
    # `Simulation` recognizes a pipeline's own models by the name `out`.
    return Path(root, f"{name}-{stop or 'finished'}", "out")


def run(root, name, output, stop=None):
    """Run one of `COMMANDS`, and return its exit code and the stages that did any work."""
    with simulated(root, output, stop) as stages:
        return run_cli(f"{COMMANDS[name].format(root)} --output {output}"), stages


@contextmanager
def simulated(root, output, stop=None):
    """Replace engines and trainers, fail in the stage `stop`, and list the stages that start."""
    simulation = Simulation({"specialist": f"{root}/specialist"}, results=RESULTS)
    simulation.workspace = SimpleNamespace(root=output)
    stages = []

    def start(stage):
        stages.append(stage.name)
        if stage.name == stop:
            raise ValueError(f"stopped in {stop}")

    def run_shards(stage, *_):
        stage.prepare(afresh=True)
        start(stage)
        for shard in stage.shards:
            folder = stage.folders[shard.key]
            if not folder.done_file.exists():
                simulation._shard(shard, folder.output)
                folder.done_file.write_text("{}")
        if stage.name.endswith("choose"):  # A rerun copies these from the shard.
            for file in ("prompts.jsonl", "summary.json"):
                shutil.copy(stage.root.parents[1] / file, stage.outputs[0])

    def train(stage, *_):
        stage.begin()
        stage.run.metrics_file.touch()
        start(stage)
        simulation._train(stage)
        steps = stage.config.steps
        stage.run.write_progress({"step": steps, "steps": steps, "done": True})

    probe = Probe(hardware=TWO_CORES, bf16=False)
    with (
        mock.patch.object(ShardedStage, "run_here", run_shards),
        mock.patch.object(Gang, "train", train),
        mock.patch(f"{recover_program.__module__}.probe", return_value=probe),
        mock.patch(f"{specialize_program.__module__}.probe", return_value=probe),
    ):
        yield stages


def write_inputs(root):
    """Write two tiny models that differ in one weight, and labeled questions."""
    sizes = {"hidden_size": 8, "intermediate_size": 8, "max_position_embeddings": 2048}
    write_model(root / "base", eos_token_id=1, **sizes)
    shutil.copytree(root / "base", root / "specialist")
    weights = bytearray((root / "base/model.safetensors").read_bytes())
    weights[-2] ^= 1
    (root / "specialist/model.safetensors").write_bytes(weights)
    rows = ({"prompt": f"question {n}", "answer": f"label_{n % 7}"} for n in range(300))
    (root / "domain.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def main(root):
    write_inputs(Path(root))
    for name, stop in [*((name, None) for name in COMMANDS), *STOPS]:
        output = output_of(root, name, stop)
        code, stages = run(root, name, output, stop)
        assert stages[-1] == stop if stop else code == 0, (name, stages)
        output.with_name(STARTED).write_text(json.dumps(stages))


if __name__ == "__main__":
    main(*sys.argv[1:])
