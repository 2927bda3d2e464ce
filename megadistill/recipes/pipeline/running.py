"""Starts or resumes a pipeline in its output directory."""

from collections.abc import Iterator, Mapping
from pathlib import Path

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.escaping import shell_word
from megadistill.common.utils.user_files import contents
from megadistill.config import ConfigError, dump, first_day
from megadistill.config.pipelines import PipelineConfig
from megadistill.launch.allowed_paths import check_root
from megadistill.launch.runtime.processes import say
from megadistill.launch.workflow.campaign import Campaign
from megadistill.launch.workflow.driver import WorkflowDriver
from megadistill.launch.workflow.ownership import sole_writer
from megadistill.launch.workflow.records import LOCK, PLAN, read_plan
from megadistill.launch.workflow.run_stage import Gang
from megadistill.launch.workflow.shards import caller_shard
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.launch.workflow.status import WorkflowState
from megadistill.migrations.files.migration import migrate
from megadistill.migrations.files.stored_reading import rules_as_begun
from megadistill.migrations.settings.formats import check_format, is_before
from megadistill.migrations.settings.kept_defaults import KEPT_DEFAULTS
from megadistill.recipes.pipeline.inputs.checks import (
    adapter_problems,
    input_problems,
    machine_problems,
)
from megadistill.recipes.pipeline.inputs.record import (
    CONFIG_FILE,
    RECORD_FILE,
    REVISABLE,
    InputsRecord,
    input_hashes,
    read_record,
)
from megadistill.recipes.pipeline.inputs.starting_over import reject_inputs_inside, set_work_aside
from megadistill.recipes.pipeline.report.outcome import RESULTS_FILE, Outcome
from megadistill.recipes.pipeline.workspace.directory import EVALUATE, ROWS, Workspace, command_of

SAMPLE_STAGE = "lengths"
"""The stage whose answers may show that a setting must change, and so are no result."""
RESULTS = (RESULTS_FILE, "runs/*/checkpoints/*", "runs/*/export", "**/shards/*/done.json")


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
    """Return the outcome if no work is left. This writes nothing but a model that was deleted.

    Raises `ValueError` if it is the outcome of other inputs, or its model cannot be restored.
    """
    config = _with_date(config)
    if not _is_up_to_date(config, record):
        return None
    # Its inputs may be gone by now, and the directory may have been moved.
    in_place = config.model_copy(update={"output": record.settings["output"]})
    reject_changes(config.root, record.differences(in_place, input_hashes(config)[0]))
    outcome = Outcome.read(config.root)
    is_resumable = in_place.output == config.output and not is_before(config.root, 8)
    if outcome.missing_dirs and is_resumable:
        from megadistill.recipes.pipeline.report.delivery import restore  # noqa: PLC0415 - slow to import

        with sole_writer(config.root):
            restore(Workspace(config), outcome)
    if missing := outcome.missing_dirs:
        raise ValueError(
            f"{missing[0]}: is missing or incomplete, and cannot be restored. Put it back, or "
            f"choose another --output to train again. `megadistill report "
            f"{shell_word(config.root)}` still prints the results."
        )
    return outcome


def run_pipeline(config: PipelineConfig, *, wait: bool = False) -> Outcome | None:
    """Check the inputs, write the campaign, and run or submit its unfinished stages.

    The config's paths must be absolute (see `inputs.pipeline_config`). Returns None if the work
    continues in Slurm jobs. The caller must have migrated an existing directory.
    Raises `ValueError` for bad input, and if a stage fails.
    """
    workspace = Workspace(_with_date(config))
    config = workspace.config
    record = checked_record(config)
    hashes = _checked_hashes(config, record if has_results(config.root) else None)
    if record is None or record.differences(config, hashes):
        reject_inputs_inside(config)
    from megadistill.recipes.pipeline.campaign import dropped, writing  # noqa: PLC0415 - slow to import

    with sole_writer(config.root):
        _reject_deleted_runs(workspace)
        _store(workspace, record, hashes)
        plan = writing.plan_of(Workspace(rules_as_begun(config, config.root)))
        if not has_results(config.root):  # After that, the settings can no longer be changed.
            dropped.check_dropped(plan)
        campaign = writing.write_campaign(plan)
        for warning in plan.warnings():
            say(f"Warning: {warning}")
        if not _launch(campaign, config, wait=wait):
            return None
    state = WorkflowState.of(campaign.root)
    if not all(stage.is_done for stage in campaign.stages.values()):
        raise ValueError("\n".join([*state.errors(), *_next_steps(campaign, config.root)]))
    return Outcome.read(config.root)


