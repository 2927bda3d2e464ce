"""Campaigns: stages of different sizes that run as dependent Slurm jobs, or locally in order.

    RUNS/NAME/FORMAT                the directory's format number
    RUNS/NAME/campaign.yaml         the resolved campaign, which is itself a valid input
    RUNS/NAME/configs/STAGE-*.yaml  the stages' configs at the time of submission
    RUNS/NAME/stages/STAGE/         the stage's shards (see `stages.py`), or for a training stage,
                                    the record of its submission

A stage is identified by a hash of its command, its config, the content of its inputs, and the
hashes of the stages that it needs. Submitting again runs the stages that are not done under their
current hash, so changing a config also reruns everything that depends on it.
"""

import json
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.hashing import content_hash, fingerprint
from megadistill.common.utils.json_files import read_json
from megadistill.config import CampaignConfig, RunConfig, dump, load, parse
from megadistill.config.campaign import StageConfig, in_order, merge_clusters
from megadistill.config.cluster import ClusterConfig
from megadistill.config.core_yaml import write_yaml
from megadistill.config.fields import Config, matching_paths
from megadistill.config.loading import apply_overrides, config_path
from megadistill.config.stored_split import Split, campaign_split, with_split
from megadistill.launch.allowed_paths import check_root
from megadistill.launch.job_shape import follows_job
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.node import open_run
from megadistill.launch.runtime.processes import say
from megadistill.launch.slurm import JOBS, delete_if_rejected
from megadistill.launch.workflow.commands import CommandArguments, with_resources, work_shards
from megadistill.launch.workflow.driver import WorkflowDriver
from megadistill.launch.workflow.ownership import sole_writer
from megadistill.launch.workflow.records import PLAN, Stage, read_plan, write_plan
from megadistill.launch.workflow.run_stage import Gang, hashed_settings
from megadistill.launch.workflow.shards import Shard
from megadistill.launch.workflow.stages import BEGUN, ShardedStage
from megadistill.launch.workflow.submit import submit_stages
from megadistill.migrations.files.migration import keep_defaults, migrate
from megadistill.migrations.files.stored_commands import StoredCommands
from megadistill.migrations.files.stored_reading import rules_as_begun
from megadistill.migrations.settings.formats import check_format
from megadistill.migrations.settings.kept_defaults import kept_defaults
from megadistill.migrations.settings.renamed_settings import as_hashed

ALIASES = "aliases.json"
UNHASHED = (
    "cpu_jobs",
    "gpu_option",
    "memory_per_cpu_gib",
    "memory_per_gpu_gib",
    "request_memory",
    "requeue",
    "sbatch_options",
)
"""Keys of `cluster` that can change without rerunning a stage and its dependents.

The other keys cannot be added here, because that would change the hashes of existing campaigns.
"""


