"""Run `recover` and `specialize` with the real commands and driver, but on simulated results.

`regenerate.py` runs this under a release: `python simulated_pipelines.py VERSION INDEX`. It then
imports that release's `tests` package, so it may use only what the releases have too.

Each scenario runs once. As a stage starts, its directory is copied to `SCENARIO/STAGE`, which is
what a kill would leave behind. At the end, it is moved to `SCENARIO/finished`. In the archives since
0.5, a training run is copied halfway, with a checkpoint. Since 0.6, it also has a best step.

The rows, configs, decisions and records are real. Weights and checkpoints only name their source.
"""

import json
import shutil
import sys
import threading
import time
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import psutil

from megadistill.launch.workflow.run_stage import Gang
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.recipes.scheduler import phases
from tests.helpers.chat_templates import chat_tokenizer
from tests.helpers.tiny import write_model
from tests.inference.scripted import ScriptedEngine
from tests.migrations.support import HERE, run_cli, unpack
from tests.recipes.pipeline.simulation import TWO_CORES, Simulation

if __name__ == "__main__":  # Every release that this records has these paths.
    from megadistill.data.tokenizer import load_tokenizer
    from megadistill.recipes.pipeline.machine import Probe as DetectedHardware
    from megadistill.recipes.pipeline.machine import probe as detect_hardware
    from megadistill.recipes.recover import recover_program
    from megadistill.recipes.specialize import specialize_program
else:
    from megadistill.models.tokenizers import load_tokenizer
    from megadistill.recipes.pipeline.hardware.machine import DetectedHardware, detect_hardware
    from megadistill.recipes.recover.pipeline import recover_program
    from megadistill.recipes.specialize.pipeline import specialize_program

INPUTS = Path(HERE, "inputs")
OUTPUT = Path(HERE, "out")  # `Simulation` recognizes a pipeline's own models by this name.
SETTINGS = f"--output {OUTPUT} --gpus 0 ifeval=0 date=2026-01-01"
RECOVER = f"recover {INPUTS}/specialist --base {INPUTS}/base --domain {INPUTS}/domain.jsonl"
SPECIALIZE = f"specialize {INPUTS}/base --data {INPUTS}/domain.jsonl"
FACTS = INPUTS / "facts"
RECOVER_FACTS = f"{RECOVER.replace(str(INPUTS), str(FACTS))} domain.knowledge=true probes=0"
RESULTS = {"raft": (0.6, 0.1), "sft": (0.8, 0.6), "mixed": (0.8, 0.01)}
SEARCH_RESULTS = {
    "distill": (0.8, 0.06),
    "trial": (0.7, 0.2),
    "round-1": (0.79, 0.12),
    "round-2": (0.8, 0.08),
    "blend-15": (0.77, 0.2),
    "blend-40": (0.79, 0.4),
}
"""The results of the models that only the releases make. Their own simulations have them."""
LOSSY = {"fit-1": (0.6, 0.1), "fit-2": (0.65, 0.08), "fit-weight-0.3": (0.7, 0.12)}
LABEL_ROWS = [{"prompt": f"question {n}", "answer": f"label_{n % 7}"} for n in range(300)]
FACT_ROWS = [
    {"prompt": f"What is the code of depot {n}?", "answer": f"Code {7000 + n}"} for n in range(80)
]
WORK_S = 150
"""The duration of each fit and each run. No other time passes, so budgets are reproducible."""


@dataclass(frozen=True)
class Scenario:
    command: str
    stops: tuple | None = None
    """The stages in which the directory is stored. The default is all of them."""
    results: dict = field(default_factory=dict)
    abilities: dict = field(default_factory=dict)
    checks: dict = field(default_factory=dict)
    thoughts: dict = field(default_factory=dict)
    inputs: Path = INPUTS
    memory_gib: int = 32
    failing: str | None = None
    """A run that fails at first. The directory with that result is stored as the stop `failed`."""
    begun_by: tuple | None = None
    """The version, scenario and stop of an earlier release's directory, which this one migrates."""


