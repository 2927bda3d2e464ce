"""Benchmark a whole step on one GPU, beside TRL with colocated vLLM and beside its floor.

    python -m tools.bench step --gpu 1.7b      # 64 responses of 1,024 tokens
    python -m tools.bench step --gpu 8b-lora   # LoRA, and a long tail of up to 8,192 tokens
    python -m tools.bench step --gpu 1.7b --sides ours precision=fp8_current

The work is on-policy distillation by the reverse KL over the vocabulary, between random models with
Qwen3's shapes. All sides get the same prompts, and sample the same number of tokens for each.

    ours      an ordinary run, which is kept for `megadistill plan RUN`; with LoRA, it also saves
    trl       TRL's DistillationTrainer; trl_side.py lists its settings
    vllm      bare vLLM, without log-probs and seeds
    matmuls   the bare matmuls of scoring and training, without attention
    resume    the start-up of our run from its checkpoint, given the same overrides
    convert   `megadistill convert hf` on that checkpoint
    eval      the engine of `eval run` on short responses, against bare vLLM's `short_s`

Our run has the GPU to itself, and its start-up lasts from the command to the first request for a
response. The other sides import their libraries meanwhile. TRL and bare vLLM then load together,
so TRL's start-up, which adds its imports and its loading, is approximate. Start-ups include
compilation unless an earlier run has filled the caches. Each side is timed alone, after a warmup
step. Peak memory is that of the whole GPU, according to nvidia-smi.

Each result is merged into the output as it arrives. A side that fails does not stop the others.
"""

import argparse
import json
import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from pathlib import Path

import yaml

from megadistill.config import RunConfig, load
from megadistill.inference.backend.vllm_arguments import vllm_environment
from megadistill.launch.runtime.compile_caches import compile_caches
from tools.bench.random_run import DEFAULT_FOLDER, write_run
from tools.bench.step import fixed_lengths, ours, report
from tools.bench.step.cases import CASES
from tools.bench.step.processes import Process, peak_memory
from tools.bench.step.task import Result, Task
from tools.bench.step.trl_packages import download_trl

ROOT = Path(__file__).resolve().parents[3]
OURS = {"ours": ours.train, "resume": ours.resume, "convert": ours.convert}
PEERS = (
    {"versions": "versions", "matmuls": "matmul_side", "vllm": "vllm_side", "trl": "trl_side"},
    {"eval": "vllm_side"},
)
"""The module of each other side. The sides of a group load together, and are timed in this order."""
SIDES = (*OURS, "trl", "vllm", "matmuls", "eval")


class Benchmark:
    """One invocation, which runs the sides and records their results."""

    def __init__(self, task: Task, options: argparse.Namespace) -> None:
        self.task = task
        self.entry: Result = {"sides": {}, "errors": {}, "ratios": {}}
        self.failed: list[str] = []
        self._options = options
        self._key = " ".join([task.name, *options.overrides, *options.trl_set])
        """The name of its results, so that those of other settings are kept apart."""
        self._started = time.time()
        self._task_file = task.file("task", "json")
        self._task_file.write_text(task.model_dump_json(), encoding="utf-8")
        fixed_lengths.register(task.folder / "plugin")

    def run(self, sides: Sequence[str]) -> None:
        """Run our sides, and then the others, whose processes start at once to save time."""
        with ExitStack() as stack:
            groups: list[dict[str, Process]] = [{} for _ in PEERS]
            for group, modules in zip(groups, PEERS, strict=True):
                for side in (name for name in modules if name in (*sides, "versions")):
                    module = [f"tools.bench.step.{modules[side]}", str(self._task_file), side]
                    group[side] = stack.enter_context(closing(self._start(side, module)))
            for side in (name for name in OURS if name in sides):
                with self._recording(side) as record:
                    record(OURS[side](self.task, self._start))
            for group in groups:
                self._run_together(group)

    def _run_together(self, group: dict[str, Process]) -> None:
        for process in group.values():
            process.proceed()
        for side, process in group.items():
            with self._recording(side, process):
                process.until(self.task.file(side, "ready").exists)
        for side, process in group.items():
            if side not in self.failed:
                with self._recording(side, process) as record:
                    record(self._measure(side, process))

    def _measure(self, side: str, process: Process) -> Result:
        with peak_memory() as peak_gib:
            process.proceed()
            process.until(process.has_succeeded)
            result: Result = json.loads(self.task.file(side, "json").read_text(encoding="utf-8"))
            if side == "trl":  # It comes last in its group, so all of that memory is its own.
                result["peak_gib"] = peak_gib()
        load_s = result.pop("load_s")
        if side in ("trl", "eval"):
            imports_s = self.task.file(side, "imported").stat().st_mtime - process.started
            result["startup_s"] = imports_s + load_s
        return result

    @contextmanager
    def _recording(
        self, side: str, process: Process | None = None
    ) -> Iterator[Callable[[Result], None]]:
        """Yield a function that records the side's result, and record any failure of the block."""

        def record(result: Result) -> None:
            self.entry = report.record(self._options.output, self._key, side, result)
            text = result.get("error") or report.summary(result)
            print(f"[{time.time() - self._started:.0f} s] {side}: {text}", flush=True)

        try:
            yield record
        except Exception as error:  # noqa: BLE001 - the other sides still run
            self.failed.append(side)
            record({"error": f"{type(error).__name__}: {error}"})
            if process is not None:
                process.close()

    def _start(self, side: str, module: Sequence[str]) -> Process:
        for suffix in ("imported", "ready", "json", "events"):
            self.task.file(side, suffix).unlink(missing_ok=True)
        paths = [os.environ.get("PYTHONPATH"), ROOT, self.task.folder / "plugin"]
        environment = {fixed_lengths.EVENTS: str(self.task.file(side, "events"))}
        if side not in OURS:  # Our launcher sets these for its own processes.
            environment |= vllm_environment(1, gpu=True) | compile_caches(os.environ)
            environment |= {"HF_HUB_OFFLINE": "1", "PYTHONUNBUFFERED": "1"}
        if side in ("trl", "versions"):
            paths.append(self._options.trl)
            # TRL sorts its micro-batches by length, which would fragment ordinary segments.
            environment |= {"PYTORCH_ALLOC_CONF": "expandable_segments:True"}
        environment["PYTHONPATH"] = os.pathsep.join(str(path) for path in paths if path)
        return Process(module, self.task.file(side, "log"), environment, self._options.timeout)


