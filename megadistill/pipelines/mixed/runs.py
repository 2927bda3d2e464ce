"""The config of a run that trains the added branches beside the general and the domain one."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from megadistill.config.mixed_use import Way
from megadistill.config.pipelines import SpecializeConfig
from megadistill.pipelines.machine import TrainingLayout
from megadistill.pipelines.mixed.asking import prompt_limit
from megadistill.pipelines.mixed.plan import MIXED, THINKING, MixedPlan
from megadistill.pipelines.mixed.rows import BranchRows
from megadistill.pipelines.mixture.recipe import SAFETY
from megadistill.pipelines.mixture.records import TEACHER_CONTEXT
from megadistill.pipelines.recover.conversation_run import ConversationRun
from megadistill.pipelines.recover.distillation import CYCLE, WARMUP_STEPS, central_rate
from megadistill.pipelines.run_configs import run_tree

RATE_FACTOR = 1.5
"""The factor on the learning rate. Unlike the other runs after a fit, this teaches a new skill."""
MASS = 0.8
"""The share of a branch's gap that CaMOPD's selection covers."""


@dataclass(frozen=True, slots=True)
class MixedRun:
    """One way of training. `conversations` provides the general and the domain branch."""

    plan: MixedPlan
    conversations: ConversationRun
    rows: Mapping[str, BranchRows]
    way: Way
    is_from_specialist: bool = False

    @property
    def name(self) -> str:
        return f"mixed-{self.way.replace('_', '-')}" + "-again" * self.is_from_specialist

    def layout(self) -> TrainingLayout | None:
        """Find the run's layout, or return None if none fits in memory."""
        tree = self._branches()
        try:
            return self.plan.context.machine.training_layout(
                tree, self.plan.lengths, may_adapt=True
            )
        except ValueError:
            return None

    def tree(self, start: str, steps: int, layout: TrainingLayout) -> dict[str, Any]:
        """Return the config of the run."""
        machine = self.plan.context.machine
        tree = self._branches()
        if order := tree["algorithm"]["schedule"].get("order"):  # It ends on a domain step.
            steps = len(order) * math.ceil(steps / len(order))
        if self.way == "fixed":
            tree["checkpoint"]["every"] *= 5
        rate = float(f"{RATE_FACTOR * central_rate(machine, layout):.1e}")
        return tree | {
            "name": self.name,
            "steps": steps,
            "student": {"path": start},
            "optimizer": {
                "lr": self.plan.config.learning_rate or machine.config.learning_rate or rate,
                "warmup_steps": min(WARMUP_STEPS, steps - 1),
                "decay": "linear",
            },
        }

    def _branches(self) -> dict[str, Any]:
        tree = self.conversations.branches_tree()
        data, algorithm = tree["data"], tree["algorithm"]
        branches, shares = algorithm["branches"], algorithm["schedule"]["shares"]
        if THINKING in self.rows and not self.conversations.is_direct:
            # Without a switch, the specialist would teach the opposite on the same prompts.
            for section in (branches, shares, data["pools"], tree["teachers"]):
                del section["domain"]
        # These branches only keep what the model has, so they get half of their rows.
        shares |= {name: math.ceil(count / 2) for name, count in shares.items()}
        for name, rows in self.rows.items():
            source: dict[str, Any] = {"kind": "file", "path": str(rows.path)}
            branches[name] = {"pool": name, "fixed": {"share": 1.0}}
            if name == MIXED and self.way == "fixed":
                source["ignore"] = [TEACHER_CONTEXT["name"]]
            data["pools"][name] = {"sources": [source], "turns": "last"}
            shares[name] = self.plan.rows_per_step
        if THINKING in self.rows or isinstance(self.plan.context.machine.config, SpecializeConfig):
            data["keep_thinking"] = True
        data["max_prompt_tokens"] = max(data["max_prompt_tokens"], prompt_limit(self.plan))
        tree["batch"]["size"] = sum(shares.values())
        if self.way != "fixed":
            self._sample_mixed(tree)
        if self.way == "camopd":
            self._alternate(tree)
        return tree

    def _sample_mixed(self, tree: dict[str, Any]) -> None:
        """Let the student answer the mixed prompts, and the hinted teacher score its answers."""
        plan, algorithm = self.plan, tree["algorithm"]
        tokens = plan.answer_tokens + min(plan.context.lengths.usual_thought, plan.thought_tokens)
        sampling = run_tree(plan.context.machine, {}, prompt_tokens=1, response_tokens=tokens)
        tree |= {key: sampling[key] for key in ("rollout", "checks")}
        for branch in algorithm["branches"].values():
            if "teacher" in branch:
                branch["fixed"]["loss"] = dict(algorithm["loss"])
        algorithm["loss"] = {"kind": "jsd", "beta": 0.5}
        algorithm["branches"][MIXED] = {
            "pool": MIXED,
            "teacher": "general",
            "teacher_context": dict(TEACHER_CONTEXT),
        }

    def _alternate(self, tree: dict[str, Any]) -> None:
        """Apply CaMOPD's loss, selection, scales and cycle to the branches with teachers."""
        algorithm = tree["algorithm"]
        branches = algorithm["branches"]
        for section in (branches, tree["data"]["pools"]):  # Its few rows would get whole steps.
            section.pop(SAFETY, None)
        for name, branch in branches.items():
            if "teacher" in branch:
                branch.pop("fixed", None)
                branch |= {"mass": MASS, "scale": 1.0 if name == "domain" else 2.0}
                branch["role"] = "preserve" if name == "domain" else "recover"
        preserving = [name for name in (THINKING, "domain") if name in branches]
        recovering = [name for name in branches if name not in preserving]
        order = [*[MIXED] * (CYCLE - 1 - len(recovering)), *recovering, *preserving]
        algorithm |= {"loss": {"kind": "sampled"}, "schedule": {"kind": "cycle", "order": order}}
        tree["batch"]["size"] = 2 * self.plan.rows_per_step
