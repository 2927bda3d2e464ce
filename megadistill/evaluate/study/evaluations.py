"""A study's evaluation stages, and the scores that they leave for the report.

STUDY/evaluations/STAGE/         an ordinary evaluation of one model
STUDY/stages/STAGE/inputs.json   the hash of the model and the benchmarks
STUDY/scores/STAGE.json          that hash, and the model's scores by item
RESULTS_DIR/scores/STAGE.json    a copy, with which the model is not evaluated again
"""

import json
import math
import os
from collections.abc import Mapping
from pathlib import Path

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.hashing import content_hash, fingerprint
from megadistill.common.utils.json_files import read_json
from megadistill.config import EvaluateConfig, RunConfig, StudyConfig, load, read_tree, resolve_path
from megadistill.config.campaign import StageConfig
from megadistill.config.study import Levels, Subject
from megadistill.evaluate.study.scores import ModelScores, extract_scores, read_scores, scores_file
from megadistill.launch.rundir import RunDir
from megadistill.launch.workflow.campaign import Campaign
from megadistill.launch.workflow.stages import ShardedStage, StageRecord
from megadistill.migrations.settings.renamed_settings import as_hashed

SYSTEM = "model"
"""The name of the only system in each evaluation."""
INPUTS = "inputs.json"
RESOURCES = ("cluster", "device", "shards", "engine", "concurrency", "timeout_s", "start_timeout_s")
"""Keys of an evaluation or of a served model that may differ between machines."""


def stages_of_run(config: StudyConfig, run: str) -> list[str]:
    """List the stages that evaluate a run's exports."""
    return [one.stage for one in config.subjects() if one.is_run and one.name == run]


def export_settings(config: StudyConfig, cell: Levels, seed: int) -> list[str]:
    """Return the overrides that make a run export the models that are evaluated."""
    if config.evaluation is None:
        return []
    settings = ["checkpoint.export=true", "checkpoint.export_dir=null"]
    if steps := config.curve_steps(cell, seed):
        # The run's length is unknown here, so none of its exports may be deleted.
        settings += [f"checkpoint.export_every={math.gcd(*steps)}", "checkpoint.keep_exports=1000"]
    return settings


def model_path(config: StudyConfig, root: Path, subject: Subject) -> str:
    """Return a subject's model, written like a run's `student.path`."""
    assert config.evaluation is not None
    if not subject.is_run:
        return config.evaluation.models[subject.name]
    run = RunDir(root / "runs" / subject.name)
    export = run.export if subject.step is None else run.step_export(subject.step)
    return os.path.join(os.curdir, export)  # noqa: PTH118 - Without `./`, it could be a Hub name.


def _local_files(config: StudyConfig) -> list[str]:
    """List the benchmarks' local files, or nothing if one is missing on this machine."""
    assert config.evaluation is not None
    benchmarks = read_tree(config.evaluation.config, config.evaluation.args).get("benchmarks")
    entries = benchmarks.values() if isinstance(benchmarks, dict) else ()
    paths = [str(entry.get("path")) for entry in entries if isinstance(entry, dict)]
    files = [
        resolve_path(path) for path in paths if path.startswith((".", "/", "~")) or "$" in path
    ]
    return files if all(Path(file).exists() for file in files) else []


def _rows_hash(config: StudyConfig) -> str | None:
    files = _local_files(config)
    return content_hash([fingerprint(Path(file)) for file in files]) if files else None


def _is_current(scores: ModelScores, digest: str, rows: str | None) -> bool:
    """Return whether scores fit these inputs. A report can be rebuilt without the rows."""
    return scores.digest == digest and (None in (rows, scores.rows) or scores.rows == rows)


def stages_of(config: StudyConfig, root: Path) -> dict[str, StageConfig]:
    """Build one evaluation stage per subject. They have their own lanes, and so delay no run."""
    evaluation = config.evaluation
    if evaluation is None:
        return {}
    stages = {}
    files = _local_files(config)
    for index, subject in enumerate(config.subjects()):
        system = {"kind": "serve", "path": model_path(config, root, subject), **evaluation.serve}
        settings = [
            f"name={subject.stage}",
            f"runs_dir={root / 'evaluations'}",
            f"systems.{SYSTEM}={json.dumps(system)}",
        ]
        stages[subject.stage] = StageConfig(
            command="eval",
            config=evaluation.config,
            args=[*evaluation.args, *settings],
            needs=[subject.name] if subject.is_run else list(config.before),
            lanes=[f"evaluation-lane-{index % config.concurrency}"],
            inputs=files,
            resources=evaluation.resources,
        )
    return stages


