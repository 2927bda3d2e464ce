"""The other ways of training from the fit, with which the default was compared in validation."""

from collections.abc import Generator, Sequence
from typing import Any

from megadistill.launch.workflow.phases import Phase
from megadistill.pipelines.recover.fit_plan import distillation_tree
from megadistill.pipelines.recover.fitting import FittingRecovery
from megadistill.pipelines.recover.recovery import Model
from megadistill.pipelines.recover.training_plan import recovery_tree
from megadistill.pipelines.run_configs import drop_checkpoints, training_stage
from megadistill.pipelines.selection import Criteria

LABELS = {
    "references": "Fit, then GKD on general prompts and SFT on the domain's references",
    "camopd": "Fit, then CaMOPD",
}


def train_alternatives(
    recovery: FittingRecovery, criteria: Criteria, names: Sequence[str]
) -> Generator[Phase, None, None]:
    """Train from the best fit in each of these ways, for the default's steps, and validate."""
    plan = recovery.plan
    start = criteria.best(recovery.of_kind("fit"))
    assert start is not None
    assert plan.layout is not None
    for name in names:
        tree = _tree(recovery, name) | recovery.run_settings(name, start.path, plan.steps)
        if name == "camopd":  # As in `--method camopd`, its noisier gradient gets a lower rate.
            tree["optimizer"]["lr"] /= 3
        run = training_stage(recovery.workspace, tree, plan.layout, f"{LABELS[name]}.")
        yield recovery.timeline.phase("train", LABELS[name], [run])
        drop_checkpoints(run)
        model = {name: Model(LABELS[name], "trial", str(run.run.export))}
        measured = yield from recovery.validate(
            "validate training", "Validating it", model, name=f"validate-{name}"
        )
        recovery.record(criteria, measured)


def _tree(recovery: FittingRecovery, name: str) -> dict[str, Any]:
    config, comparison, batch = recovery.config, recovery.comparison, recovery.plan.batch
    tree = distillation_tree(config, comparison, batch)
    if name == "camopd":
        camopd = config.model_copy(update={"method": "camopd"})
        paper = recovery_tree(camopd, comparison, batch, comparison.general.train.path)
        return paper | {"data": tree["data"]}
    domain = tree["algorithm"]["branches"]["domain"]
    del domain["teacher"], tree["teachers"]["domain"]
    domain["fixed"] = {"loss": {"kind": "cross_entropy"}}
    return tree