@dataclass(kw_only=True)
class StagePlan:
    """A stage of a campaign, resolved against the current contents of its config and inputs."""

    name: str
    config: StageConfig
    root: Path
    campaign: CampaignConfig
    needs: list[StagePlan] = field(default_factory=list)
    split: Split = "content"
    """The held-out split of the campaign's stages, unless their configs set another."""
    results_dir: Path | None = None
    """The saved results of runs, by stage, which take the place of runs that are not here."""
    stored_commands: StoredCommands
    aliases: Mapping[str, str]

    @cached_property
    def hashed(self) -> StageConfig:
        """The stage, with its command spelled as its directory has hashed it."""
        return self.stored_commands.hashed(self.name, self.config)

    @cached_property
    def digest(self) -> str:
        """The hash of the stage and of everything that it depends on."""
        digest = self.digest_after([need.digest for need in self.needs])
        return self.aliases.get(digest, digest)

    def digest_after(self, needs: list[str]) -> str:
        """Hash the stage, given the hashes of the stages that it needs."""
        return content_hash(
            {
                "verb": self.hashed.command,
                "args": [] if self.is_gang else self.hashed.args,  # A run's are in its settings.
                "array": self.config.array,
                "config": as_hashed(without_site_settings(self.settings)),
                "inputs": [fingerprint(path) for path in self._input_paths()],
                "needs": needs,
            }
        )

    @cached_property
    def settings(self) -> dict[str, Any] | None:
        """The stage's config, with its includes merged.

        For a training run, these are only the settings that affect its results.
        """
        if self.is_gang:
            config, run = self.open_run()
            settings = hashed_settings(run.with_first_paths(config), self._saved_run(run) or run)
            return self._without_split(settings)
        has_config = self.config.config is not None
        return self._without_split(self.config.read_config()) if has_config else None

    def _saved_run(self, run: RunDir) -> RunDir | None:
        """Return the saved results of a run, if it has any and was not trained here."""
        if self.results_dir is None or run.num_attempts:
            return None
        saved = self.results_dir / self.name
        return RunDir(saved) if (saved / BEGUN).exists() else None

    def _without_split(self, settings: dict[str, Any]) -> dict[str, Any]:
        """Remove a `data.split` that equals the campaign's, since stored hashes do not have it."""
        data = settings.get("data")
        if not isinstance(data, dict) or data.get("split") != self.split:
            return settings
        return settings | {"data": {key: v for key, v in data.items() if key != "split"}}

    def _input_paths(self) -> Iterator[Path]:
        for path in self.config.inputs:
            if not (matches := matching_paths(path)):
                raise ValueError(
                    f"stages.{self.name}.inputs: found {path!r}, which does not exist. To depend "
                    "on another stage's output, use `needs` instead."
                )
            yield from matches

    @property
    def is_gang(self) -> bool:
        """Whether the stage is a single training run. An array of runs is sharded instead."""
        return self.config.command == "train" and not self.config.array

    @property
    def submits_jobs(self) -> bool:
        """Whether the stage's job submits further jobs, as refinements and evaluations do."""
        cluster = not self.is_gang and self.settings is not None and self.settings.get("cluster")
        return bool(cluster) and "cluster=null" not in self.config.args

    def runnable(self) -> Stage:
        """Build the stage that is run, submitted and shown."""
        folder = self.root / "stages" / self.name
        job_name = f"{self.campaign.name}-{self.name}"
        if self.is_gang:
            config, run = self.open_run()
            return Gang(
                name=self.name,
                root=folder,
                needs=self.config.needs,
                lanes=self.config.lanes,
                config=config,
                run=run,
                digest=self.digest,
                job_name=job_name,
            )
        return ShardedStage(
            name=self.name,
            root=folder,
            shards=self.shards(),
            limits=self.config,
            needs=self.config.needs,
            lanes=self.config.lanes,
            cluster=with_resources(self.campaign.cluster, self.config),
            job_name=job_name,
            verb=self.config.command,
        )

    def open_run(self) -> tuple[RunConfig, RunDir]:
        """Return a training stage's config, with the campaign's resources, and its directory."""
        work = self.config
        shape = work.resources.model_dump(include={"nodes", "gpus_per_node"}, exclude_none=True)
        sizes = [f"cluster.{key}={value}" for key, value in shape.items()]
        if isinstance(work.config, str):
            config, run = self._open_file(config_path(work.config), sizes)
        else:
            settings = work.read_config(work.args)
            settings = apply_overrides(settings, sizes if settings.get("auto_layout") else ())
            config, run = open_run(parse(RunConfig, settings, f"stages.{self.name}.config"), ())
        site = inherit(config.cluster, self.campaign.cluster, work.config_name)
        data = config.data if run.config_file.exists() else with_split(config.data, self.split)
        # A run that has logged nothing has the campaign's rules, and records them when it begins.
        data = rules_as_begun(data, run.path if run.metrics_file.exists() else self.root)
        changes = {"cluster": with_resources(site, self.config), "data": data}
        return config.model_copy(update=changes), run

    def _open_file(self, source: Path, sizes: list[str]) -> tuple[RunConfig, RunDir]:
        """Open a config file or a run directory. `sizes` apply if its layout follows the job."""
        overrides = list(self.config.args)
        if sizes and follows_job(source, overrides):
            overrides += sizes
        return open_run(source, overrides)

    def shards(self, digest: str | None = None) -> list[Shard[CommandArguments]]:
        """Return the shards of a stage that is not a single run. They read the stored config.

        `digest` takes the place of the stage's own hash.
        """
        digest = digest or self.digest
        config = self._config_copy(digest)
        shards, hashed = (
            work_shards(stage, label=self.name, config=config, depends=digest)
            for stage in (self.config, self.hashed)
        )
        pairs = zip(shards, hashed, strict=True)
        return [replace(shard, hashed_as=other.arguments) for shard, other in pairs]

    def commands(self) -> list[list[str]]:
        """Return the stage's command lines."""
        if self.is_gang:
            return [["train", self.config.config_name, *self.config.args]]
        return [list(shard.arguments.words) for shard in self.shards()]

    @property
    def kept_config(self) -> Path:
        return self._config_copy(self.digest)

    def _config_copy(self, digest: str) -> Path:
        return self.root / "configs" / f"{self.name}-{digest}.yaml"

    def keep_config(self) -> None:
        if self.settings is not None and not self.is_gang:
            write_atomic(self.kept_config, write_yaml(self.at_this_site(self.settings)))

    def at_this_site(self, settings: dict[str, Any]) -> dict[str, Any]:
        """Add the campaign's `cluster` settings, for a stage that submits its own jobs."""
        if not (cluster := settings.get("cluster")):
            return settings
        site = self.campaign.cluster.model_dump(mode="json", exclude_defaults=True)
        return settings | {"cluster": merge_clusters(site, cluster)}


