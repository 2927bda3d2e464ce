"""Which prompts each step draws, and which of them are sampled instead of having a fixed answer."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from megadistill.algorithms import Mopd, OnPolicy
from megadistill.algorithms.fixed import num_fixed
from megadistill.data.pools import PromptPool
from megadistill.inference.rollout.protocol import DrawnPrompt

Positions = dict[str, range]
"""Each branch's positions in the order in which its pool is drawn."""


@dataclass(frozen=True, slots=True)
class Draws:
    """An algorithm's schedule, applied to the pools of its branches."""

    algorithm: OnPolicy
    pools: Mapping[str, PromptPool]

    def pool_of(self, branch: str) -> PromptPool:
        return self.pools[self.algorithm.branches[branch].pool]

    def advance(self, cursors: dict[str, int], step: int) -> Positions:
        """Move the pools' `cursors` past the draws of `step`, and return what they passed."""
        positions: Positions = {}
        for branch, count in self.algorithm.draws(step).items():
            pool = self.algorithm.branches[branch].pool
            positions[branch] = range(cursors[pool], cursors[pool] + count)
            cursors[pool] += count
        return positions

    def split(
        self, positions: Mapping[str, range], step: int, *, is_aside: bool = False
    ) -> tuple[Positions, Positions]:
        """Divide each branch's positions into those to sample and those with fixed answers.

        The share of prompts that are drawn aside is rounded the same way at every step.
        """
        sampled: Positions = {}
        fixed: Positions = {}
        for name, drawn in positions.items():
            branch = self.algorithm.branches[name]
            end = len(drawn)
            if isinstance(self.algorithm, Mopd) and self.algorithm.is_warming_up(name, step):
                end = 0
            elif branch.fixed is not None:
                seed = self.pool_of(name).seed
                end -= num_fixed(branch, name, end, seed=seed, step=0 if is_aside else step)
            if end:
                sampled[name] = drawn[:end]
            if end < len(drawn):
                fixed[name] = drawn[end:]
        return sampled, fixed

    def sampled_branches(self, step: int) -> Collection[str]:
        """Return the branches that sample responses at `step`."""
        counts = self.algorithm.draws(step)
        return self.split({name: range(count) for name, count in counts.items()}, step)[0].keys()

    def prompts(self, positions: Mapping[str, range], repeats: int) -> list[DrawnPrompt]:
        """Draw the prompts at each branch's `positions`, and repeat each one."""
        return [
            prompt
            for branch, drawn in positions.items()
            for prompt in DrawnPrompt.draw(self.pool_of(branch), drawn, branch)
            for _ in range(repeats)
        ]
