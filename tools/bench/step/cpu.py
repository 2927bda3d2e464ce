"""Benchmark a step on CPUs against TRL's trainer and a lower bound, and ablate optimizations.

    megadistill download && megadistill train configs/embedded/sft_medical.yaml
    python -m tools.bench step                     # on an idle machine
    python -m tools.bench step --gpu 1.7b --help   # the benchmark for a GPU

The workload is vanilla MOPD with one teacher, and all sides use the same prompts. Results update
results/measurements/step.json, .md and .png. TRL is downloaded into a separate folder instead of
being installed, and needs the packages of tools/setup_env.sh --dev.
"""

import argparse
import importlib.util
import json
import os
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import yaml

from megadistill.commands.cli.hub import SMALL_MODEL
from megadistill.common.metrics import read_metrics
from megadistill.common.utils.processor import multiplies_bf16
from megadistill.config import RunConfig
from megadistill.evaluate.report.ledger import cost_ledger, save_times
from megadistill.evaluate.report.plots import Columns, save_png
from megadistill.inference.backend.vllm_arguments import vllm_environment
from megadistill.inference.rollout.store import read_rollouts
from megadistill.launch.rundir import RunDir, is_whole
from megadistill.launch.runtime.trial import trial
from megadistill.models.architectures.families import read_spec
from megadistill.models.resolve import resolve_model
from megadistill.trainer.planning.estimate import forward_flops
from megadistill.trainer.planning.hardware import measured_cpu
from tools.bench.step.trl_packages import download_trl

ROOT = Path(__file__).resolve().parents[3]
SWITCHES = {
    "trainers keep their memory from step to step": "parallel.keep_heap=false",
    "weights go from memory to memory": "rollout.weight_sync=files",
    "weights are sent, not mapped": "rollout.weight_sync=ipc",
    "equal prefixes are computed once": "batch.share_prefixes=false",
    # This forces a scoring pass, and gives the same weights as `mask` if no token is masked.
    "one pass of the student": "algorithm.importance.kind=mis",
    "engines take prompts in turns, not from a queue": "rollout.dispatch=queue",
}
"""Optimization -> the override that disables it."""
PHASES = ("rollout", "score", "train", "publish")
PARTS = ("sampling", "scoring", "training", "publishing", "the rest", "not told apart")
LEAST_PASSES = 4
"""In forward-pass equivalents: one for the teacher, and one plus two (backward) for the student."""
GOALS = (("3.5 x", "4 x"), ("1.9 x", "3.5 x"))
"""Target speedups over TRL with fp32 and with bf16 weights, for short and for long steps."""
KINDS = {"cpu": "CPU with bf16 products", "cpu_fp32": "CPU without"}
"""The kinds of machine, each of which is a column of the table."""
GIB = 2**30


