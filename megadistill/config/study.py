"""The configuration of `megadistill study`: a grid of runs over methods, seeds and settings."""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import Annotated, Any

from pydantic import Field

from megadistill.config.campaign import StageConfig, dependency_problems
from megadistill.config.cluster import ClusterConfig
from megadistill.config.fields import (
    Config,
    Folder,
    Name,
    NaturalInt,
    PositiveInt,
    added_setting,
    resolve_path,
)
from megadistill.config.work import ResourcesConfig

METHOD, SEED = "method", "seed"
"""Factors that every study has."""
PAGE = "page"
"""Name of the final stage, which writes the report."""
Quantity = Annotated[str, Field(pattern=r"^[^/]+/(forward_kl|reverse_kl|nll)$")]
Levels = dict[str, str]
"""Factor -> level. The method is one of the factors."""
BASE, SPECIALIST = "base", "specialist"
"""The reference models against which a study's report measures gains and losses."""


class StudyEvaluationConfig(Config):
    """The benchmarks on which a study scores every run's export, and some reference models."""

    config: str
    """An evaluation's configuration file without `systems`, which the study supplies."""
    args: list[str] = Field(default_factory=list)
    """Overrides for that file."""
    trade: tuple[Name, Name]
    """The general benchmark and the domain benchmark that the report plots."""
    serve: dict[str, Any] = Field(default_factory=dict)
    """How every model is served: the settings of an evaluation's system, except its `path`."""
    models: dict[Name, str] = Field(default_factory=dict)
    """Name -> a reference model, written like a run's `student.path`. With models named `base` and
    `specialist`, the report shows how much of the lost general score each method regains, and how
    much of the domain gain it keeps.
    """
    steps: dict[Name, list[PositiveInt]] = Field(default_factory=dict)
    """Method -> earlier steps at which its first seed is also scored, for the curves. Each must be
    a multiple of the run's `checkpoint.every`.
    """
    resources: ResourcesConfig = Field(default_factory=ResourcesConfig)
    """Slurm resources of each evaluation's job."""

    def contradictions(self) -> Iterator[str]:
        if taken := sorted(self.serve.keys() & {"kind", "path"}):
            yield f"serve.{taken[0]}: the study sets this key for each model, so remove it"
        if self.trade[0] == self.trade[1]:
            yield f"trade: found {self.trade[0]!r} twice, expected two different benchmarks"


@dataclass(frozen=True, slots=True, kw_only=True)
class Subject:
    """A model that a study evaluates."""

    name: str
    """The name of a run or of a reference model."""
    is_run: bool
    step: int | None = None
    """The step of a run's intermediate export, or None for its final one."""

    @property
    def stage(self) -> str:
        """The name of the stage that evaluates it."""
        return f"eval-{self.name}" + ("" if self.step is None else f"-step-{self.step}")