LOST_ABILITIES = Scenario(
    RECOVER,
    abilities={"arithmetic": (1, 0, 0.5), "refusal": (0.75, 0, 0.75)},
    checks={"specialist": {"arithmetic": 0, "refusal": 0}},
)
SCENARIOS = {
    "0.3": {
        "recover": Scenario(RECOVER, ("averages", "round-1")),
        "camopd": Scenario(f"{RECOVER} --method camopd", ("round-1",)),
        "specialize": Scenario(SPECIALIZE, ("sft",)),
    },
    "0.4": {
        "recover": Scenario(RECOVER),
        "recover-budget": Scenario(f"{RECOVER} --minutes 15", ("fit-1", "fit-2", "distill")),
        "recover-short": Scenario(f"{RECOVER} --minutes 3", ("fit-1", "test")),
        "recover-abilities": Scenario(
            RECOVER,
            ("calibration", "fit-2", "distill", "test"),
            abilities={"arithmetic": (1, 0, 0.5), "format": (0.75, 0.25, 0.75)},
        ),
        "recover-refits": Scenario(
            RECOVER,
            ("fit-2", "fit-weight-0.3", "validate-fit-weight-0.3", "fit-weight-0.1", "blends"),
            LOSSY | {"fit-weight-0.1": (0.72, 0.2), "distill": (0.7, 0.1)},
        ),
        "recover-nothing": Scenario(RECOVER, ("fit-2",), {"specialist": (0.95, 1.0)}),
        "camopd": Scenario(f"{RECOVER} --method camopd", ("averages", "round-1")),
        "specialize": Scenario(SPECIALIZE),
        "specialize-budget": Scenario(f"{SPECIALIZE} --minutes 11", ("sft", "fit-2", "raft")),
        "specialize-short": Scenario(f"{SPECIALIZE} --minutes 7", ("sft", "fit-1", "raft")),
        "specialize-refits": Scenario(
            SPECIALIZE, ("fit-weight-0.3", "validate-fit-weight-0.3", "fit-weight-0.1"), LOSSY
        ),
    },
    "0.5": {
        "recover": LOST_ABILITIES,
        "recover-budget": Scenario(f"{RECOVER} --minutes 15", ("conversations",)),
        "recover-refits": Scenario(
            f"{RECOVER} probes=0",
            ("fit-weight-0.3", "conversations-fit-weight-0.1", "validate-blends"),
            LOSSY
            | {"fit-weight-0.1": (0.72, 0.2)}
            | dict.fromkeys(("conversations", "conversations-fit", "distill"), (0.7, 0.1)),
        ),
        "recover-failed": Scenario(f"{RECOVER} probes=0", ("failed",), failing="distill"),
        "recover-nothing": Scenario(
            f"{RECOVER} --method fit probes=0", (), {"specialist": (0.95, 1.0)}
        ),
        "adapter": Scenario(f"{RECOVER} --method fit adapter_rank=8 probes=0", ("adapter",)),
        "mixed": Scenario(
            f"{RECOVER_FACTS} mixed_use.prompts=144 mixed_use.ways=[fixed,on_policy]",
            ("mixed-answers", "mixed-fixed", "mixed-on-policy"),
            inputs=FACTS,
        ),
        "thinking": Scenario(
            RECOVER_FACTS, ("mixed-fixed",), thoughts={"base": [40]}, inputs=FACTS
        ),
        "average": Scenario(
            f"{RECOVER} --method average probes=0", ("measure", "validate-trials", "round-1")
        ),
        "camopd": Scenario(f"{RECOVER} --method camopd probes=0", ("round-1", "validate-1")),
        "specialize": Scenario(SPECIALIZE),
    },
    "0.6": {
        "recover": LOST_ABILITIES,
        "recover-budget": Scenario(
            f"{RECOVER} --minutes 15", ("measure", "fit", "conversations", "measure-models")
        ),
        "recover-short": Scenario(f"{RECOVER} --minutes 3", ("conversations", "measure-models")),
        "recover-prompts": Scenario(
            f"{RECOVER.partition(' --domain')[0]} probes=0",
            ("domain_prompts-score", "domain-answers", "conversations"),
        ),
        "recover-failed": Scenario(f"{RECOVER} probes=0", ("failed",), failing="conversations"),
        "recover-nothing": Scenario(
            f"{RECOVER} --method fit probes=0", (), {"specialist": (0.95, 1.0)}
        ),
        "recover-migrated": replace(
            LOST_ABILITIES,
            stops=("conversations", "conversations-2", "test"),
            begun_by=("0.5", "recover", "conversations"),
        ),
        "adapter": Scenario(f"{RECOVER} --method fit adapter_rank=8 probes=0", ("fit", "adapter")),
        "mixed": Scenario(
            f"{RECOVER_FACTS} mixed_use.prompts=144 mixed_use.ways=[fixed,on_policy]",
            ("fit", "conversations", "conversations-on-policy"),
            inputs=FACTS,
        ),
        "thinking": Scenario(
            RECOVER_FACTS, ("conversations",), thoughts={"base": [40]}, inputs=FACTS
        ),
        "average": Scenario(f"{RECOVER} --method average probes=0", ("conversations",)),
        "camopd": Scenario(f"{RECOVER} --method camopd probes=0", ("conversations",)),
        "specialize": Scenario(SPECIALIZE),
        "specialize-budget": Scenario(f"{SPECIALIZE} --minutes 11", ("conversations",)),
        "specialize-facts": Scenario(
            f"{SPECIALIZE.replace(str(INPUTS), str(FACTS))} domain.knowledge=true",
            ("conversations",),
            inputs=FACTS,
        ),
        "specialize-all": Scenario(f"{SPECIALIZE} --method all", ("sft", "raft", "fit")),
    },
    "0.7": {
        "recover": LOST_ABILITIES,
        "recover-budget": Scenario(f"{RECOVER} --minutes 15", ("fit", "conversations")),
        "recover-prompts": Scenario(
            f"{RECOVER.partition(' --domain')[0]} probes=0",
            ("domain_prompts-score", "conversations"),
        ),
        "recover-failed": Scenario(f"{RECOVER} probes=0", ("failed",), failing="conversations"),
        "adapter": Scenario(f"{RECOVER} --method fit adapter_rank=8 probes=0", ("adapter",)),
        "mixed": Scenario(
            f"{RECOVER_FACTS} mixed_use.prompts=144", ("conversations",), inputs=FACTS
        ),
        "camopd": Scenario(f"{RECOVER} --method camopd probes=0", ("conversations",)),
        "specialize": Scenario(SPECIALIZE),
        "specialize-all": Scenario(f"{SPECIALIZE} --method all", ("sft", "raft", "fit")),
    },
}


