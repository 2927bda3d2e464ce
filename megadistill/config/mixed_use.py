"""The `mixed_use` section: teaching a model to use the domain's answers in ordinary tasks."""

from collections.abc import Iterator
from typing import Annotated, Literal

from pydantic import Field

from megadistill.config.fields import Config, PositiveFloat, PositiveInt

Way = Literal["fixed", "on_policy", "camopd"]


class MixedUseConfig(Config):
    """Training on mixed prompts, whose teacher is the base model with the answer as a hint."""

    enabled: bool = True
    """Whether mixed use is taught. `--no-mixed-use` sets this to false."""
    ways: list[Way] = Field(default=["fixed"], min_length=1)
    """How the mixed prompts are trained. Each way makes a run, and the first is returned. `fixed`
    uses the teacher's checked answers, `on_policy` the student's own, and `camopd` alternates the
    branches with CaMOPD's sampled loss and selection.
    """
    rewriter: str | None = None
    """The model that rewrites questions as tasks, written like a run's `student.path`. The default
    is the `rewriter` of `specialize`, or else the base model.
    """
    prompts: Annotated[int, Field(ge=48)] | None = None
    """Number of mixed prompts that the teacher answers. The default is 384 on CPUs and 12,288 on
    GPUs.
    """
    steps: PositiveInt | None = None
    """Number of optimizer steps of each way's whole run, unless the recipe's `steps` is higher."""
    learning_rate: PositiveFloat | None = None
    """Peak learning rate of these runs, in place of the recipe's `learning_rate`."""

    def contradictions(self) -> Iterator[str]:
        if not self.enabled:
            for key in sorted(self.model_dump(exclude_defaults=True).keys() - {"enabled"}):
                yield f"{key}: found {getattr(self, key)!r}, but mixed use is off. Remove either."
        if len(set(self.ways)) < len(self.ways):
            yield f"ways: found {self.ways}, expected each way at most once"