@dataclass(frozen=True, slots=True, kw_only=True)
class Bench:
    """Settings that all measurements share."""

    folder: Path
    overrides: Sequence[str]

    def file(self, prompts: int, tokens: int) -> Path:
        """Write the configuration of a run with steps of this size, and return its path."""
        engines = 2
        tree = {
            "include": str(ROOT / "configs/embedded/_models.yaml"),
            "name": f"step-{prompts}-{tokens}",
            "device": "cpu",
            "steps": 4,
            "student": {"path": "cache:smollm2-135m-medical"},
            "teachers": {"general": {"path": SMALL_MODEL}},
            "algorithm": {
                "kind": "mopd",
                "branches": {"general": {"pool": "general", "teacher": "general"}},
            },
            # A rank's share of the batch is one micro-batch. TRL is also tried with that size.
            "batch": {"size": prompts, "micro_batch_tokens": 2560, "share_prefixes": True},
            "optimizer": {"lr": 1e-4},
            "parallel": {"dp": 2},
            "rollout": {
                "max_tokens": tokens,
                "max_num_seqs": -(-prompts // engines),
                "engines": engines,
                "placement": "split",
            },
            "evaluate": {"every": 0},
            "checkpoint": {"every": 2, "export": False},
            "cluster": {"gpus_per_node": 0},
        }
        file = self.folder / f"{tree['name']}.yaml"
        file.write_text(yaml.safe_dump(tree), encoding="utf-8")
        return file


@dataclass(slots=True)
class Findings:
    """The table rows and plot columns for one kind of machine."""

    rows: dict[str, dict[str, str]] = field(default_factory=dict)
    columns: dict[str, dict[str, list[float]]] = field(default_factory=dict)

    def note(self, what: str, value: str, goal: str = "") -> None:
        self.rows[what] = {"value": value, "goal": goal}
        print(f"{what}: {value}", flush=True)


class Memory:
    """Tracks the memory that this machine's processes use beyond the starting level."""

    def __init__(self) -> None:
        self._before = self._taken()
        self.samples: list[tuple[float, float]] = []
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._watch, daemon=True)

    def __enter__(self) -> Memory:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        self._thread.join()

    def most(self, begun: float = 0.0, ended: float = float("inf")) -> float:
        """Return the peak, in GiB, between two points in time."""
        return max((size for when, size in self.samples if begun <= when <= ended), default=0.0)

    def _watch(self) -> None:
        while not self._ended.wait(0.05):
            self.samples.append((time.time(), self._taken() - self._before))

    @staticmethod
    def _taken() -> float:
        lines = Path("/proc/meminfo").read_text(encoding="ascii").splitlines()
        sizes = {line.split(":")[0]: int(line.split()[1]) for line in lines}
        return (sizes["AnonPages"] + sizes["Shmem"]) * 1024 / GIB