def check_benchmarks(config: StudyConfig, stages: Mapping[str, StageConfig]) -> None:
    """Raise `ValueError` if the evaluation's config is invalid or lacks a `trade` benchmark."""
    if config.evaluation is None:
        return
    file = config.evaluation.config
    if systems := read_tree(file, config.evaluation.args).get("systems"):
        raise ValueError(
            f"evaluation.config: {file} has the systems {list(systems)}. Remove them, and list "
            "reference models in `evaluation.models` instead."
        )
    try:
        evaluation = load(EvaluateConfig, file, stages[config.subjects()[0].stage].args)
    except ValueError as error:
        raise ValueError(f"evaluation: {error}") from None
    for name in config.evaluation.trade:
        if name not in evaluation.benchmarks:
            known = list(evaluation.benchmarks)
            raise ValueError(f"evaluation.trade: found {name!r}, expected one of {known}")


def check_steps(config: StudyConfig, name: str, run: RunConfig) -> None:
    """Raise `ValueError` if a run ends before a step at which it should be evaluated."""
    for step in config.curve_steps(*config.runs()[name]):
        if step >= run.steps:
            raise ValueError(
                f"evaluation.steps: found {step}, but the run {name} has {run.steps} steps. List "
                "only earlier steps, since the last one is always evaluated."
            )


def scores_digest(config: StudyConfig, campaign: Campaign, subject: Subject) -> str:
    """Hash what decides a subject's scores. Unlike its stage's hash, this holds on any machine."""
    evaluation = config.evaluation
    assert evaluation is not None
    sections = (
        as_hashed(read_tree(evaluation.config, evaluation.args)),
        as_hashed(evaluation.serve, "evaluation.serve"),
    )
    settings = [{key: tree[key] for key in tree if key not in RESOURCES} for tree in sections]
    model = subject.step if subject.is_run else evaluation.models[subject.name]
    needs = [need.digest for need in campaign.plans[subject.stage].needs]
    return content_hash({"model": model, "needs": needs, "settings": settings})


def restore(config: StudyConfig, campaign: Campaign) -> None:
    """Mark the evaluations that have current scores, here or in `results_dir`, as done.

    Raises `ValueError` if saved scores come from different inputs, or if the weights of a run that
    still needs an evaluation are gone.
    """
    if config.evaluation is None:
        return
    root = campaign.root
    rows = _rows_hash(config)
    for subject in config.subjects():
        stage = campaign.plans[subject.stage].runnable()
        assert isinstance(stage, ShardedStage)
        digest = scores_digest(config, campaign, subject)
        write_atomic(stage.root / INPUTS, json.dumps({"digest": digest}))
        file = scores_file(root, subject)
        scores = _saved_scores(config.kept, subject, digest, rows) or read_scores(file)
        if scores is not None and _is_current(scores, digest, rows):
            _write(file, scores)
            mark_done(stage)
            continue
        file.unlink(missing_ok=True)
        model = Path(model_path(config, root, subject))
        is_trained = subject.is_run and campaign.plans[subject.name].runnable().is_done
        if is_trained and not stage.is_done and not model.exists():
            raise ValueError(
                f"{subject.stage}: the run is finished, but {model} does not exist. To train it "
                f"again, delete {root / 'runs' / subject.name} and its copy in any `results_dir`."
            )


def _saved_scores(
    results_dir: Path | None, subject: Subject, digest: str, rows: str | None
) -> ModelScores | None:
    if results_dir is None:
        return None
    file = scores_file(results_dir, subject)
    scores = read_scores(file)
    if scores is not None and not _is_current(scores, digest, rows):
        raise ValueError(
            f"{file}: holds the scores of a different model or different benchmarks; change the "
            "study's `results_dir`, or delete that file"
        )
    return scores


def collect(
    config: StudyConfig, root: Path, stages: Mapping[str, StageRecord], results_dir: Path | None
) -> set[str]:
    """Store the scores of newly finished evaluations, and return all stages that have scores."""
    scored = set()
    for subject in config.subjects():
        scores = read_scores(scores_file(root, subject))
        stage = stages.get(subject.stage)
        results = root / "evaluations" / subject.stage / "results" / SYSTEM
        if scores is None and stage is not None and stage.state({}).status == "done":
            inputs = read_json(root / "stages" / subject.stage / INPUTS)
            scores = (
                extract_scores(results, inputs["digest"], _rows_hash(config)) if inputs else None
            )
        if scores is None:
            continue
        for folder in filter(None, (root, results_dir)):
            _write(scores_file(folder, subject), scores)
        scored.add(subject.stage)
    return scored


def _write(file: Path, scores: ModelScores) -> None:
    if read_scores(file) != scores:
        file.parent.mkdir(parents=True, exist_ok=True)
        write_atomic(file, scores.model_dump_json() + "\n")


def mark_done(stage: ShardedStage) -> None:
    """Record that a stage has nothing left to do, without running it."""
    stage.prepare(afresh=True)
    for folder in stage.folders.values():
        if not folder.done_file.exists():
            write_atomic(folder.done_file, "{}")
