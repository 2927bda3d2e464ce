"""Commands that start a training run, follow it and report on it."""

from pathlib import Path
from typing import Annotated, Literal

from typer import Argument, Option

from megadistill.commands.cli import workflows
from megadistill.commands.cli.application import app, command, echo
from megadistill.commands.cli.arguments import Overrides, Run, RunOrSource, WorkDirectory
from megadistill.common.utils.escaping import shell_word


@command(
    app, example=["train configs/embedded/camopd_medical.yaml steps=4", "train runs/camopd_medical"]
)
def train(config: RunOrSource, overrides: Overrides = None) -> int:
    """Train on this machine, without Slurm.

    Ctrl-C saves a checkpoint and stops. Run the command again to resume. The exit code is 0 if the
    run is done, 75 if it was stopped, 1 if it failed and 2 if it could not start.
    """
    from megadistill.commands.api.checks import check_run
    from megadistill.commands.api.launching import run_here
    from megadistill.launch.runtime.node_context import local_context

    check_run(config, overrides or (), local_context())  # Unlike `run_here`, it downloads nothing.
    return run_here(config, overrides or (), check=False)


@command(
    app,
    example=[
        "submit configs/camopd/medical.yaml cluster.partition=hopper",
        "submit configs/camopd/medical.yaml --dry-run",
    ],
)
def submit(
    config: RunOrSource,
    overrides: Overrides = None,
    dry_run: Annotated[
        bool,
        Option(
            "--dry-run",
            help="Print the sbatch script and process layout without submitting. Models and data "
            "are not checked; use `config check --models` for that.",
        ),
    ] = False,
) -> None:
    """Submit a training run to Slurm.

    The config, models, data and disk space are checked first. The job requeues itself until the run
    is done. Submitting an unfinished run again resumes it.
    """
    from megadistill.commands.api import launching
    from megadistill.commands.api.checks import check_run

    if not dry_run:
        check_run(config, overrides or ())  # Unlike `launching.submit`, it downloads nothing.
    submitted = launching.submit(config, overrides or (), dry_run=dry_run, check=False)
    if not dry_run:
        echo(f"job {submitted.job_id}, run directory {submitted.run_dir}")
        echo(f"follow it with: megadistill status {shell_word(submitted.run_dir)} --watch")


@command(app, example="status runs/camopd_medical --watch")
def status(
    run: WorkDirectory,
    watch: Annotated[bool, Option("--watch", help="Follow the work to its end.")] = False,
    give_up: Annotated[
        float,
        Option(metavar="SECONDS", help="Stop watching if the run writes nothing for this long."),
    ] = 1800,
) -> None:
    """Show the progress of a run or of any other submitted work.

    For a training run, this shows its nodes, attempts, latest steps and remaining time. For a
    campaign, study, evaluation, refinement or recipe, it shows each stage and its latest error.
    """
    from megadistill.commands.api.inputs import existing_run
    from megadistill.commands.api.run import is_staged
    from megadistill.evaluate.report import status as reporting
    from megadistill.launch.rundir import RunDir

    if is_staged(Path(run)):
        workflows.show(Path(run).absolute(), watch=watch)
    elif watch:
        reporting.watch(RunDir(Path(run).absolute()), interval_s=1.0, give_up_s=give_up)
    else:
        reporting.show(existing_run(run))


@command(app, example="cancel runs/camopd_medical")
def cancel(directory: WorkDirectory) -> int:
    """Cancel a run or any other submitted work.

    This cancels its queued and running Slurm jobs. Work that runs without Slurm saves its state and
    stops, which for a training run is after its current step. Jobs that a run has submitted for its
    exports (checkpoint.on_export) continue.

    Nothing is deleted. To resume, repeat the command that started the work.
    """
    from megadistill.commands.api.run import Run, is_staged

    if is_staged(Path(directory)):
        return workflows.cancel(directory)
    run = Run(directory)
    cancelled = run.cancel()
    if cancelled.jobs:
        echo(f"{directory}: cancelled Slurm job {', '.join(cancelled.jobs)}")
    if cancelled.stop_requested:
        echo(f"{directory}: the run will save a checkpoint after its current step and stop")
    if not (cancelled.jobs or cancelled.stop_requested):
        state = "already done" if run.status().done else "neither queued nor running"
        echo(f"{directory}: nothing to cancel, the run is {state}")
    return 0


@command(
    app,
    example=[
        "report runs/camopd_medical",
        "report runs/quickstart_job --answers 2",
        "report runs/camopd_medical runs/mopd_medical --page compared.html",
    ],
)
def report(
    runs: Annotated[
        list[str],
        Argument(
            metavar="RUN", help="One or more run directories, or one directory of other work."
        ),
    ],
    picture: Annotated[
        str | None,
        Option(
            "--plot",
            metavar="FILE",
            help="The PNG file to write. By default it goes to RUN/report, except for a comparison "
            "with --page.",
        ),
    ] = None,
    page: Annotated[
        str | None,
        Option(metavar="FILE", help="The HTML file to write. By default it goes to RUN/report."),
    ] = None,
    answers: Annotated[
        list[str] | None,
        Option(
            metavar="[POOL=]N",
            help="Show greedy answers before and after training to the first N held-out prompts of "
            "each pool, or of one. This loads both models. It can be repeated.",
        ),
    ] = None,
    answer_tokens: Annotated[
        int, Option(min=1, metavar="N", help="Truncate those answers after N tokens.")
    ] = 256,
) -> None:
    """Summarize a run's results, or compare several runs.

    For one run, this prints its held-out metrics and warnings, and writes a plot and an HTML page
    with its results and cost. For several, it prints one table of their differing settings and
    their results, and writes one plot and a page. For a finished refinement, evaluation, study or
    recipe, it prints the results.
    """
    from megadistill.commands.api.inputs import existing_run
    from megadistill.commands.api.run import is_staged
    from megadistill.commands.cli.working_directory import in_working_directory
    from megadistill.evaluate.report.writing import print_answers, write_report

    if staged := [path for path in runs if is_staged(Path(path))]:
        if len(runs) > 1 or picture or page or answers:
            raise ValueError(
                f"{staged[0]}: is not a training run, so report it alone and without options. To "
                "compare evaluations, use `megadistill eval compare`."
            )
        echo(workflows.results(Path(staged[0]).absolute()))
        return
    # Drop duplicates, so that a run that two shell patterns match does not count as two seeds.
    run_dirs = [*dict.fromkeys(existing_run(path) for path in runs)]
    answered = {}
    if answers:
        from megadistill.commands.api.answers import before_and_after

        for run in run_dirs:
            with in_working_directory(run, run.look_at_config()):
                answered[run] = before_and_after(run, answers, answer_tokens)
    write_report(run_dirs, picture, page)
    for run, side_by_side in answered.items():
        print_answers(run, side_by_side)