def main() -> None:
    """Run the benchmark, and print and save the results."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("overrides", nargs="*", metavar="KEY=VALUE", help="for megadistill's runs")
    parser.add_argument(
        "--shapes", nargs="+", default=["24x48", "16x256"], metavar="PROMPTSxTOKENS"
    )
    parser.add_argument(
        "--trl", type=Path, help="folder with an unpacked TRL, instead of the newest"
    )
    parser.add_argument(
        "--comparison-only", action="store_true", help="skip checkpoints and the ablations"
    )
    parser.add_argument("--output", type=Path, default=ROOT / "results/measurements/step")
    options = parser.parse_args()
    if importlib.util.find_spec("accelerate") is None:
        parser.error("found no accelerate, which TRL needs; run tools/setup_env.sh --dev")
    kind = "cpu" if multiplies_bf16() else "cpu_fp32"
    found, begun = Findings(), time.time()
    with tempfile.TemporaryDirectory(prefix="megadistill-", ignore_cleanup_errors=True) as name:
        bench = Bench(folder=Path(name), overrides=options.overrides)
        trl = options.trl or download_trl(bench.folder / "trl")
        files: list[Path] = []
        for shape in options.shapes:
            prompts, tokens = map(int, shape.split("x"))
            file = bench.file(prompts, tokens)
            if files or options.comparison_only:
                run, rows, gib = few_steps(bench, file)
            else:
                run, rows, gib = whole_run(bench, file, found)
            compare(bench, run, rows, found, (f"{prompts} x {tokens}", gib, trl))
            write(options.output, kind, found)
            files.append(file)
        if options.comparison_only:
            return
        try:
            switch_off(bench, files[0], found)
        finally:
            write(options.output, kind, found)
    found.note("all of these measurements", f"{(time.time() - begun) / 60:.0f} min")
    write(options.output, kind, found)


# --- megadistill's runs ---

Rows = list[dict[str, Any]]  # lines of metrics


def whole_run(bench: Bench, file: Path, found: Findings) -> tuple[RunDir, Rows, float]:
    """Time a run that saves after step 2, is killed after step 3, and then repeats that step."""
    with Memory() as memory:
        with trial(file, bench.overrides, bench.folder) as first:
            run = first.run
            start_s = first.until(lambda: len(read_metrics(run.metrics_file)) > 1)
            first.until(lambda: len(read_metrics(run.metrics_file)) > 3)
            first.until(lambda: is_whole(run.checkpoint(2)))
            rows = read_metrics(run.metrics_file)
            peak_gib = memory.most()
        saved = save_times(run, 2)
        assert saved is not None
        with trial(file, bench.overrides, bench.folder) as second:
            repeated = run.rollout_file(3)
            resume_s = second.until(lambda: repeated.stat().st_mtime > second.begun)
    begun, freed, ended = saved
    config = run.load_config()
    added = memory.most(begun, ended) - memory.most(0, begun)
    costs = cost_ledger(run, config).loc["all"]
    outside = (costs["other s"] + costs["save s"]) / costs["total s"]
    found.note("from the start to the first step's end", f"{start_s:.1f} s")
    found.note("from the start after a kill to the next step's end", f"{resume_s:.1f} s")
    found.note("a checkpoint: waited for", f"{freed - begun:.2f} s")
    found.note("a checkpoint: written meanwhile", f"{ended - freed:.1f} s")
    trainers = config.parallel.dp or 1
    found.note(
        "a checkpoint: on top of a step's memory", f"{max(added, 0) / trainers:.2f} GiB a trainer"
    )
    found.note("the step after a save / the same without one", after_saves(bench, file), "1.1")
    found.note("a run's time beside sampling, passes, update, publishing", f"{outside:.1%}", "5 %")
    return run, rows, peak_gib


def after_saves(bench: Bench, file: Path) -> str:
    """Measure how much slower the steps after three checkpoints are than without checkpoints.

    The machine's speed drifts between runs, so each step is measured relative to the one before it.
    """
    runs = [
        few_steps(bench, file, "steps=8", f"checkpoint.every={every}", steps=7)[1]
        for every in (2, 8)
    ]
    saved, unsaved = ({row["step"]: row["time/step"] for row in rows[1:]} for rows in runs)
    assert runs[0][7]["loss"] == runs[1][7]["loss"]
    ratios = [saved[n] / saved[n - 1] / (unsaved[n] / unsaved[n - 1]) for n in (3, 5, 7)]
    return f"{statistics.mean(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


def few_steps(
    bench: Bench, file: Path, *settings: str, steps: int = 2
) -> tuple[RunDir, Rows, float]:
    """Run the first steps of a configuration."""
    own = [*bench.overrides, f"name={file.stem}-{len(list(bench.folder.iterdir()))}", *settings]
    with Memory() as memory, trial(file, own, bench.folder) as begun:
        begun.until(lambda: len(read_metrics(begun.run.metrics_file)) > steps)
    return begun.run, read_metrics(begun.run.metrics_file), memory.most()


def switch_off(bench: Bench, file: Path, found: Findings) -> None:
    """Time the second step with each optimization disabled, against all of them enabled.

    The baseline is measured again each time, because drift is as large as an optimization's effect.
    """
    seconds = []
    for device, setting in SWITCHES.items():
        _, rows, _ = few_steps(bench, file)
        seconds.append(f"{rows[2]['time/step']:.1f}")
        _, without, _ = few_steps(bench, file, setting)
        # Compare per token, because different rounding leads to different responses.
        off, on = (own[2]["time/step"] / own[2]["train/tokens"] for own in (without, rows))
        publish = without[2]["time/publish"], rows[2]["time/publish"]
        apart = [abs(without[step]["loss"] - rows[step]["loss"]) for step in (1, 2)]
        losses = f"differ by {apart[0]:.0e}, then {apart[1]:.0e}" if any(apart) else "equal"
        told = f"step {off / on:.2f} x, publishing {publish[0]:.2f} s instead of {publish[1]:.2f} s"
        found.note(f"without: {device}", f"{told}, losses {losses}")
    found.note("with all devices: the same step before each of these", f"{', '.join(seconds)} s")


# --- baselines ---


def compare(
    bench: Bench, run: RunDir, rows: Rows, found: Findings, about: tuple[str, float, Path]
) -> None:
    """Compare a megadistill step with its lower bound and with TRL's."""
    shape, most_gib, trl = about
    step, config = rows[2], run.load_config()
    seconds = step["time/step"]
    speed = step["train/tokens"] / seconds
    found.note(f"{shape}: a step", f"{seconds:.1f} s, {speed:.0f} tokens/s, {most_gib:.1f} GiB")
    spent = [step[f"time/{name}"] for name in PHASES]
    columns = {"megadistill": [*spent, seconds - sum(spent), 0.0]}
    sampling_s, reading_s, products_s, copy_s = least(run, config, step["publish/gb"] * 1e9)
    columns["the least"] = [sampling_s, 0.0, products_s, 0.0, 0.0, 0.0]
    passes_s = torch_passes(run, config)
    columns["vLLM and torch"] = [sampling_s, *passes_s, 0.0, 0.0, 0.0]
    parts = f"{sampling_s:.1f} s of vLLM alone, {products_s:.1f} s of products"
    found.note(f"{shape}: a step / the least", f"{seconds / (sampling_s + products_s):.2f}", "1.15")
    found.note(f"{shape}: the least", parts)
    publishing_s = step["time/publish"]
    alone = f"{sampling_s:.1f} s and {passes_s[0]:.1f} + {passes_s[1]:.1f} s"
    found.note(f"{shape}: vLLM alone, and the passes in torch alone", alone)
    found.note(f"{shape}: a step / these", f"{seconds / (sampling_s + sum(passes_s)):.2f}")
    found.note(
        f"{shape}: publishing / copying the bytes once", f"{publishing_s / copy_s:.1f}", "1.2"
    )
    told = f"{publishing_s / reading_s:.2f}"
    found.note(f"{shape}: publishing / vLLM alone reading its weights again", told)
    told = f"{bare_broadcast(config, step['publish/gb'] * 1e9) / copy_s:.1f}"
    found.note(f"{shape}: gloo's broadcast alone / copying the bytes once", told)
    messages = [
        rollout.prompt.messages
        for number in (1, 2)
        for rollout in read_rollouts(run.rollout_file(number))
    ]
    for mode in modes():
        best = max(trl_step(bench, trl, config, messages, mode), key=lambda one: one[1])
        goal = GOALS[mode == "bf16"][bool(found.columns)]
        told = f"{best[0]:.1f} s, {best[1]:.0f} tokens/s, {best[2]:.1f} GiB, {best[3]}"
        found.note(f"{shape}: TRL's, {mode}", told)
        found.note(f"{shape}: faster than TRL's, {mode}", f"{speed / best[1]:.2f} x", goal)
        columns[f"TRL, {mode}"] = [0.0] * 5 + [best[0]]
    found.columns[shape] = columns


