"""A study: a grid of runs, method x seed x any setting, with the work that all of them share."""

from collections.abc import Iterator
from itertools import product
from pathlib import Path
from typing import Annotated

from pydantic import Field

from megadistill.config.campaign import StageConfig, wrong_needs
from megadistill.config.cluster import ClusterConfig
from megadistill.config.fields import Config, Folder, Name, NaturalInt, PositiveInt, resolve_path

METHOD, SEED = "method", "seed"
"""Factors that every study has."""
PAGE = "page"
"""The stage that comes last."""
Quantity = Annotated[str, Field(pattern=r"^[^/]+/(forward_kl|reverse_kl|nll)$")]
Levels = dict[str, str]
"""Factor -> level, the method among them."""


class StudyConfig(Config):
    """Runs that are compared; `megadistill study` takes exactly this.

    A run is `megadistill train FILE *args *changes`: the file is its method's, the changes are those of the
    method and then of its level of each factor.
    """

    name: Name
    """Names the study's directory, `runs_dir/name`, and begins its jobs' names."""
    runs_dir: Folder = "runs"
    before: dict[Name, StageConfig] = Field(default_factory=dict)
    """Work that all runs need, done once: stages as a campaign has them."""
    methods: dict[Name, Annotated[list[str], Field(min_length=1)]]
    """Name in tables -> the configuration file of a run, and maybe changes, `key.path=value` or files to
    merge. The others are tested against the first."""
    args: list[str] = Field(default_factory=list)
    """What all runs change."""
    factors: dict[Name, dict[Name, list[str]]] = Field(default_factory=dict)
    """Factor -> level -> further changes."""
    without: list[dict[str, str]] = Field(default_factory=list)
    """Combinations that are left out, each by the levels that mark it, e.g. `{method: sft, balance: "1"}`."""
    seeds: list[NaturalInt] = Field(default=[0, 1, 2], min_length=1)
    trade: tuple[Quantity, Quantity] = ("general/forward_kl", "domain/forward_kl")
    """The two held-out quantities of the trade-off, what is to be recovered first: a name of
    `evaluate.heldout` with `forward_kl` or `reverse_kl`, or one of `evaluate.answers` with `nll`."""
    tuned: str | None = None
    """A factor that every method is owed its best level of, such as a learning rate: a second table shows each
    cell at that, by the sum of the traded quantities."""
    concurrency: PositiveInt = 4
    """Runs that are trained at the same time."""
    figures: str | None = None
    """A directory that keeps the held-out texts and the figures of every finished run, whose weights and
    rollouts are then deleted. What has its figures there is not run again, on this machine or another."""
    cluster: ClusterConfig = Field(default_factory=ClusterConfig)
    """As of a campaign."""

    @property
    def kept(self) -> Path | None:
        """The directory `figures`."""
        return None if self.figures is None else Path(resolve_path(self.figures))

    def contradictions(self) -> Iterator[str]:
        if not self.methods:
            yield "methods: found none, expected at least one"
        if taken := {METHOD, SEED} & self.factors.keys():
            yield f"factors: found {sorted(taken)}, which every study has; expected other names"
        levels = {METHOD: list(self.methods)} | {n: list(own) for n, own in self.factors.items()}
        for index, left_out in enumerate(self.without):
            for factor, level in left_out.items():
                if level not in levels.get(factor, ()):
                    known = levels.get(factor, list(levels))
                    yield f"without.{index}.{factor}: found {level!r}, expected one of {known}"
        if self.tuned is not None and self.tuned not in self.factors:
            yield f"tuned: found {self.tuned!r}, expected one of {list(self.factors)}"
        if len(set(self.seeds)) < len(self.seeds):
            yield f"seeds: found {self.seeds}, expected each once"
        yield from self._wrong_cells()
        if own := sorted(self.before.keys() & {PAGE, *self.runs()}):
            yield f"before: found {own}, which are the study's own names; expected others"
        yield from wrong_needs(self.before, "before")

    def _wrong_cells(self) -> Iterator[str]:
        names = [cell_name(cell) for cell in self.cells()]
        if empty := [name for name, own in self.factors.items() if not own]:
            yield f"factors.{empty[0]}: found no level, expected at least one"
        elif self.methods and not names:
            yield "without: found every cell left out, expected one that stays"
        if len(set(names)) < len(names):
            yield f"factors: found the cells {names}, expected each with a name of its own"

    def cells(self) -> list[Levels]:
        """Every combination of levels but those left out, the last factor changing first."""
        names = [METHOD, *self.factors]
        grid = product(self.methods, *self.factors.values())
        cells = [dict(zip(names, levels, strict=True)) for levels in grid]
        return [c for c in cells if not any(o.items() <= c.items() for o in self.without)]

    def runs(self) -> dict[str, tuple[Levels, int]]:
        """Name of a run -> its cell and its seed; of every cell the first seed comes first."""
        return {f"{cell_name(c)}-s{seed}": (c, seed) for seed in self.seeds for c in self.cells()}


def cell_name(cell: Levels) -> str:
    """Its levels, joined."""
    return "-".join(cell.values())