def without_site_settings(settings: dict[str, Any] | None) -> dict[str, Any] | None:
    """Remove `UNHASHED` from the `cluster` section of a stage's settings."""
    if not settings or not isinstance(cluster := settings.get("cluster"), dict):
        return settings
    return settings | {"cluster": {k: v for k, v in cluster.items() if k not in UNHASHED}}


def inherit(own: ClusterConfig, site: ClusterConfig, source: str = "config") -> ClusterConfig:
    """Return `own`, from the file `source`, with `site`'s settings in place of its defaults."""
    explicit = own.model_dump(exclude_defaults=True)
    nested = {name for name, value in explicit.items() if isinstance(value, dict)}
    base, top = (one.model_dump(include=nested, exclude_unset=True) for one in (site, own))
    merged = parse(ClusterConfig, merge_clusters(base, top), source)
    changes = {name: getattr(merged if name in nested else own, name) for name in explicit}
    return site.model_copy(update=changes)


def load_file_or_directory[Kind: Config](
    kind: type[Kind], source: str | Path, overrides: Sequence[str], name: str
) -> Kind:
    """Load a config from a file, or from the file `name` in an existing directory.

    For a directory, this also changes to the working directory of the original submission, which
    the relative paths in the config refer to.
    """
    folder = Path(source).absolute()
    if not folder.is_dir():
        return load(kind, source, overrides)
    check_format(folder)
    if not (folder / name).exists():
        noun = name.removesuffix(".yaml")
        raise ValueError(f"{source}: found no {name}, expected the directory of a {noun}")
    config = load(kind, folder / name, overrides)
    if (folder / PLAN).exists():  # It is written after the config.
        os.chdir(read_plan(folder).directory)
    return config