def modes() -> tuple[str, ...]:
    """Choose TRL's precisions. bf16 is skipped on a CPU without bf16 instructions."""
    return ("bf16", "autocast") if multiplies_bf16() else ("fp32",)


def least(run: RunDir, config: RunConfig, num_bytes: float) -> tuple[float, float, float, float]:
    """Time the parts of the lower bound: vLLM's sampling and reload, matmuls, and a weight copy."""
    assert config.rollout is not None
    rollouts = read_rollouts(run.rollout_file(2))
    sampled = [(list(one.prompt.token_ids), len(one.response_ids_R)) for one in rollouts]
    count, model = config.rollout.engines, resolve_model(config.student.path)
    task = {
        "model": str(model),
        "precision": config.precision,
        "context": config.context,
        "together": config.rollout.max_num_seqs,
    }
    tasks = []
    for index in range(count):
        own = sampled[index::count]
        prompts, lengths = [ids for ids, _ in own], [length for _, length in own]
        tasks.append(task | {"prompts": prompts, "lengths": lengths})
    environment = vllm_environment(config.rollout.threads, gpu=False)
    found = at_once("vllm", tasks, environment)
    sampling_s, reading_s = map(max, zip(*found, strict=True))
    spec = read_spec(model)
    flops = sum(forward_flops(spec, len(ids) + length - 1, length) for ids, length in sampled)
    if config.batch.share_prefixes:  # The lower bound excludes work that can be shared.
        prefixes = [tuple(ids[:end]) for ids, _ in sampled for end in range(1, len(ids))]
        flops -= (len(prefixes) - len(set(prefixes))) * forward_flops(spec, 1, 0)
    machine = measured_cpu(spec, config.precision, config.batch.micro_batch_tokens)
    products_s = LEAST_PASSES * flops / (machine.flops * machine.cores)
    return sampling_s, reading_s, products_s, 2 * num_bytes / machine.bandwidth


