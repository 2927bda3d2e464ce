"""The settings of the comparison, which is a study with one factor: the domain."""

from collections.abc import Iterator
from fnmatch import fnmatch
from pathlib import Path
from typing import Annotated, Any

from pydantic import Field

from megadistill.config import StudyConfig, read_tree
from megadistill.config.data import FileSource
from megadistill.config.fields import Config, Name, PositiveFloat, PositiveInt
from megadistill.config.inference import ServedConfig
from megadistill.config.intent import AbilityName
from megadistill.config.study import METHOD, Levels

DOMAIN = "domain"
BASE, SPECIALIST, ROUTER = "base", "specialist", "router"
"""The rows of a table that need no training."""


class DomainConfig(Config):
    """A specialist, its rows and its test."""

    specialist: str
    train: FileSource
    test: FileSource
    """Rows that no model is trained on. A quarter of them choose the learning rates."""
    answer_tokens: PositiveInt
    are_facts: bool = False
    """Whether an answer only has to state its reference's fact, in any words."""
    needs: list[str] = Field(default_factory=list)
    """The stages of `before` that make the specialist."""


class ScoringConfig(Config):
    """The items of the test. Validation has at most half as many."""

    out_of_scope: str
    """CLINC's `data_full.json`."""
    domain_items: Annotated[int, Field(ge=8)] = 480
    out_of_scope_items: Annotated[int, Field(ge=2)] = 120
    items: Annotated[int, Field(ge=2, le=48)] = 48
    """The most items of each conversation check, each probe and the refusal check."""
    probes: list[AbilityName]
    probe_tokens: PositiveInt | None = None
    """The length limit of all probes' answers. By default, each probe has its own."""
    ifeval_tokens: PositiveInt = 512


class CellConfig(Config):
    """A method in one domain."""

    rates: list[PositiveFloat] = Field(min_length=1)
    """The first seed tries these learning rates, and the others get the best."""
    args: list[str] = Field(default_factory=list)
    needs: list[str] = Field(default_factory=list)
    """Further stages of `before`."""


class ComparisonConfig(StudyConfig):
    """A study whose methods may be pipelines, and whose models are scored by their answers.

    A method's settings can refer to `{base}`, `{specialist}`, and `{rows}`, which is the directory
    that `rows.py` writes. `args` and `factors` apply only to training runs.
    """

    base: ServedConfig
    """The base model, and the engine in which all models answer."""
    domains: dict[Name, DomainConfig]
    settings: dict[Name, dict[Name, CellConfig]]
    """Domain -> method -> its rates and overrides."""
    contexts: PositiveInt = 48
    """The size of the mixture that the baselines get."""
    replay_tokens: PositiveInt = 96
    """The length limit of its general answers."""
    scoring: ScoringConfig
    headline: list[str] = Field(default_factory=list)
    """Patterns of the cells that come first, have every seed, and take IF-Eval with the first."""

    @property
    def root(self) -> Path:
        return (Path(self.runs_dir) / self.name).absolute()

    @property
    def results(self) -> Path:
        return (self.kept or self.root / "results").absolute()

    def contradictions(self) -> Iterator[str]:
        yield from super().contradictions()
        if list(self.factors) != [DOMAIN] or self.factors[DOMAIN].keys() != self.domains.keys():
            yield f"factors: expected only `{DOMAIN}`, with the levels {list(self.domains)}"
            return
        if taken := sorted({BASE, SPECIALIST, ROUTER} & self.methods.keys()):
            yield f"methods: found {taken}, which are reserved; choose other names"
        for cell in self.cells():
            key = f"settings.{cell[DOMAIN]}.{cell[METHOD]}"
            if cell[METHOD] not in self.settings.get(cell[DOMAIN], {}):
                yield f"{key}: found nothing, expected its rates"
                continue
            needs = {*self.settings_of(cell).needs, *self.domains[cell[DOMAIN]].needs}
            if unknown := sorted(needs - self.before.keys()):
                yield f"{key}: it or its domain needs {unknown}, which `before` does not have"

    def runs(self) -> dict[str, tuple[Levels, int]]:
        """List the headline's runs, and then the first seed of the other cells."""
        runs = super().runs()
        first = {name: run for name, run in runs.items() if self.is_headline(name)}
        return first | {name: run for name, run in runs.items() if run[1] == self.seeds[0]}

    def is_headline(self, run: str) -> bool:
        """Return whether a run's cell matches `headline`."""
        return any(fnmatch(run, f"{pattern}-s*") for pattern in self.headline)

    def first_run(self, method: str, domain: str) -> str:
        """Name the run with the first seed."""
        return f"{method}-{domain}-s{self.seeds[0]}"

    def settings_of(self, cell: Levels) -> CellConfig:
        """Look up a cell's own settings."""
        return self.settings[cell[DOMAIN]][cell[METHOD]]

    def tree(self, cell: Levels) -> dict[str, Any]:
        """Return a cell's config with its placeholders, and without its seed and rate."""
        file, *own = self.methods[cell[METHOD]]
        shared = [*self.args, *self.factors[DOMAIN][cell[DOMAIN]]]
        if is_pipeline(read_tree(file)):
            shared = []
        return read_tree(file, [*shared, *own, *self.settings_of(cell).args])


def is_pipeline(tree: dict[str, Any]) -> bool:
    """Return whether a config is that of `recover` or `specialize`, and not of a training run."""
    return "algorithm" not in tree