def make_task(options: argparse.Namespace) -> Task:
    """Write the models and the prompts. Raises `ValueError` for an invalid override."""
    case = CASES[options.gpu]
    steps = options.steps or case.steps
    folder = options.folder.absolute() / f"step-{options.gpu}"
    folder.mkdir(parents=True, exist_ok=True)
    file = write_run(options.folder, case.shape, gpu=True)
    overrides = [f"runs_dir={folder}", "name=run", *case.run_overrides(), *options.overrides]
    if load(RunConfig, file, overrides).student.lora:
        overrides.append(f"checkpoint.every={steps + 1}")
    changes = (text.partition("=") for text in options.trl_set)
    trl_settings = {key: yaml.safe_load(value) for key, _, value in changes}
    memory = {
        key: trl_settings.pop(key) for key in ("micro_batch", "recompute") if key in trl_settings
    }
    task = Task(
        name=options.gpu,
        steps=steps,
        folder=folder,
        config_file=file,
        overrides=overrides,
        trl_settings=trl_settings,
        trl_memory=replace(case.trl[0], **memory) if memory else None,
    )
    case.write_prompts(task.prompts_file, steps)
    return task


def main() -> None:
    """Run the chosen sides, print the table, and exit with 1 if any of them failed."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("overrides", nargs="*", metavar="KEY=VALUE", help="for our run")
    parser.add_argument("--gpu", choices=CASES, required=True, help="the case")
    parser.add_argument("--sides", default="ours,trl,vllm,matmuls", help="default: %(default)s")
    parser.add_argument("--steps", type=int, help="timed steps (default: 2 for 1.7b, else 1)")
    parser.add_argument(
        "--trl",
        type=Path,
        help="folder with TRL, PEFT, Accelerate and Liger, instead of downloading the newest",
    )
    parser.add_argument(
        "--trl-set",
        action="append",
        default=[],
        metavar="KEY=VALUE",
        help="micro_batch, recompute, or a field of TRL's DistillationConfig",
    )
    parser.add_argument(
        "--folder", type=Path, default=DEFAULT_FOLDER, help="keeps the models, our run and the logs"
    )
    parser.add_argument(
        "--timeout",
        type=float,
        default=300,
        help="seconds that a side may take to load, or to be timed",
    )
    parser.add_argument("--output", type=Path, default=ROOT / "results/measurements/step_gpu.json")
    options = parser.parse_intermixed_args()
    sides = [side for side in options.sides.split(",") if side]
    if unknown := [side for side in sides if side not in SIDES]:
        parser.error(f"--sides: found {unknown[0]!r}, expected some of {', '.join(SIDES)}")
    try:
        task = make_task(options)
    except ValueError as error:
        parser.error(str(error))
    if "trl" in sides and options.trl is None:
        options.trl = download_trl(options.folder / "trl", "peft", "accelerate", "liger-kernel")
    options.trl = options.trl and options.trl.absolute()
    benchmark = Benchmark(task, options)
    benchmark.run(sides)
    print(report.table(benchmark.entry))
    sys.exit(bool(benchmark.failed))