def bare_broadcast(config: RunConfig, num_bytes: float) -> float:
    """Time a Gloo broadcast of `num_bytes` to as many processes as there are engines."""
    assert config.rollout is not None
    size = config.rollout.engines + 1
    with tempfile.TemporaryDirectory() as folder:
        task = {"store": f"file://{folder}/store", "size": size, "bytes": num_bytes}
        tasks = [task | {"rank": rank} for rank in range(size)]
        found: list[float] = at_once("gloo", tasks, {"GLOO_SOCKET_IFNAME": "lo"})
    return max(found)


def torch_passes(run: RunDir, config: RunConfig) -> tuple[float, float]:
    """Time the teacher's and the student's passes of the second step in plain PyTorch."""
    rollouts = read_rollouts(run.rollout_file(2))
    count = config.parallel.dp or 1
    task = {
        "model": str(resolve_model(config.student.path)),
        "teacher": str(resolve_model(config.teachers["general"].path)),
        "tokens": config.batch.micro_batch_tokens,
        "dtype": "bfloat16" if multiplies_bf16() else "float32",
    }
    tasks = []
    for index in range(count):
        own = rollouts[index::count]
        sequences = [[*one.prompt.token_ids, *one.response_ids_R.tolist()] for one in own]
        lengths = [len(one.response_ids_R) for one in own]
        tasks.append(task | {"sequences": sequences, "lengths": lengths})
    found: list[tuple[float, float]] = at_once("torch", tasks, {"OMP_NUM_THREADS": "1"})
    return max(found, key=sum)


def at_once(
    side: str,
    tasks: Sequence[Mapping[str, Any]],
    environment: Mapping[str, str],
) -> list[Any]:
    """Run the tasks concurrently, each in its own process."""
    with ExitStack() as stack:
        sides = []
        for task in tasks:
            sides.append(stack.enter_context(peer(side, environment)))
            tell(sides[-1], task)
        assert [hear(one) for one in sides] == ["ready"] * len(tasks)
        for one in sides:
            tell(one, "go")
        return [hear(one) for one in sides]


def trl_step(
    bench: Bench, trl: Path, config: RunConfig, messages: Sequence[Any], mode: str
) -> list[tuple[float, float, float, str]]:
    """Measure TRL's last step, with micro-batches of a third of the prompts and of all of them."""
    assert config.rollout is not None
    found = []
    size, steps = config.batch.size, 2 if config.rollout.max_tokens < 128 else 1
    batches = dict.fromkeys((8, size)) if steps > 1 else (8,)
    for batch in batches:
        task = {
            "trl": str(trl),
            "folder": str(bench.folder / "trl-out"),
            "model": str(resolve_model(config.student.path)),
            "teacher": str(resolve_model(config.teachers["general"].path)),
            "prompts": messages[: steps * size],
            "steps": steps,
            "tokens": config.rollout.max_tokens,
            "batch": batch,
            "mode": mode,
        }
        threads = {"OMP_NUM_THREADS": str(len(os.sched_getaffinity(0)))}
        with Memory() as memory, peer("trl", threads) as side:
            tell(side, task)
            seconds, tokens = [hear(side) for _ in range(steps)][-1]
            side.communicate()  # it still prints its log
        way = f"{batch} at a time"
        found.append((seconds, tokens / seconds, memory.most(), way))
        print(f"TRL, {mode}, {way}: {seconds:.1f} s, {tokens} tokens", flush=True)
    return found


