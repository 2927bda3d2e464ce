"""Accept a GPU: run verify's stages and the quickstart's job side by side, and report all faults.

    python -m tools.accept --out accept               verify's stages and the quickstart's job
    python -m tools.accept --features                 also a short run of each feature
    python -m tools.accept --only raft,moe            some jobs; --list names them all

A failure stops no other job. Each job's log and the summary are rewritten every few seconds, so
they are current even if the command is killed. Nothing is downloaded.
"""

import argparse
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from megadistill.commands.verify.scheduling import machine_capacity, run_stages
from megadistill.commands.verify.stages import Runner, Stage, chosen_stages
from megadistill.launch.node_checks import gpu_lines
from megadistill.launch.runtime.compile_caches import compile_caches
from tools.accept.jobs import DESCRIPTIONS, FEATURES, JOBS
from tools.accept.report import Report

FEW_THREADS = {"OMP_NUM_THREADS": "2", "TORCHINDUCTOR_COMPILE_THREADS": "1"}
"""Each of the many processes would otherwise start a thread or a compiler for every core."""


def make_parser() -> argparse.ArgumentParser:
    """Describe the command line."""
    parser = argparse.ArgumentParser(
        prog="python -m tools.accept",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--features", action="store_true", help="Also run each feature, and `precision`.")
    add("--only", metavar="JOB,...", help="Run only these jobs, and start them in this order.")
    add("--skip", metavar="JOB,...", help="Leave out these jobs.")
    add("--list", action="store_true", help="List the jobs, and run nothing.")
    add("--out", type=Path, default=Path("accept"), metavar="DIR", help="Default: accept.")
    add("--full", action="store_true", help="Run verify's stages without --quick.")
    add("--minutes", type=float, help="End all jobs after this time, and log where they were.")
    add("--cores", type=float, help="Cores to fill with jobs. 1 runs them one at a time.")
    return parser


def chosen_jobs(options: argparse.Namespace) -> list[Stage]:
    """Select the jobs, in the order in which they start. Raises `ValueError` for a wrong name."""
    jobs = chosen_stages(options.only, JOBS)
    if options.only is None and not options.features:
        jobs = [job for job in jobs if job.name not in FEATURES]
    skipped = chosen_stages(options.skip, JOBS, "--skip") if options.skip else []
    return [job for job in jobs if job not in skipped]


def accept(jobs: Sequence[Stage], options: argparse.Namespace) -> bool:
    """Run the jobs, and return whether all finished without a failure."""
    os.environ.update(FEW_THREADS | dict(os.environ) | compile_caches(os.environ))
    # Models and checkpoints stay out of --out, which then is small enough to send to someone.
    work = Path(tempfile.mkdtemp(prefix="accept-"))
    runner = Runner(device="cuda", quick=not options.full, out=work, keeps_passed=True)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGALRM):
        signal.signal(number, lambda *_: runner.stop.set())
    signal.setitimer(signal.ITIMER_REAL, 60 * (options.minutes or 0))
    capacity = machine_capacity("cuda")
    if options.cores is not None:
        capacity = replace(capacity, cores=options.cores)
    print(f"Sharing {capacity.cores:.1f} cores and {capacity.gpu_gib:.0f} GiB of GPU memory.")
    report = Report(jobs, runner, options.out)
    with closing(run_stages(jobs, runner, capacity)) as reports:
        for progress in reports:
            report.update(progress)
    print(f"\n{report.text()}\nThe logs and summary.json are in {options.out}.")
    if report.has_passed:
        shutil.rmtree(work, ignore_errors=True)
    else:
        print(f"The failed jobs' models and runs are in {work}.")
    return report.has_passed


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command, and return its exit code."""
    parser = make_parser()
    options = parser.parse_args(arguments)
    if options.list:
        for name in JOBS:
            print(f"{name:16}{'--features' * (name in FEATURES):12}{DESCRIPTIONS[name]}")
        return 0
    try:
        jobs = chosen_jobs(options)
    except ValueError as error:
        parser.error(str(error))
    if not gpu_lines():
        parser.error("nvidia-smi lists no GPU. On a CPU, run `megadistill verify` instead.")
    return 0 if accept(jobs, options) else 1


if __name__ == "__main__":
    sys.exit(main())
