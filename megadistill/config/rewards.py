"""The reward functions of a branch: `algorithm.branches.NAME.rewards`."""

from collections.abc import Iterator
from typing import Annotated, Literal

from pydantic import Field

from megadistill.config.custom import CustomConfig
from megadistill.config.fields import Config, PositiveFloat, PositiveInt
from megadistill.config.matching import MatchConfig, MatchKind, MatchOptions

NO_WEIGHT = "weight: found 0, which has no effect. Use another weight, or remove the reward."


class BaseReward(Config):
    """The settings that all reward functions share."""

    weight: float = 1.0
    """Factor on the reward in the advantage. A negative weight makes it a penalty."""
    timeout_s: PositiveFloat = 30.0
    """Time limit for scoring one response, in seconds. A response that exceeds it is unscored."""
    workers: PositiveInt = 1
    """Number of processes that run this function, for each data-parallel replica."""

    def contradictions(self) -> Iterator[str]:
        if self.weight == 0:
            yield NO_WEIGHT


class MatchReward(BaseReward, MatchOptions):
    """Compare the response with the prompt's reference answer, by the rule of that benchmark."""

    kind: MatchKind
    """The name of the rule."""

    @property
    def metric(self) -> MatchConfig:
        """The rule with its options."""
        return MatchConfig(kind=self.kind, **self.match_options)

    def contradictions(self) -> Iterator[str]:
        yield from super().contradictions()
        yield from self.option_problems(self.kind)


class VerifierReward(BaseReward):
    """A built-in verifier."""

    kind: Literal["choice", "math", "ifeval", "reasoning_gym"]
    """`choice` compares the option that the response states with the correct one.
    `math` compares the response with the reference answer using math-verify. `ifeval` checks the
    row's `instruction_id_list` and `kwargs` with IF-Eval's strict checker. `reasoning_gym` uses the
    scorer of the task that generated the prompt.
    """


class CustomReward(BaseReward, CustomConfig):
    """Your own reward function, with the calling convention of TRL's `GRPOTrainer`."""

    checker = "megadistill.trainer.rewards.functions:load_custom"


class EnvironmentReward(Config):
    """The reward that the branch's `environment` gives each episode."""

    kind: Literal["environment"] = "environment"
    weight: float = 1.0
    """Factor on the reward in the advantage. A negative weight makes it a penalty."""

    def contradictions(self) -> Iterator[str]:
        if self.weight == 0:
            yield NO_WEIGHT


RewardConfig = Annotated[MatchReward | VerifierReward | CustomReward, Field(discriminator="kind")]
"""A reward function, which the trainer's workers call."""

BranchReward = Annotated[
    MatchReward | VerifierReward | CustomReward | EnvironmentReward, Field(discriminator="kind")
]
