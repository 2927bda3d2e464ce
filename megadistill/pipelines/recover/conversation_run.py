"""The short distillation that follows a fit, and makes the model work in conversations.

It minimizes the forward KL on the mixture's fixed answers, so the student samples nothing.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from megadistill.config.loading import apply_overrides
from megadistill.pipelines.machine import TrainingLayout
from megadistill.pipelines.mixture.branches import mixture_settings
from megadistill.pipelines.mixture.prompts import general_prompts
from megadistill.pipelines.mixture.recipe import DOMAIN, GENERAL, SAFETY
from megadistill.pipelines.mixture.records import TEACHER_CONTEXT
from megadistill.pipelines.mixture.sizes import contexts_per_step, prompt_limit, row_lengths
from megadistill.pipelines.mixture.stage import MixtureStage
from megadistill.pipelines.recover.distillation import (
    WARMUP_STEPS,
    BatchSizes,
    Passes,
    central_rate,
)
from megadistill.pipelines.run_configs import run_tree
from megadistill.planning.estimate import Lengths
from megadistill.prepare.contexts import GIVEN_SHARE

RATE_FACTOR = 0.3
"""The factor on the learning rate. A higher one blurs the domain skill that the fit has kept."""
ON_POLICY_ROWS = 4096
"""The fewest rows of each side that an on-policy run draws from."""
MAX_DRAWN_ROWS = 100_000
"""On GPUs, both sides have a row for each general draw of that run, up to this many."""
GENERAL_PER_SAFETY = 8
"""The general prompts of an on-policy step for each pair of safety rows."""


@dataclass(frozen=True)
class ConversationRun(MixtureStage):
    """The config of a run on the mixture."""

    @property
    def batch(self) -> dict[str, int]:
        """The rows of each part in one step."""
        contexts = contexts_per_step(self.context)
        return {part: contexts * rows for part, rows in self.sizes.recipe.rows.items()}

    def layout(self) -> TrainingLayout | None:
        """Find the run's layout, or return None if none fits in memory."""
        lengths = row_lengths(self.context, self.sizes.recipe)
        parts = [(rows, lengths[part]) for part, rows in self.batch.items()]
        total = sum(self.batch.values())
        answer = sum(rows * one.response for rows, one in parts) / total
        mean = Lengths(
            prompt=sum(rows * one.prompt for rows, one in parts) / total,
            response=answer,
            answer=answer,
            longest=max(one.longest for _, one in parts),
            prefix=sum(rows * one.prefix for rows, one in parts) / total,
        )
        tree = self._tree(dict.fromkeys(self.batch, self.context.domain.train.path))
        try:
            return self.context.machine.training_layout(tree, mean, may_adapt=True)
        except ValueError:
            return None

    def tree(self, name: str, start: str, steps: int, layout: TrainingLayout) -> dict[str, Any]:
        """Write the rows, once `answers_stage` is done, and return the config of a run."""
        rate = RATE_FACTOR * central_rate(self.context.machine, layout)
        tree = self.branches_tree()
        tree["checkpoint"]["every"] *= 5  # Saving takes as long as several of these short steps.
        return tree | {
            "name": name,
            "steps": steps,
            "student": {"path": start},
            "optimizer": {
                "lr": self.context.workspace.config.learning_rate or float(f"{rate:.1e}"),
                "warmup_steps": min(WARMUP_STEPS, steps - 1),
                "decay": "linear",
            },
        }

    def branches_tree(self) -> dict[str, Any]:
        """Do what `tree` does, but without the run's name, length and optimizer."""
        return self._tree(self.files())

    def passes(self, steps: int) -> Passes:
        """Count the passes of a run of this length."""
        draws = {part: steps * rows for part, rows in self.batch.items()}
        rows = self.sizes.counts
        return self._passes(draws, rows, min(len(self.domain), rows[DOMAIN]))

    def on_policy_passes(self, batch: BatchSizes, steps: int, *, has_contexts: bool) -> Passes:
        """Count those of an on-policy run, which `has_contexts` if `add_contexts` changed it."""
        draws = {GENERAL: steps * batch.ordinary, DOMAIN: steps * batch.domain}
        if not has_contexts:
            return self._passes(draws, draws, self.context.domain.train.count, given_share=1.0)
        return self._passes(draws, self._on_policy_rows(draws[GENERAL]), len(self.domain))

    def add_contexts(self, tree: dict[str, Any]) -> None:
        """Put an on-policy run's prompts in conversations too, and add the safety rows to it."""
        pools, branches = tree["data"]["pools"], tree["algorithm"]["branches"]
        shares = tree["algorithm"]["schedule"]["shares"]
        tree["data"]["max_prompt_tokens"] = prompt_limit(self.context)
        for part, count in self._on_policy_rows(tree["steps"] * shares[GENERAL]).items():
            source = {"kind": "file", "path": str(self.prompts_file(part, count))}
            pools[part] = {"sources": [source], "turns": "last"}
            branches[part]["teacher_context"] = dict(TEACHER_CONTEXT)
        fixed = self.branches_tree()
        if SAFETY in fixed["data"]["pools"]:
            pools[SAFETY] = fixed["data"]["pools"][SAFETY]
            branches[SAFETY] = fixed["algorithm"]["branches"][SAFETY]
            branches[SAFETY]["fixed"]["loss"] = fixed["algorithm"]["loss"]
            shares[SAFETY] = 2 * math.ceil(shares[GENERAL] / GENERAL_PER_SAFETY)
            tree["batch"]["size"] += shares[SAFETY]

    def _on_policy_rows(self, draws: int) -> dict[str, int]:
        drawn = min(draws, MAX_DRAWN_ROWS) if self.context.machine.on_gpu else 0
        counts = {GENERAL: 2 * self.context.general.train.count, DOMAIN: len(self.domain)}
        return {part: max(count, drawn, ON_POLICY_ROWS) for part, count in counts.items()}

    def _passes(
        self,
        draws: Mapping[str, int],
        rows: Mapping[str, int],
        domain_prompts: int,
        given_share: float = GIVEN_SHARE,
    ) -> Passes:
        """Count the passes over the prompts, or over the `rows` if those are repeated more."""
        prompts = {
            "general": len(general_prompts(self.context, self.generated)),
            "domain": domain_prompts,
        }
        passes = {}
        for name, share in (("general", given_share), ("domain", 1.0)):
            repeats = draws[name] / rows[name]
            passes[name] = max(share * draws[name] / prompts[name], repeats if repeats > 1 else 0)
        return Passes(
            general=passes["general"],
            general_prompts=prompts["general"],
            domain=passes["domain"],
            domain_prompts=domain_prompts,
        )

    def _tree(self, files: Mapping[str, Path]) -> dict[str, Any]:
        context = self.context
        limit = prompt_limit(context)
        tree = run_tree(context.machine, {}, prompt_tokens=limit, response_tokens=None)
        settings = mixture_settings(
            files,
            self.sizes.recipe,
            contexts_per_step(context),
            base=context.workspace.config.base,
            specialist=self.specialist,
        )
        return apply_overrides(tree, settings) | {"student": {"path": self.specialist}}