@dataclass(kw_only=True)
class Campaign:
    """A campaign and its directory."""

    config: CampaignConfig
    root: Path
    plans: dict[str, StagePlan]
    """The stages, in dependency order."""
    split: Split = "content"
    """The held-out split of the stages, unless their configs set another."""
    stored_commands: StoredCommands
    aliases: dict[str, str]
    """The hash of a stage -> another hash, under which the directory stores the same work."""

    @classmethod
    def of(
        cls,
        config: CampaignConfig,
        split: Split | None = None,
        results_dir: Path | None = None,
        commands: StoredCommands | None = None,
    ) -> Campaign:
        """Plan a campaign. By default, `split` and `commands` are those of its directory."""
        root = (Path(config.runs_dir) / config.name).absolute()
        check_format(root)
        split = split or campaign_split(root)
        commands = commands or StoredCommands(root)
        stages = {name: commands.current(name, stage) for name, stage in config.stages.items()}
        config = config.model_copy(update={"stages": stages})
        aliases = (read_json(root / ALIASES) if root.is_dir() else None) or {}
        plans: dict[str, StagePlan] = {}
        for name in in_order(config.stages):
            stage = config.stages[name]
            needs = [plans[need] for need in stage.needs]
            plans[name] = StagePlan(
                name=name,
                config=stage,
                root=root,
                campaign=config,
                needs=needs,
                split=split,
                results_dir=results_dir,
                stored_commands=commands,
                aliases=aliases,
            )
        return cls(
            config=config,
            root=root,
            plans=plans,
            split=split,
            stored_commands=commands,
            aliases=aliases,
        )

    @classmethod
    def load(cls, source: str | Path, overrides: Sequence[str] = ()) -> Campaign:
        """Load a campaign from its config file or from its directory."""
        return cls.of(load_file_or_directory(CampaignConfig, source, overrides, "campaign.yaml"))

    @property
    def was_submitted(self) -> bool:
        """Whether any stage was submitted to Slurm, and so may still be running."""
        return any(self.root.glob(f"stages/*/{JOBS}"))

    def commands(self) -> dict[str, list[list[str]]]:
        """Return every stage's command lines, so that they can be checked before submission."""
        return {name: plan.commands() for name, plan in self.plans.items()}

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Check that the campaign may use its directory, and keep other commands out of it."""
        check_root("runs_dir", self.root)
        if (self.root / "config.yaml").exists():
            raise ValueError(
                f"{self.root}: holds a run, a refinement or an evaluation. Change `name` to use a "
                "new directory."
            )
        if not self.root.exists():  # A rejected campaign leaves no directory.
            self._check_inputs()
        with sole_writer(self.root):
            yield

    def _check_inputs(self) -> None:
        for stage in self.stages.values():
            if isinstance(stage, Gang):
                stage.check_inputs()

    def begin(self) -> None:
        """Create the directory with mode 0700 and store the configs in it."""
        with self.writing():
            self._check_inputs()
            if self.aliases:
                write_atomic(self.root / ALIASES, json.dumps(self.aliases))
            migrate(self.root)
            self.stored_commands.record()
            if self.split == "id":
                keep_defaults(self.root, replace(kept_defaults(self.root), split=self.split))
            (self.root / "configs").mkdir(exist_ok=True)
            for name, plan in self.plans.items():
                (self.root / "stages" / name).mkdir(exist_ok=True)
                plan.keep_config()
            write_atomic(self.root / "campaign.yaml", dump(self.config))
            write_plan(self.root, list(self.stages.values()))

    @property
    def stages(self) -> dict[str, Stage]:
        """The stages by name, in order."""
        return {name: plan.runnable() for name, plan in self.plans.items()}

    def submit(self) -> dict[str, list[str]]:
        """Submit the stages that are neither done nor queued, and return each stage's jobs."""
        submitting = [name for name, plan in self.plans.items() if plan.submits_jobs]
        if self.config.cluster.container is not None and submitting:
            say(
                f"{', '.join(submitting)}: will submit jobs from within the container, so its "
                "image needs Slurm's commands. Otherwise, request their GPUs in `resources` and "
                "add cluster=null to `args`."
            )
        with delete_if_rejected(self.root, is_new=not self.root.exists()), self.writing():
            self.begin()
            return submit_stages(list(self.stages.values()))

    def run_here(self) -> bool:
        """Run the stages in order on this machine, and return whether all succeeded."""
        with self.writing(), self.driver.driving():
            self.begin()
            return self.driver.run_here(list(self.stages.values()))

    @cached_property
    def driver(self) -> WorkflowDriver:
        return WorkflowDriver(self.root, self.config.name)
