"""Settings for running a megadistill command as a job, in a campaign or after an export."""

from collections.abc import Iterator, Sequence
from typing import Annotated, Any

from pydantic import Field

from megadistill.config.fields import Config, NaturalInt, PositiveInt
from megadistill.config.loading import apply_overrides, read_tree

Command = Annotated[str, Field(pattern=r"^[a-z][a-z-]*$")]
NOT_WORK = ("campaign", "cancel", "doctor", "node", "shard", "status", "submit")
"""Commands that only start, watch or stop other work, and so cannot be a stage."""


class ResourcesConfig(Config):
    """Slurm resources for one stage. Settings that are left unset come from `cluster`."""

    nodes: PositiveInt | None = None
    """Number of nodes. Only training uses more than one."""
    gpus_per_node: NaturalInt | None = None
    cpus_per_node: PositiveInt | None = None
    memory_gib: PositiveInt | None = None
    time_minutes: PositiveInt | None = None
    partition: str | None = None
    account: str | None = None
    qos: str | None = None
    constraint: str | None = None
    exclusive: bool | None = None


def has_per_task_name(word: str) -> bool:
    """Return whether an argument gives each task of an array its own run name."""
    return word.startswith("name=") and "{shard}" in word


class LimitsConfig(Config):
    """Limits on work that is divided into shards or array tasks."""

    concurrency: PositiveInt = 4
    """Maximum number of shards that run at the same time. Without Slurm, shards that use no GPU are
    also limited to one per core.
    """
    tries: PositiveInt = 3
    """Maximum number of attempts for each shard."""


class WorkConfig(LimitsConfig):
    """A megadistill command, or an array of them."""

    command: Command
    """The command to run, such as `train`, `refine`, `eval`, `convert` or `report`."""
    config: str | dict[str, Any] | None = None
    """The command's configuration: a file, or the settings themselves, without `include`. It is
    copied at submission, so later edits do not affect the job.
    """
    args: list[str] = Field(default_factory=list)
    """Additional arguments. In an array, `{shard}` is replaced by the task's index, starting from
    0, and `{shards}` by the number of tasks.
    """
    array: NaturalInt = 0
    """Number of array tasks, or 0 for a single job. An array of `train` is a sweep in which each
    task is a single-node run.
    """
    concurrency: PositiveInt = 8
    """Maximum number of array tasks that run at the same time."""
    resources: ResourcesConfig = Field(default_factory=ResourcesConfig)

    @property
    def config_name(self) -> str:
        """The configuration's file, or else its key, for messages."""
        return self.config if isinstance(self.config, str) else "config"

    def read_config(self, overrides: Sequence[str] = ()) -> dict[str, Any]:
        """Return the settings in `config`, without validating them."""
        assert self.config is not None
        if isinstance(self.config, str):
            return read_tree(self.config, overrides)
        return apply_overrides(self.config, overrides)

    def contradictions(self) -> Iterator[str]:
        if self.command in NOT_WORK:
            yield f"command: found {self.command!r}, which cannot be a stage; use one like 'train'"
        if self.command == "train" and self.config is None:
            yield "command: train needs `config`, the run's configuration file or settings"
        if self.command == "train" and self.array and not any(map(has_per_task_name, self.args)):
            yield "args: an array of runs needs a `name=` argument that contains {shard}"
        if not self.array and any("{shard" in word for word in self.args):
            yield "args: found {shard}, which is only available when `array` is set"