@command(
    app,
    example=[
        "samples runs/camopd_medical --step 40 --sort gap",
        "samples runs/camopd_medical --branch domain --count 1 --tokens",
        "samples runs/camopd_medical --step 40 --output step40.csv",
    ],
)
def samples(  # noqa: PLR0913 - one argument per option
    run: Run,
    *,
    step: Annotated[
        int | None, Option(metavar="N", help="The step, from 1. Defaults to the latest.")
    ] = None,
    branch: Annotated[str | None, Option(metavar="NAME", help="Read only this branch.")] = None,
    count: Annotated[
        int | None,
        Option(min=1, metavar="N", help="Responses per branch. Defaults to 3, or all in a file."),
    ] = None,
    sort: Annotated[
        Literal["batch", "gap", "length"],
        Option(help="Keep the batch's order, or start with the lowest mean gap or the longest."),
    ] = "batch",
    full: Annotated[bool, Option("--full", help="Do not shorten long texts.")] = False,
    tokens: Annotated[bool, Option("--tokens", help="List every token with its gap.")] = False,
    output: Annotated[
        str | None, Option(metavar="FILE", help="Write a .csv or .jsonl file instead of printing.")
    ] = None,
    tokenizer: Annotated[
        str | None,
        Option(metavar="MODEL", help="A model with the student's tokenizer, if that has moved."),
    ] = None,
) -> None:
    """Print the prompts, responses and gaps of a training step.

    A token's gap is the teacher's log-prob minus the student's, so it is negative where the teacher
    would rather have written something else. This loads no model, and also works during the run.
    """
    from megadistill.commands.api.inputs import existing_run
    from megadistill.evaluate.report import response_output, responses

    stored = existing_run(run)
    step = responses.stored_step(stored, step, branch)
    decoder = responses.required_decoder(stored, tokenizer)
    chosen, total = response_output.choose(
        responses.read_responses(stored, step, branch), sort, count or (None if output else 3)
    )
    summary = f"{len(chosen)} of {total} responses of step {step}"
    if output:
        records = (response.record(decoder, tokens=tokens) for response in chosen)
        response_output.write_records(Path(output), records)
        echo(f"Wrote {summary} to {output}")
        return
    for response in chosen:
        echo("\n".join(response_output.response_lines(response, decoder, full=full, tokens=tokens)))
    echo(f"{summary}.{' --count shows more.' if len(chosen) < total else ''}")


@command(app, example="gradients runs/camopd_medical --every --jobs")
def gradients(
    run: Run,
    overrides: Overrides = None,
    samples: Annotated[
        int,
        Option(min=1, metavar="N", help="Use at most N responses from each branch's last batch."),
    ] = 32,
    every: Annotated[
        bool, Option("--every", help="Measure every saved checkpoint, not only the last.")
    ] = False,
    jobs: Annotated[
        bool, Option("--jobs", help="Submit a Slurm array with one task per checkpoint.")
    ] = False,
    exact: Annotated[
        bool, Option("--exact", help="Use full gradients instead of sketches (small models only).")
    ] = False,
) -> None:
    """Measure gradient agreement within and between branches.

    This is the analysis of section 4.4 of the CaMOPD paper. It loads the run's last checkpoint with
    the run's parallel layout and one data-parallel replica. Overrides such as parallel.tp=2 change
    the layout.
    """
    from megadistill.commands.api.inputs import existing_run
    from megadistill.commands.cli.working_directory import in_working_directory
    from megadistill.evaluate.probe_runs import measure_run

    stored = existing_run(run)
    with in_working_directory(stored, stored.look_at_config()):
        measure_run(stored, overrides or (), samples=samples, exact=exact, every=every, jobs=jobs)


@command(app, example="profile configs/embedded/mopd_medical.yaml --steps 3")
def profile(
    config: RunOrSource,
    overrides: Overrides = None,
    steps: Annotated[
        int, Option(min=1, metavar="N", help="Record N steps, after one warmup step.")
    ] = 3,
) -> None:
    """Profile the first training steps on this machine.

    This trains for a few steps in a temporary directory, prints where the time went, and keeps a
    trace for Perfetto or Chrome.
    """
    from megadistill.commands.api.checks import check_run
    from megadistill.launch.runtime.node_context import local_context
    from megadistill.launch.runtime.trial import record_steps

    check_run(config, overrides or (), local_context())
    summary = record_steps(config, overrides or (), steps)
    print(summary.read_text(encoding="utf-8"), end="")
    echo(f"This table and a trace for Perfetto or Chrome are in {summary.parent}")