def run(scenario, on_start=None, failing=None):
    """Run a scenario's command, and return its exit code and the stages that did any work."""
    with simulated(scenario, on_start, failing) as stages:
        return run_cli(f"{scenario.command} {SETTINGS}"), stages


def start_engine(settings, **_):
    return ScriptedEngine(load_tokenizer(settings.model), lambda _: "a b c " * 8)


def make_simulation(scenario):
    settings = {"specialist": f"{scenario.inputs}/specialist"}
    simulation = Simulation(settings, results=RESULTS | scenario.results)
    simulation.abilities = scenario.abilities
    simulation.checks = scenario.checks
    simulation.thoughts = scenario.thoughts
    simulation.workspace = SimpleNamespace(root=OUTPUT)
    return simulation


def run_shard(simulation, shard, output, *, is_recorded):
    if shard.function.__name__ == "probe" and "mixed" in shard.arguments.prompts:
        from tests.recipes.pipeline.test_mixed_teaching import write_answers  # Only in 0.5.

        write_answers(shard.arguments, output, simulation.thoughts)
    elif "mixture" in shard.entry and Path(simulation.settings["specialist"]).parent == FACTS:
        from tests.recipes.pipeline.hinted_teacher import write_taught_answers  # Since 0.6.

        write_taught_answers(shard.arguments, output, simulation.thoughts)
    elif is_recorded and shard.function.__module__ == "megadistill.recipes.fit.answers":
        # A later version may read the stored answers, which the simulation leaves empty.
        names = shard.function.__globals__  # It was `Sampler` in 0.6 and 0.7.
        starter = names.get("OfflineModel") or names.get("Sampler") or shard.function
        with mock.patch(f"{starter.__module__}.start_batch_engine", start_engine):
            shard.function(output, shard.arguments)
    else:
        simulation._shard(shard, output)
    if "choos" in shard.entry:  # A rerun copies these from the shard.
        for file in ("prompts.jsonl", "summary.json"):
            shutil.copy(output.parents[4] / file, output)


def train_halfway(stage, simulation, keeps_best):
    stage.begin()
    stage.run.metrics_file.touch()
    steps = stage.config.steps
    if not stage.run.whole_checkpoints():
        half = steps // 2
        (stage.run.path / "state" / "attempts.json").write_text('{"attempts": 1}')
        (stage.run.new_checkpoint(half) / "__0_0.distcp").write_text(stage.name)
        stage.run.complete_checkpoint(half, {})
        stage.run.write_progress({"step": half, "steps": steps, "done": False})
        if keeps_best and getattr(stage.config.evaluate, "best", None):
            keep_best(stage.run, half, simulation)


def keep_best(run, step, simulation):
    """Write what an unfinished run has after a validation that improved on its start."""
    from megadistill.launch.run_result import RunResult, Validation  # Since 0.6.

    model = run.best_export(step)
    simulation._write_model(model)
    first, halfway, _ = simulation.losses
    validations = (
        Validation(step=0, metrics={}, loss=first),
        Validation(step=step, metrics={}, loss=halfway, path=str(model.relative_to(run.path))),
    )
    run.write_result(RunResult(validations=validations, seconds=WORK_S / 2))


