"""The configuration of `megadistill study`: a grid of runs over methods, seeds and settings."""

from collections.abc import Iterator
from itertools import product
from pathlib import Path
from typing import Annotated

from pydantic import Field

from megadistill.config.campaign import StageConfig, dependency_problems
from megadistill.config.cluster import ClusterConfig
from megadistill.config.fields import Config, Folder, Name, NaturalInt, PositiveInt, resolve_path

METHOD, SEED = "method", "seed"
"""Factors that every study has."""
PAGE = "page"
"""Name of the final stage, which writes the report."""
Quantity = Annotated[str, Field(pattern=r"^[^/]+/(forward_kl|reverse_kl|nll)$")]
Levels = dict[str, str]
"""Factor -> level. The method is one of the factors."""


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
    figures: str | None = None
    """Directory for the metrics and held-out texts of finished runs. If it is set, a run's weights
    and rollouts are deleted once its results are saved, and a run that has results there is not
    repeated, even on another machine. Alias: `results_dir`.
    """
    cluster: ClusterConfig = Field(default_factory=ClusterConfig)
    """Slurm settings, as in a campaign."""

    @property
    def kept(self) -> Path | None:
        """The results directory, with its path expanded."""
        return None if self.figures is None else Path(resolve_path(self.figures))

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
        if reserved := sorted(self.before.keys() & {PAGE, *self.runs()}):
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
        return {f"{cell_name(c)}-s{seed}": (c, seed) for seed in self.seeds for c in self.cells()}


def cell_name(cell: Levels) -> str:
    """Join a combination's levels into a name."""
    return "-".join(cell.values())
