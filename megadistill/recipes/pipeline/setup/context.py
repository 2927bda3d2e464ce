"""The shared context of `recover` and `specialize`: the directory, machine and rows."""

from dataclasses import dataclass, replace
from typing import Self

from megadistill.config.matching import MatchConfig
from megadistill.recipes.pipeline.hardware.machine import Machine
from megadistill.recipes.pipeline.inputs.domain import Domain
from megadistill.recipes.pipeline.setup.ability_rows import NO_ABILITIES, AbilityRows
from megadistill.recipes.pipeline.setup.comparison_sizes import NO_LENGTHS, ComparisonSizes
from megadistill.recipes.pipeline.stages.lengths import SampledLengths
from megadistill.recipes.pipeline.workspace.directory import Workspace


@dataclass(frozen=True, slots=True, kw_only=True)
class Context:
    """The inputs of a pipeline, once they have been read and measured."""

    workspace: Workspace
    machine: Machine
    domain: Domain
    general: Domain
    sizes: ComparisonSizes
    reference_model: str | None = None
    """The model whose sampled answers are the references, if the domain rows have none."""
    lengths: SampledLengths = NO_LENGTHS
    abilities: AbilityRows = NO_ABILITIES
    """The prompts for lost abilities, which are added to the general prompts."""
    probes_s: float = 0.0
    """The modeled duration of probing the returned model's abilities."""

    @classmethod
    def of(
        cls,
        workspace: Workspace,
        machine: Machine,
        domain: Domain,
        general: Domain,
        lengths: SampledLengths = NO_LENGTHS,
    ) -> Self:
        """Create a context with the sizes that apply without a time budget."""
        sizes = ComparisonSizes.of(machine, domain, general, 1.0, lengths)
        return cls(
            workspace=workspace,
            machine=machine,
            domain=domain,
            general=general,
            sizes=sizes,
            lengths=lengths,
        )

    def sizes_at(self, scale: float) -> ComparisonSizes:
        """Choose the sizes for a scale, which is 1 without a time budget."""
        return ComparisonSizes.of(self.machine, self.domain, self.general, scale, self.lengths)

    @property
    def caveats(self) -> list[str]:
        """The report's caveats about the rows and the length limits."""
        parts = (self.domain, self.general, self.lengths, self.abilities)
        return [caveat for part in parts for caveat in part.caveats]

    @property
    def response_tokens(self) -> float:
        """The mean length of a response to a domain prompt, with its thought."""
        return max(self.domain.answer_tokens.mean, self.lengths.response_mean)

    @property
    def longest_prompt(self) -> int:
        """The length of the longest prompt that is fitted or trained on, without its context."""
        longest = max(self.domain.prompt_tokens.longest, self.general.prompt_tokens.longest)
        return min(longest, self.sizes.prompt_tokens)

    @property
    def metric(self) -> MatchConfig:
        assert self.domain.metric is not None
        return self.domain.metric


def assumed_context(
    workspace: Workspace, machine: Machine, general: Domain, domain: Domain | None = None
) -> Context:
    """Return a context for early estimates. Without a `domain`, it uses the general rows."""
    domain = domain or replace(general, train=replace(general.train, count=10_000))
    return Context.of(workspace, machine, domain, general)