def peer(side: str, environment: Mapping[str, str]) -> subprocess.Popen[str]:
    """Start one of the baselines in `cpu_peers.py`."""
    return subprocess.Popen(
        [sys.executable, "-m", "tools.bench.step.cpu_peers", side],
        env={**os.environ, "PYTHONWARNINGS": "ignore", **environment},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )


def tell(side: subprocess.Popen[str], task: object) -> None:
    """Send a task to a baseline as a line of JSON."""
    assert side.stdin is not None
    side.stdin.write(json.dumps(task) + "\n")
    side.stdin.flush()


def hear(side: subprocess.Popen[str]) -> Any:
    """Read a baseline's next result, skipping whatever libraries print."""
    assert side.stdout is not None
    for line in side.stdout:
        try:
            return json.loads(line)
        except json.JSONDecodeError:
            continue
    raise RuntimeError(f"{side.args!r}: ended without a finding, see above")


# --- output ---


def write(output: Path, kind: str, found: Findings) -> None:
    """Write the JSON, table and plot, keeping the columns of other kinds of machine."""
    file = output.with_suffix(".json")
    kinds = json.loads(file.read_text(encoding="utf-8")) if file.exists() else {}
    known = kinds.get(kind, {"rows": {}, "columns": {}})
    rows, columns = known["rows"] | found.rows, known["columns"] | found.columns
    kinds[kind] = {"machine": machine(), "rows": rows, "columns": columns}
    file.write_text(json.dumps(kinds, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")
    names = dict.fromkeys(what for one in (kinds[kind], *kinds.values()) for what in one["rows"])
    about = list(dict.fromkeys(what.partition(": ")[0] for what in names))
    lines = [f"| | {' | '.join(KINDS.values())} | goal |", "| --- |" + " --- |" * (len(KINDS) + 1)]
    for what in sorted(names, key=lambda name: about.index(name.partition(": ")[0])):
        known = [kinds.get(one, {"rows": {}})["rows"].get(what, {}) for one in KINDS]
        goal = next((one["goal"] for one in known if one.get("goal")), "")
        lines.append(f"| {what} | {' | '.join(one.get('value', '') for one in known)} | {goal} |")
    text = output.with_suffix(".md")
    notes = text.read_text(encoding="utf-8").partition("\n## ")[2] if text.exists() else ""
    machines = [f"{KINDS[one]}: {kinds[one]['machine']}.  " for one in KINDS if one in kinds]
    head = ["# A step against TRL's, and against the least it could take", "", *machines, ""]
    commands = ["`python -m tools.bench step` fills the column of the CPU it runs on."]
    picture = ["", f"![seconds of a step by side]({output.name}.png)", ""]
    body = "\n".join([*head, *commands, *picture, *lines]) + "\n"
    text.write_text(body + (f"\n## {notes}" if notes else ""), encoding="utf-8")
    panels = [
        Columns(title=f"{shape}, {KINDS[one]}", names=PARTS, columns=list(sides.items()), width=6.5)
        for one, known in sorted(kinds.items())
        for shape, sides in known["columns"].items()
    ]
    save_png(output.with_suffix(".png"), panels, "seconds of a step")


def machine() -> str:
    """Describe the CPU and the date."""
    info = Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines()
    found = (line.partition(": ")[2] for line in info if line.startswith("model name"))
    model = f"{len(os.sched_getaffinity(0))} cores of {next(found, '?')}"
    return f"{model}, {time.strftime('%Y-%m-%d')}"
