"""Starts or resumes a pipeline in its output directory."""

from collections.abc import Callable, Generator, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.escaping import shell_word
from megadistill.common.utils.user_files import contents
from megadistill.config import ConfigError, dump, first_day
from megadistill.config.pipelines import PipelineConfig, RecoverConfig
from megadistill.evaluate.report.alarms import read_recipe_alarms
from megadistill.launch.allowed_paths import check_root
from megadistill.launch.slurm import PERSON_PATIENCE_S, SlurmSilentError, live_jobs
from megadistill.launch.workflow.ownership import sole_writer
from megadistill.launch.workflow.phase_records import PipelineRecord
from megadistill.launch.workflow.records import LOCK
from megadistill.migrations.files.migration import migrate
from megadistill.migrations.settings.formats import check_format
from megadistill.recipes.fit.adapter_checks import adapter_problem
from megadistill.recipes.pipeline.inputs.checks import input_problems, machine_problems
from megadistill.recipes.pipeline.inputs.domain_documents import documents_domain
from megadistill.recipes.pipeline.inputs.record import (
    CONFIG_FILE,
    PLAN_FILE,
    RECORD_FILE,
    REVISABLE,
    InputsRecord,
    command_of,
    input_hashes,
    is_planned,
    lacks_runs,
    read_record,
)
from megadistill.recipes.pipeline.inputs.starting_over import reject_inputs_inside, set_work_aside
from megadistill.recipes.pipeline.report.outcome import RESULTS_FILE, Outcome
from megadistill.recipes.pipeline.scores.findings import Findings
from megadistill.recipes.pipeline.workspace.directory import Workspace
from megadistill.recipes.scheduler.allocation.job import queued_allocation
from megadistill.recipes.scheduler.phases import Driver, Phase

Program = Callable[[Workspace, Driver], Generator[Phase, None, Findings]]


def checked_record(config: PipelineConfig) -> InputsRecord | None:
    """Return the directory's record, or None if it is new. Raises if it holds anything else."""
    root = config.root
    command = command_of(type(config))
    check_root("--output", root)
    check_format(root)
    record = read_record(root)
    if record is None and root.exists() and not _is_empty(root):
        raise ValueError(
            f"--output: {root} exists, and `{command}` did not write it. Choose a new or empty "
            "directory."
        )
    if record is not None and record.command != command:
        raise ValueError(
            f"--output: {root} holds the work of `{record.command}`. Choose another directory."
        )
    return record


def stored_outcome(config: PipelineConfig, record: InputsRecord) -> Outcome | None:
    """Return the outcome if no work is left, without writing to the directory.

    Raises `ValueError` if it is the outcome of other inputs.
    """
    config = _with_date(config)
    if not _is_up_to_date(config, record):
        return None
    # Its inputs may be gone by now, and the directory may have been moved.
    in_place = config.model_copy(update={"output": record.settings["output"]})
    reject_changes(config.root, record.differences(in_place, input_hashes(config)[0]))
    return Outcome.read(config.root)


def run_pipeline(config: PipelineConfig, program: Program, *, wait: bool = False) -> Outcome | None:
    """Check the inputs, run or resume the program, and deliver its findings.

    The config's paths must be absolute (see `inputs.pipeline_config`). Returns None if the work
    continues in Slurm jobs. The caller must have migrated an existing directory.
    Raises `ValueError` for bad input, and if a stage fails.
    """
    root = config.root
    command = command_of(type(config))
    record = checked_record(config)
    config = _with_date(config)
    cluster = config.cluster if config.slurm else None
    words = (command, str(root / CONFIG_FILE))
    driver = Driver(root, root.name, words, cluster, read_alarms=read_recipe_alarms)
    in_job = driver.allocation.is_this_process
    # The job cannot start over, because that would move its own files away.
    must_match = record if in_job or has_results(root) else None
    hashes = _checked_hashes(config, must_match, in_job=in_job)
    if record is None or _starts_over(config, record, hashes):
        reject_inputs_inside(config)
    _store(config, record, hashes, in_job=in_job)
    outcome = driver.run(_run_and_deliver(program, Workspace(config), driver), wait=wait)
    return Outcome.read(root) if outcome is None and driver.is_finished else outcome


def adapter_problems(config: PipelineConfig) -> list[str]:
    """Check that the models allow an adapter, if one is asked for."""
    if not isinstance(config, RecoverConfig) or config.adapter_rank is None:
        return []
    return list(filter(None, [adapter_problem(config.specialist, config.base)]))


def _run_and_deliver(
    program: Program, workspace: Workspace, driver: Driver
) -> Generator[Phase, None, Outcome]:
    """Run the program and then write its results, so that it cannot finish without a report."""
    if documents_domain(workspace.config) is None:
        findings = yield from program(workspace, driver)
    else:
        from megadistill.recipes.pipeline.phases.documents import write_questions  # noqa: PLC0415 - slow import

        with_rows, caveat = yield from write_questions(workspace)
        findings = yield from program(with_rows, driver)
        findings = replace(findings, caveats=(caveat, *findings.caveats))
    from megadistill.recipes.pipeline.report.delivery import deliver  # noqa: PLC0415 - slow to import

    return deliver(workspace, findings)