class StudyConfig(Config):
    """A grid of training runs to compare.

    Each run uses its method's configuration file, with these overrides in order: `args`, the
    method's own, and those of its level of each factor.
    """

    name: Name
    """Name of the study's directory, `runs_dir/name`, and the prefix of its job names."""
    runs_dir: Folder = "runs"
    """Parent of the study's directory."""
    before: dict[Name, StageConfig] = Field(default_factory=dict)
    """Stages that run once before all runs, in the same form as a campaign's stages."""
    methods: dict[Name, Annotated[list[str], Field(min_length=1)]]
    """Method name -> a run's configuration file, optionally followed by overrides (`key.path=value`
    or YAML files). The first method is the baseline that the others are tested against.
    """
    args: list[str] = Field(default_factory=list)
    """Overrides for all runs."""
    factors: dict[Name, dict[Name, list[str]]] = Field(default_factory=dict)
    """Factor -> level -> overrides."""
    without: list[dict[str, str]] = Field(default_factory=list)
    """Combinations to skip, such as `{method: sft, balance: "1"}`."""
    seeds: list[NaturalInt] = Field(default=[0, 1, 2], min_length=1)
    """Each combination is trained once with each of these seeds."""
    single_seed: list[Name] = added_setting([])
    """Methods that are trained with only the first seed, such as an expensive control."""
    evaluation: StudyEvaluationConfig | None = added_setting(None)
    """Benchmarks of generated answers. Without them, a study compares only held-out metrics."""
    trade: tuple[Quantity, Quantity] = ("general/forward_kl", "domain/forward_kl")
    """The two held-out metrics of the trade-off plot, starting with the ability to recover. Each is
    `NAME/forward_kl` or `NAME/reverse_kl` for an entry of `evaluate.heldout`, or `NAME/nll` for one
    of `evaluate.answers`.
    """
    tuned: str | None = None
    """A factor to tune separately for each method, such as the learning rate. A second table shows
    each combination at the level that minimizes the sum of the two `trade` metrics.
    """
    concurrency: PositiveInt = 4
    """Maximum number of runs that train at the same time."""
    results_dir: str | None = None
    """Directory for the metrics and held-out texts of finished runs. If it is set, a run's weights
    and rollouts are deleted once its results and any benchmark scores are saved, and a run that has
    results there is not repeated, even on another machine.
    """
    cluster: ClusterConfig = Field(default_factory=ClusterConfig)
    """Slurm settings, as in a campaign."""

    @property
    def kept(self) -> Path | None:
        """The results directory, with its path expanded."""
        return None if self.results_dir is None else Path(resolve_path(self.results_dir))

    def contradictions(self) -> Iterator[str]:
        if not self.methods:
            yield "methods: found none, expected at least one"
        if taken := {METHOD, SEED} & self.factors.keys():
            yield f"factors: found {sorted(taken)}, which are reserved; choose other names"
        levels = {METHOD: list(self.methods)} | {
            n: list(values) for n, values in self.factors.items()
        }
        for index, skipped in enumerate(self.without):
            for factor, level in skipped.items():
                if level not in levels.get(factor, ()):
                    known = levels.get(factor, list(levels))
                    yield f"without.{index}.{factor}: found {level!r}, expected one of {known}"
        if self.tuned is not None and self.tuned not in self.factors:
            yield f"tuned: found {self.tuned!r}, expected one of {list(self.factors)}"
        if len(set(self.seeds)) < len(self.seeds):
            yield f"seeds: found {self.seeds}, expected no duplicates"
        yield from self._check_cells()
        yield from self._check_methods()
        own_stages = [PAGE, *self.runs(), *(subject.stage for subject in self.subjects())]
        if reserved := sorted(self.before.keys() & set(own_stages)):
            yield f"before: found {reserved}, which the study uses for its own stages; rename them"
        yield from dependency_problems(self.before, "before")

    def _check_cells(self) -> Iterator[str]:
        names = [cell_name(cell) for cell in self.cells()]
        if empty := [name for name, values in self.factors.items() if not values]:
            yield f"factors.{empty[0]}: found no level, expected at least one"
        elif self.methods and not names:
            yield "without: every combination is skipped, so there is nothing to run"
        if len(set(names)) < len(names):
            yield f"factors: found the combinations {names}, whose names are not unique"

    def _check_methods(self) -> Iterator[str]:
        named = {"single_seed": self.single_seed}
        if self.evaluation is not None:
            named["evaluation.steps"] = list(self.evaluation.steps)
            taken = {*self.runs(), *map(cell_name, self.cells())}
            if clashes := sorted(self.evaluation.models.keys() & taken):
                yield f"evaluation.models: found {clashes}, which also name runs; rename them"
        for key, methods in named.items():
            for method in methods:
                if method not in self.methods:
                    yield f"{key}: found {method!r}, expected one of {list(self.methods)}"

    def cells(self) -> list[Levels]:
        """List the combinations of levels that are not skipped. The last factor varies fastest."""
        names = [METHOD, *self.factors]
        grid = product(self.methods, *self.factors.values())
        cells = [dict(zip(names, levels, strict=True)) for levels in grid]
        return [
            cell
            for cell in cells
            if not any(skipped.items() <= cell.items() for skipped in self.without)
        ]

    def runs(self) -> dict[str, tuple[Levels, int]]:
        """Map each run's name to its levels and seed, ordered by seed first."""
        return {
            f"{cell_name(cell)}-s{seed}": (cell, seed)
            for seed in self.seeds
            for cell in self.cells()
            if seed == self.seeds[0] or cell[METHOD] not in self.single_seed
        }

    def curve_steps(self, cell: Levels, seed: int) -> list[int]:
        """List the earlier steps at which a run is evaluated."""
        if self.evaluation is None or seed != self.seeds[0]:
            return []
        return sorted(set(self.evaluation.steps.get(cell[METHOD], ())))

    def subjects(self) -> list[Subject]:
        """List the models to evaluate: the reference models, and then each run's exports."""
        if self.evaluation is None:
            return []
        subjects = [Subject(name=name, is_run=False) for name in self.evaluation.models]
        for name, (cell, seed) in self.runs().items():
            steps = [None, *self.curve_steps(cell, seed)]
            subjects += [Subject(name=name, is_run=True, step=step) for step in steps]
        return subjects


def cell_name(cell: Levels) -> str:
    """Join a combination's levels into a name."""
    return "-".join(cell.values())