def _launch(campaign: Campaign, config: PipelineConfig, *, wait: bool) -> bool:
    """Run or submit the stages, and return whether they have ended."""
    command = (command_of(type(config)), str(config.root))
    driver = WorkflowDriver(campaign.root, campaign.config.name, command, config.cluster)
    stages = list(campaign.stages.values())
    # The results may be those of other settings, even if these were tested before.
    if isinstance(test := campaign.stages.get(EVALUATE), ShardedStage) and not driver.is_continuing:
        for folder in test.folders.values():
            folder.done_file.unlink(missing_ok=True)
    if not config.slurm:
        campaign.run_here()
    elif wait or caller_shard():
        with campaign.writing(), driver.driving():
            campaign.begin()
            driver.run_as_jobs(stages, wait=wait)
    else:
        campaign.submit()
        say(f"follow it with: megadistill status {shell_word(config.root)}")
        return False
    return True


def is_own_job(root: Path) -> bool:
    """Return whether this process is the job that writes a recipe's result after its stages."""
    caller = caller_shard()
    return caller is not None and caller.path.resolve().is_relative_to(root.resolve())


def _reject_deleted_runs(workspace: Workspace) -> None:
    """Raise `ValueError` if a finished recipe would train again, although no run was edited."""
    results = workspace.root / RESULTS_FILE
    if not (results.exists() and (workspace.campaign / PLAN).exists()):
        return
    runs = {one.name: one.run for one in read_plan(workspace.campaign).stages if one.run}
    configs = [workspace.config_file(name) for name in (ROWS, *runs)]
    edited = max((file.stat().st_mtime_ns for file in configs if file.exists()), default=0)
    for run in runs.values():
        if edited <= results.stat().st_mtime_ns and not run.exists():
            raise ValueError(
                f"{run}: was deleted, so this change would train a new model and replace the "
                f"returned one. If you want that, delete {results} too."
            )


def _next_steps(campaign: Campaign, root: Path) -> Iterator[str]:
    runs = [one for one in campaign.stages.values() if isinstance(one, Gang) and one.is_done]
    if runs:
        yield f"The trained model is in {runs[-1].run.export}, but its test has not finished."
    command = f"megadistill {campaign.root.name} {shell_word(root)}"
    yield f"A stage has not finished. To resume, run: {command}"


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
    if not Outcome.read(config.root).is_complete:
        return False
    inputs = [config.root / RECORD_FILE, *config.root.glob("configs/*.yaml")]
    return all(file.stat().st_mtime_ns <= results.stat().st_mtime_ns for file in inputs)


def has_results(root: Path) -> bool:
    """Return whether any shard, checkpoint or model has been completed."""
    paths = (path.relative_to(root) for pattern in RESULTS for path in root.glob(pattern))
    return any(SAMPLE_STAGE not in path.parts for path in paths)


def _checked_hashes(config: PipelineConfig, record: InputsRecord | None) -> dict[str, str]:
    """Check new inputs, or else that they are those in `record`, and return their hashes."""
    problems = [] if record else input_problems(config)
    problems += [] if is_own_job(config.root) else machine_problems(config)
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


def _store(workspace: Workspace, old: InputsRecord | None, hashes: Mapping[str, str]) -> None:
    """Update the directory's settings. Different inputs make it start over."""
    config, root = workspace.config, workspace.root
    file = root / CONFIG_FILE
    record = InputsRecord.of(config, hashes)
    text = dump(config)
    if record == old and file.exists() and file.read_text(encoding="utf-8") == text:
        return
    has_jobs = (workspace.campaign / PLAN).exists() and WorkflowState.of(workspace.campaign).live
    if has_jobs or read_record(root) not in (old, record):
        raise ValueError(
            f"{root}: its work is in progress. To change its settings, first stop it with "
            f"`megadistill cancel {shell_word(root)}`."
        )
    if old is not None and old.differences(config, hashes):
        set_work_aside(root)
        (root / KEPT_DEFAULTS).unlink(missing_ok=True)
    if record != old:
        record.write(root)
    migrate(root)
    write_atomic(file, text)
