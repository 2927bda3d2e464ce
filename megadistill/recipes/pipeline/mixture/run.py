"""The config of the run that trains on a pipeline's mixture."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean
from typing import Any

from megadistill.config.algorithm import MopdConfig
from megadistill.config.loading import apply_overrides
from megadistill.config.mixed_use import Way
from megadistill.config.pipelines import RecoverConfig
from megadistill.recipes.pipeline.hardware.machine import TrainingLayout
from megadistill.recipes.pipeline.mixture.branches import mixture_settings, validation_settings
from megadistill.recipes.pipeline.mixture.composition import (
    ABILITIES,
    DOMAIN,
    GENERAL,
    MIXED,
    SAFETY,
    THINKING,
    Composition,
)
from megadistill.recipes.pipeline.mixture.hinted.amounts import HintedAmounts
from megadistill.recipes.pipeline.mixture.records import TEACHER_CONTEXT
from megadistill.recipes.pipeline.mixture.sizes import (
    batch_share,
    contexts_per_step,
    prompt_limit,
    row_lengths,
)
from megadistill.recipes.pipeline.setup.context import Context
from megadistill.recipes.pipeline.stages.run_configs import run_tree
from megadistill.trainer.planning.lengths import Lengths

ON_POLICY_LOSS = {"kind": "jsd", "beta": 0.5}
ROW_TOKENS = MopdConfig.model_fields["max_tokens"].default
"""The length above which a run drops a row with a fixed answer, unless it is told otherwise."""
CYCLE = 4
MASS = 0.8
RECOVERY_SCALE = 2.0
"""The CaMOPD paper's cycle length, selected share of the gap, and scale of the general branch."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunStyle:
    """The ways in which a run departs from training on fixed answers."""

    is_camopd: bool = False
    way: Way = "fixed"
    """How mixed prompts are trained."""

    @property
    def samples(self) -> bool:
        """Whether the student writes answers, so that the run needs engines."""
        return self.is_camopd or self.way != "fixed"

    @property
    def alternates(self) -> bool:
        """Whether each step trains only one branch."""
        return self.is_camopd or self.way == "camopd"


@dataclass(frozen=True, slots=True)
class MixtureRun:
    """A run on a mixture, without its name, length, student and optimizer."""

    context: Context
    composition: Composition
    style: RunStyle

    def layout(self, *, starts_from_teacher: bool) -> TrainingLayout:
        """Find the run's layout. Raises `ValueError` if none fits in memory."""
        files = dict.fromkeys(self.composition.rows, self.context.domain.train.path)
        tree = self.tree(files, files)
        if not starts_from_teacher:  # No teacher can then share the weights of a LoRA student.
            tree["student"]["path"] = "start"
        lengths = self._mean_lengths()
        if "rollout" in tree:
            limit = self._response_tokens
            response = min(0.7 * limit, self.context.lengths.general.mean + 600)
            lengths = replace(lengths, response=response, longest=max(limit, lengths.longest))
        return self.context.machine.training_layout(tree, lengths)

    def tree(self, files: Mapping[str, Path], heldout: Mapping[str, Path]) -> dict[str, Any]:
        """Return the config, given the training rows and the held-out rows of each part."""
        context, style = self.context, self.style
        config = context.workspace.config
        specialist = config.specialist if isinstance(config, RecoverConfig) else config.base
        tree = run_tree(
            context.machine,
            {},
            prompt_tokens=prompt_limit(context, self.composition),
            response_tokens=self._response_tokens if style.samples else None,
        )
        settings = mixture_settings(
            files,
            self.composition,
            contexts_per_step(context),
            base=config.base,
            specialist=specialist,
        )
        tree = apply_overrides(tree, settings | {"student": {"path": specialist}})
        tree = apply_overrides(tree, validation_settings(heldout, self.composition))
        if context.machine.on_gpu:  # Large models fill the disk, and only two steps are measured.
            best = tree["evaluate"]["best"]
            best["keep_by"] = [name for name in best["metrics"] if name.startswith(f"{DOMAIN}/")]
        longest = tree["data"]["max_prompt_tokens"] + round(self._mean_lengths().longest)
        if longest > ROW_TOKENS and not style.alternates:
            tree["algorithm"]["max_tokens"] = min(longest, context.machine.max_positions)
        if self.composition.learns_references or THINKING in files:
            tree["data"]["keep_thinking"] = True
        if style.way != "fixed":
            _sample_mixed(tree)
        if style.alternates:
            _alternate(tree)
            size = batch_share(context) * context.machine.defaults.camopd_batch
            tree["batch"]["size"] = round(size)
        return tree

    @property
    def _response_tokens(self) -> int:
        context = self.context
        tokens = context.machine.defaults.response_tokens
        if self.style.way != "fixed":
            tokens = max(tokens, HintedAmounts(context).answer_tokens)
        # A short answer must have room for its end token, or the student is never taught to stop.
        if context.domain.answer_tokens.p95 <= 2 * tokens:
            tokens = max(tokens, context.domain.answer_tokens.p95 + 4)
        tokens = context.workspace.config.max_tokens or context.lengths.usual_thought + tokens
        return min(tokens, context.machine.max_positions // 2)

    def _mean_lengths(self) -> Lengths:
        lengths = row_lengths(self.context, self.composition)
        parts = [lengths[part] for part in self.composition.rows]
        weights = list(self.composition.rows.values())
        answer = fmean([one.response for one in parts], weights)
        return Lengths(
            prompt=fmean([one.prompt for one in parts], weights),
            response=answer,
            answer=answer,
            longest=max(one.longest for one in parts),
            longest_prompt=self.context.longest_prompt,
            prefix=fmean([one.prefix for one in parts], weights),
        )


def _sample_mixed(tree: dict[str, Any]) -> None:
    """Let the student answer the mixed prompts, and the hinted teacher score its answers."""
    algorithm = tree["algorithm"]
    algorithm["loss"] = dict(ON_POLICY_LOSS)
    teacher = {"teacher": GENERAL, "teacher_context": dict(TEACHER_CONTEXT)}
    algorithm["branches"][MIXED] = {"pool": MIXED, **teacher}
    del tree["data"]["pools"][MIXED]["sources"][0]["ignore"]


def _alternate(tree: dict[str, Any]) -> None:
    """Apply CaMOPD's loss, selection, scales and cycle to the branches with teachers."""
    pools, branches = tree["data"]["pools"], tree["algorithm"]["branches"]
    for name in (SAFETY, ABILITIES):  # As branches, their few rows would get whole steps.
        if branches.pop(name, None):
            pools[GENERAL]["sources"] += pools.pop(name)["sources"]
    for name, branch in branches.items():
        del pools[name]["shuffle"]
        if "teacher" in branch:
            branch.pop("fixed", None)
            branch |= {"mass": MASS, "scale": 1.0 if name == DOMAIN else RECOVERY_SCALE}
    if MIXED not in branches:
        schedule = {GENERAL: CYCLE - 1, DOMAIN: 1}
        tree["algorithm"] = {"kind": "camopd", "schedule": schedule, **branches}
        return
    preserving = [name for name in (THINKING, DOMAIN) if name in branches]
    for name, branch in branches.items():
        branch["role"] = "preserve" if name in preserving else "recover"
    order = [MIXED, GENERAL, MIXED][: CYCLE - len(preserving)] + preserving
    tree["algorithm"] |= {
        "loss": {"kind": "sampled"},
        "schedule": {"kind": "cycle", "order": order},
    }