@contextmanager
def holding(lock):
    with lock:
        yield


@contextmanager
def simulated(scenario, on_start=None, failing=None, keeps_best=True):
    """Replace engines, trainers, the hardware and the clock, and list the stages that start."""
    simulation = make_simulation(scenario)
    if not on_start:
        simulation.results = SEARCH_RESULTS | simulation.results
    clock = mock.Mock(wraps=time)
    clock.monotonic.return_value = 0.0
    lock = threading.Lock()  # No stage may write while another one copies the directory.
    stages = []

    def start(stage):
        stages.append(stage.name)
        if on_start:
            on_start(stage.name)
        if isinstance(stage, Gang) or stage.name.startswith("fit-"):
            clock.monotonic.return_value += WORK_S

    @holding(lock)
    def run_shards(stage, *_):
        stage.prepare(afresh=True)
        start(stage)
        for shard in stage.shards:
            folder = stage.folders[shard.key]
            if not folder.done_file.exists():
                run_shard(simulation, shard, folder.output, is_recorded=bool(on_start))
                folder.done_file.write_text("{}")

    @holding(lock)
    def train(stage, *_):
        train_halfway(stage, simulation, keeps_best)
        start(stage)
        if stage.name == failing:
            return
        simulation._train(stage)
        steps = stage.config.steps
        stage.run.write_progress({"step": steps, "steps": steps, "done": True})

    # This also runs under the releases, so it uses their names where it must.
    detected = DetectedHardware(hardware=TWO_CORES, bf16=False)
    detect = detect_hardware.__name__
    size = scenario.memory_gib * 2**30
    memory = psutil.virtual_memory()._replace(total=size, available=size)
    with (
        # On other hardware, the remaining work would be planned again.
        mock.patch("psutil.virtual_memory", return_value=memory),
        mock.patch("os.sched_getaffinity", return_value={0, 1}),
        mock.patch("os.sched_setaffinity"),
        mock.patch.object(phases, "time", clock),
        mock.patch.object(ShardedStage, "run_here", run_shards),
        mock.patch.object(Gang, "train", train),
        mock.patch(f"{recover_program.__module__}.{detect}", return_value=detected),
        mock.patch(f"{specialize_program.__module__}.{detect}", return_value=detected),
    ):
        yield stages


def write_inputs(root, rows=LABEL_ROWS, tokenizer=None):
    """Write two tiny models that differ in one weight, and the domain's rows."""
    sizes = {"hidden_size": 8, "intermediate_size": 8, "max_position_embeddings": 2048}
    if tokenizer is None:
        write_model(root / "base", eos_token_id=1, architectures=None, **sizes)
    else:
        sizes |= {"vocab_size": len(tokenizer), "max_position_embeddings": 8192}
        write_model(root / "base", eos_token_id=tokenizer.eos_token_id, architectures=None, **sizes)
        tokenizer.save_pretrained(root / "base")
    shutil.copytree(root / "base", root / "specialist")
    weights = bytearray((root / "base/model.safetensors").read_bytes())
    weights[-2] ^= 1
    (root / "specialist/model.safetensors").write_bytes(weights)
    (root / "domain.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def record(name, scenario):
    """Store a scenario's directories, and return its exit code and its stages in order."""

    def store(stage):
        if scenario.stops is None or stage in scenario.stops:
            shutil.copytree(OUTPUT, Path(name, stage))

    if scenario.begun_by:
        version, *folder = scenario.begun_by
        unpack(f"{version}-pipelines", OUTPUT, "/".join([*folder, ""]))
    code, stages = run(scenario, store, scenario.failing)
    if scenario.failing:
        store("failed")
        code, retried = run(scenario)
        stages = [*stages[: stages.index(scenario.failing)], "failed", *retried]
    assert code in (0, 1), name
    assert set(scenario.stops or ()) <= set(stages), (name, stages)
    Path(name).mkdir(exist_ok=True)
    OUTPUT.rename(Path(name, "finished"))
    return {"code": code, "stages": stages}


def main(version, index):
    write_inputs(INPUTS)
    if any(scenario.inputs == FACTS for scenario in SCENARIOS[version].values()):
        write_inputs(FACTS, FACT_ROWS, chat_tokenizer("qwen3"))
    records = {name: record(name, scenario) for name, scenario in SCENARIOS[version].items()}
    Path(index).write_text(json.dumps(records, indent=1) + "\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
