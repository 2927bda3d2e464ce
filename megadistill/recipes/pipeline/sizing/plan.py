"""The plan of a pipeline: everything that is decided before its mixture is sampled."""

from dataclasses import dataclass, field

from megadistill.recipes.checks.conversations import Split
from megadistill.recipes.pipeline.hardware.defaults import DEFAULT_SIZE
from megadistill.recipes.pipeline.hardware.machine import TrainingLayout
from megadistill.recipes.pipeline.mixture.run import RunStyle
from megadistill.recipes.pipeline.mixture.sizes import MixtureSizes
from megadistill.recipes.pipeline.presets import Start
from megadistill.recipes.pipeline.setup.comparison_sizes import ComparisonSizes

ASK_SPECIALIST = "sample the specialist"
REWRITE = "rewrite questions"
SAMPLE = "sample and measure the inputs"
REFINE = "refine"
FIT = "fit"
VALIDATE = "measure the result"
TEST = "test"
"""The keys of a plan's phases, in order. Those of runs come from `train_key`."""
MIN_STEPS = 20
"""The minimum number of steps that is planned for a run, however short the budget."""


def train_key(run: str) -> str:
    """Return the key of a run's phase."""
    return f"train {run}"


@dataclass(frozen=True, slots=True, kw_only=True)
class RunPlan:
    """One training run."""

    layout: TrainingLayout
    steps: int
    """The number of steps of the plan's size. A deadline may allow fewer or more."""
    max_steps: int
    """The number of steps at which the run ends even if it has time left."""
    is_timed: bool = False
    """Whether it ends at a deadline."""
    style: RunStyle = field(default_factory=RunStyle)
    batch_size: int = 0
    """The batch size of a plain run. It is 0 for a run on the mixture, which sets its own."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The size and the modeled duration of every phase."""

    sizes: ComparisonSizes
    split: Split
    """The rows on which candidates are judged. With `test`, there is only one candidate, so
    nothing is chosen on them, and each model is measured only once.
    """
    mixture: MixtureSizes | None
    start: Start
    fit_tokens: int
    """The calibration tokens per model of any fit or adapter."""
    average_share: float | None
    """The specialist's share of the weight average that is a start or a baseline, if any."""
    refined_rows: int
    runs: dict[str, RunPlan]
    left_out: tuple[str, ...] = ()
    """The method's runs that do not fit in this hardware's memory."""
    memory_problem: str = ""
    """Why a run is left out."""
    size: str = DEFAULT_SIZE
    reliable_s: float = 0.0
    """The time that the default size needs, if the budget has picked a smaller one."""
    seconds: dict[str, float] = field(default_factory=dict)
    """The estimated duration of each phase, by its key and in order."""
    extra_s: float = 0.0
    """The duration of an IF-Eval that the user asked for, which is outside the budget."""

    @property
    def is_only_fit(self) -> bool:
        """Whether the mixture is sized for a fit, and lacks the rows that a run would need."""
        return self.mixture is not None and not self.runs

    @property
    def budgeted_s(self) -> float:
        return sum(self.seconds.values()) - self.extra_s
