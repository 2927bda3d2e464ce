"""The output directory of a pipeline.

config.yaml       the pipeline's own settings
configs/          an ordinary config for every run and evaluation, which the user may edit
data/             the training, validation and test rows
decisions/        choices that depend on timings, stored so that a rerun repeats them
models/           fitted models and weight averages
runs/             the training runs, evaluations and prompt sampling
stages/           the state and log of every stage
phases.json       the phases so far and their working time, for `megadistill status`
model/            the resulting model, in Hugging Face format
adapter/          a PEFT adapter that imitates it, if one was asked for
report.html       the results, which are also in results.json
"""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.escaping import shell_word
from megadistill.common.utils.hashing import content_hash
from megadistill.common.utils.json_files import read_as
from megadistill.config import RunConfig, load
from megadistill.config.core_yaml import write_yaml
from megadistill.config.fields import Config
from megadistill.config.pipelines import PipelineConfig
from megadistill.config.work import LimitsConfig
from megadistill.launch.rundir import MAY_CHANGE, RunDir, changed_settings
from megadistill.launch.workflow.run_stage import Gang, hashed_settings
from megadistill.launch.workflow.shards import Shard
from megadistill.launch.workflow.stages import BEGUN, ShardedStage
from megadistill.migrations.settings.renamed_settings import as_hashed


@dataclass(frozen=True, slots=True)
class Workspace:
    """The paths of a pipeline's output directory, and the stages that write to it."""

    config: PipelineConfig
    _digests: dict[Path, str] = field(default_factory=dict, init=False, compare=False)
    """Run directory -> hash, for the runs that `training` has returned so far."""
    warned: dict[str, float] = field(default_factory=dict, init=False, compare=False)
    """The subject of each warning about time that this process has logged -> its estimate."""

    @property
    def root(self) -> Path:
        return self.config.root

    @property
    def data(self) -> Path:
        return self.root / "data"

    @property
    def runs(self) -> Path:
        return self.root / "runs"

    @property
    def models(self) -> Path:
        return self.root / "models"

    def stage(self, name: str, shards: Sequence[Shard[Any]], *, concurrency: int) -> ShardedStage:
        """Create a stage in `stages/NAME` that runs up to `concurrency` shards at a time."""
        return ShardedStage(
            name=name,
            root=self.root / "stages" / name,
            shards=shards,
            limits=LimitsConfig(concurrency=concurrency),
            cluster=self.config.cluster,
            job_name=f"{self.root.name}-{name}",
        )

    def training(self, run_config: RunConfig) -> Gang:
        """Create the stage of a training run, which has the run's name.

        Its `digest` covers the run's settings and the earlier runs whose files they name. Raises
        `ValueError` if these have changed since the run took its first step or was queued.
        """
        name = run_config.name
        run = RunDir.of(run_config)
        settings = as_hashed(hashed_settings(run_config, run))
        if settings.pop("minutes", None) is not None:  # Such a run continues with higher limits.
            del settings["steps"]
        text = json.dumps(settings)
        earlier = [
            digest
            for path, digest in self._digests.items()
            if path != run.path and json.dumps(f"{path}/").strip('"') in text
        ]
        self._digests[run.path] = content_hash({"config": settings, "needs": sorted(earlier)})
        gang = Gang(
            name=name,
            root=self.root / "stages" / name,
            needs=(),
            config=run_config,
            run=run,
            digest=self._digests[run.path],
            job_name=f"{self.root.name}-{name}",
        )
        if gang.is_stale:
            if run.metrics_file.exists() or gang.may_be_queued():
                raise ValueError(self._describe_stale(gang))
            (gang.root / BEGUN).unlink()  # It failed or was stopped before its first step.
        return gang

    def _describe_stale(self, gang: Gang) -> str:
        """Say why a run cannot continue with its current config, and what to do."""
        run = gang.run
        changed = changed_settings(run.load_config(), run.as_begun(gang.config))
        edits = [f"{key}: {how}" for key, how in changed.items() if not key.startswith(MAY_CHANGE)]
        advice = f"delete {run.path} and rerun the command to train it again"
        if gang.may_be_queued():
            advice = f"run `megadistill cancel {shell_word(self.root)}`, {advice}"
        if not edits:
            return f"{run.path}: uses a model from a run that has changed since. Please {advice}."
        return (
            f"{self.config_file(gang.name)}: changed after the run was started "
            f"({', '.join(edits[:5])}). Undo the edit, or {advice}."
        )

    def editable[Kind: Config](
        self, kind: type[Kind], name: str, tree: Mapping[str, Any], comment: str
    ) -> Kind:
        """Load `configs/NAME.yaml`, which is first written from `tree` if it does not exist."""
        file = self.config_file(name)
        if not file.exists():
            file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            header = "".join(f"# {line}\n" for line in comment.splitlines())
            write_atomic(file, header + write_yaml(tree))
        return load(kind, file)

    def config_file(self, name: str) -> Path:
        return self.root / "configs" / f"{name}.yaml"

    def decided[Decision](
        self, name: str, kind: type[Decision], decide: Callable[[], Decision]
    ) -> Decision:
        """Return the stored dataclass of this name, or else store the one that `decide` returns."""
        if (decision := self.decision(name, kind)) is None:
            decision = decide()
            self.store(name, decision)
        return decision

    def decision[Decision](self, name: str, kind: type[Decision]) -> Decision | None:
        """Return the stored dataclass of this name, or None."""
        return read_as(kind, self._decision_file(name))

    def store(self, name: str, decision: object) -> None:
        """Store a dataclass under this name, in place of any earlier one."""
        file = self._decision_file(name)
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomic(file, TypeAdapter(type(decision)).dump_json(decision, indent=1).decode())

    def forget(self, name: str) -> None:
        """Delete the stored decision of this name."""
        self._decision_file(name).unlink(missing_ok=True)

    def has_begun(self, run: str) -> bool:
        """Return whether the training run of this name has written metrics or its final model."""
        return RunDir(self.runs / run).metrics_file.exists() or self.has_finished(run)

    def has_finished(self, run: str) -> bool:
        """Return whether the training run of this name has written its final model."""
        return RunDir(self.runs / run).export.exists()

    def has_output(self, stage: str) -> bool:
        """Return whether any shard of this stage has finished."""
        return any(self.root.glob(f"stages/{stage}/shards/*/done.json"))

    def has_decided(self, name: str) -> bool:
        """Return whether `decided` has stored a value under this name."""
        return self._decision_file(name).exists()

    def _decision_file(self, name: str) -> Path:
        return self.root / "decisions" / f"{name}.json"