def _with_date(config: PipelineConfig) -> PipelineConfig:
    """Set the date to the day on which the work began, unless it is given."""
    date = config.date or first_day(config.root / CONFIG_FILE, "date")
    return config.model_copy(update={"date": date})


def _is_empty(root: Path) -> bool:
    """Return whether a directory has no file or link, except the lock of an interrupted start."""
    return root.is_dir() and all(entry == root / LOCK for entry in contents(root))


def _is_up_to_date(config: PipelineConfig, record: InputsRecord) -> bool:
    """Return whether the work is finished, and no config in it has been edited since."""
    results = config.root / RESULTS_FILE
    revisable = config.model_dump(mode="json", include=set(REVISABLE))
    is_revised = any(revisable.get(key) != record.settings.get(key) for key in REVISABLE)
    if is_revised or not results.exists():
        return False
    if record.settings["output"] != config.output:
        return True  # Copying may have changed the times, and a copy cannot be resumed.
    if not Outcome.read(config.root).is_complete or _may_add_runs(config):
        return False
    inputs = [config.root / RECORD_FILE, *config.root.glob("configs/*.yaml")]
    inputs += config.root.glob(PLAN_FILE)
    return all(file.stat().st_mtime_ns <= results.stat().st_mtime_ns for file in inputs)


def _may_add_runs(config: PipelineConfig) -> bool:
    """Return whether a run was left out, and there is now other hardware to try it on."""
    if not lacks_runs(config):
        return False
    from megadistill.recipes.pipeline.hardware.sites import has_other_hardware  # noqa: PLC0415 - slow import

    return has_other_hardware(Workspace(config))


def has_results(root: Path, *, has_plan: bool = False) -> bool:
    """Return whether any shard, checkpoint or phase has been completed.

    The length sample does not count. Work that has begun this sample but has no plan counts as
    having no results, because the sample may have shown that a setting must change. `has_plan`
    says that there is a plan even if `is_planned` finds none.
    """
    phases = PipelineRecord.read(root).phases
    if (lengths := root / "stages" / "lengths").exists():
        if not (has_plan or is_planned(root)):
            return False
        phases = phases[1:]
    patterns = (RESULTS_FILE, "runs/*/checkpoints/*", "runs/*/export", "**/shards/*/done.json")
    return any(phase.is_done for phase in phases) or any(
        not path.is_relative_to(lengths) for pattern in patterns for path in root.glob(pattern)
    )


def _starts_over(config: PipelineConfig, old: InputsRecord, hashes: Mapping[str, str]) -> bool:
    """Return whether the inputs have changed. A larger budget counts if no result is lost."""
    replans = config.minutes != old.settings.get("minutes") and not has_results(config.root)
    return replans or bool(old.differences(config, hashes))


def _checked_hashes(
    config: PipelineConfig, record: InputsRecord | None, *, in_job: bool
) -> dict[str, str]:
    """Check new inputs, or else that they are those in `record`, and return their hashes."""
    problems = [] if record else input_problems(config)
    if not in_job:  # The job submits nothing, and its container may not have Slurm's commands.
        problems += machine_problems(config)
    hashes: dict[str, str] = {}
    if not problems:
        hashes, problems = input_hashes(config)
    problems = problems or adapter_problems(config)
    if record is not None:
        reject_changes(config.root, record.differences(config, hashes))
    if problems:
        raise ConfigError.listing(f"cannot {command_of(type(config))}", problems)
    return hashes


def reject_changes(root: Path, differences: list[str]) -> None:
    """Raise `ValueError` if the inputs differ from those of the stored work."""
    if differences:
        lines = "".join(f"  {line}\n" for line in differences)
        raise ValueError(
            f"{root}: holds work that was started with other inputs.\n{lines}Undo the change to "
            "resume, or start over by choosing another --output or deleting the directory."
        )


def _store(
    config: PipelineConfig, old: InputsRecord | None, hashes: Mapping[str, str], *, in_job: bool
) -> None:
    """Create the directory or update its settings. Different inputs make it start over."""
    root = config.root
    file = root / CONFIG_FILE
    record = InputsRecord.of(config, hashes)
    text = dump(config)
    if record == old and file.exists() and file.read_text(encoding="utf-8") == text:
        return
    busy = f"{root}: its work is in progress. Stop it with `megadistill cancel {shell_word(root)}`."
    with sole_writer(root):
        if read_record(root) not in (old, record):
            raise ValueError(busy)
        with suppress(SlurmSilentError):  # The work may have moved to a machine without Slurm.
            if not in_job and queued_allocation(root):  # It was sized for the stored settings.
                raise ValueError(busy)
        if old is not None and _starts_over(config, old, hashes):
            jobs = {job for phase in PipelineRecord.read(root).phases for job in phase.jobs}
            if jobs and jobs & live_jobs(PERSON_PATIENCE_S).keys():
                raise ValueError(busy)
            set_work_aside(root)
        if record != old:
            record.write(root)
        migrate(root)
        write_atomic(file, text)
