"""The output directory of a recipe.

config.yaml       the recipe's own settings
configs/          the campaign, and an ordinary config for each stage, which the user may edit
data/             the rows for training and for the test
decisions/        the method, and the configs as they were last generated
models/           fits and weight averages
recover/          the campaign's directory, which has the name of the command
runs/             the training runs, evaluations and sampled prompts
model/            the resulting model, in Hugging Face format
adapter/          a PEFT adapter that imitates it, if one was asked for
report.html       the results, which are also in results.json
"""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from pydantic import TypeAdapter

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.json_files import read_as
from megadistill.config.pipelines import PipelineConfig, RecoverConfig

Command = Literal["recover", "specialize"]
QUESTIONS = "questions"
PROMPTS = "domain_prompts"
ROWS = "rows"
REFINE = "refine"
EVALUATE = "evaluate"
BENCHMARKS = "benchmarks"
"""The names of stages, which are also those of their configs and of their folders in `runs`."""


def command_of(kind: type[PipelineConfig]) -> Command:
    """Return the command that takes this kind of config."""
    return "recover" if issubclass(kind, RecoverConfig) else "specialize"


@dataclass(frozen=True, slots=True)
class Workspace:
    """The paths of a recipe's output directory."""

    config: PipelineConfig

    @property
    def root(self) -> Path:
        return self.config.root

    @property
    def campaign(self) -> Path:
        return self.root / command_of(type(self.config))

    @property
    def data(self) -> Path:
        return self.root / "data"

    @property
    def runs(self) -> Path:
        return self.root / "runs"

    @property
    def models(self) -> Path:
        return self.root / "models"

    def config_file(self, name: str) -> Path:
        return self.root / "configs" / f"{name}.yaml"

    def decided[Decision](
        self, name: str, kind: type[Decision], decide: Callable[[], Decision]
    ) -> Decision:
        """Return the stored value of this name, or else store the one that `decide` returns."""
        if (decision := self.decision(name, kind)) is None:
            decision = decide()
            self.store(name, decision)
        return decision

    def decision[Decision](self, name: str, kind: type[Decision]) -> Decision | None:
        """Return the stored value of this name, or None."""
        return read_as(kind, self.decision_file(name))

    def store(self, name: str, decision: object) -> None:
        """Store a value under this name, in place of any earlier one."""
        file = self.decision_file(name)
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomic(file, TypeAdapter(type(decision)).dump_json(decision, indent=1).decode())

    def decision_file(self, name: str) -> Path:
        return self.root / "decisions" / f"{name}.json"
