"""Writes a recipe's configs, and brings them up to date with its settings.

A stage keeps its config once it is done, so that other hardware repeats nothing. A run that has
begun changes only its layout, its logging and its minutes.
"""

import shutil
from pathlib import Path

from megadistill.common.utils.user_files import move, unused_path
from megadistill.config import CampaignConfig, load, read_tree
from megadistill.config.loading import apply_overrides
from megadistill.config.pipelines import PipelineConfig, RecoverConfig, SpecializeConfig
from megadistill.launch.rundir import RunDir
from megadistill.launch.workflow.campaign import Campaign
from megadistill.launch.workflow.records import PLAN, read_plan
from megadistill.launch.workflow.run_stage import Gang
from megadistill.launch.workflow.stages import BEGUN, ShardedStage
from megadistill.recipes.pipeline.campaign.layout import with_layout
from megadistill.recipes.pipeline.campaign.method import METHOD, Method, choose_method
from megadistill.recipes.pipeline.campaign.plan import Plan
from megadistill.recipes.pipeline.campaign.stages import CAMPAIGN, Stage, campaign_tree, stages_of
from megadistill.recipes.pipeline.inputs.domain import Domain
from megadistill.recipes.pipeline.inputs.model_pair import with_prepared_models
from megadistill.recipes.pipeline.mixture.split import split_domain
from megadistill.recipes.pipeline.scores.findings import ADAPTER
from megadistill.recipes.pipeline.workspace.config_edits import generated, write_config
from megadistill.recipes.pipeline.workspace.directory import EVALUATE, Workspace

CAMPAIGN_COMMENT = "The recipe's stages. It keeps your edits to this file and to the others here."


def plan_of(workspace: Workspace) -> Plan:
    """Prepare the models, split the rows and choose the method. Raises `ValueError`."""
    prepared = with_prepared_models(workspace)
    config = prepared.config
    split = split_now(config, workspace.data)
    method = workspace.decided(METHOD, Method, lambda: choose_method(config, split))
    return Plan(workspace=prepared, given_base=workspace.config.base, split=split, method=method)


def split_now(config: PipelineConfig, directory: Path) -> Domain | None:
    """Split the domain's rows, unless a stage has yet to write them."""
    assert isinstance(config, RecoverConfig | SpecializeConfig)
    if config.domain is None or config.domain.documents is not None:
        return None
    is_trained = isinstance(config, RecoverConfig)
    return split_domain(
        config.domain, config.student, directory, config.enable_thinking, is_trained=is_trained
    )


def write_campaign(plan: Plan) -> Campaign:
    """Write the configs, and return their campaign. The caller must hold the recipe's lock."""
    workspace = plan.workspace
    stages = stages_of(plan)
    records = read_plan(workspace.campaign).stages if (workspace.campaign / PLAN).exists() else ()
    done = {one.name for one in records if one.state({}).status == "done"} - {ADAPTER, EVALUATE}
    last_run = next((stage.name for stage in reversed(stages) if stage.is_run), None)
    extended = set()
    for stage in stages:
        if stage.tree is None:
            continue
        if stage.is_run and RunDir(workspace.runs / stage.name).metrics_file.exists():
            if _update_run(plan, stage, may_grow=stage.name == last_run):
                extended.add(stage.name)
        elif stage.name not in done or not workspace.config_file(stage.name).exists():
            tree = with_layout(plan, stage.tree())[0] if stage.is_run else stage.tree()
            write_config(workspace, stage.name, tree, stage.comment)
    write_config(workspace, CAMPAIGN, campaign_tree(plan, stages), CAMPAIGN_COMMENT)
    campaign = Campaign.of(load(CampaignConfig, workspace.config_file(CAMPAIGN)))
    for name, planned in campaign.stages.items():
        if not isinstance(planned, Gang):
            _make_room(planned, workspace.models / name)
        elif not planned.may_be_queued():
            _reopen(planned, is_extended=name in extended)
    return campaign


def _update_run(plan: Plan, stage: Stage, *, may_grow: bool) -> bool:
    """Revise the config of a run that has begun, and return whether it gets more minutes."""
    assert stage.tree is not None
    workspace = plan.workspace
    old = generated(workspace, stage.name) or read_tree(workspace.config_file(stage.name))
    wanted = stage.tree()
    grows = may_grow and 0 < (old.get("minutes") or 0) < wanted.get("minutes", 0)
    if not grows and RunDir(workspace.runs / stage.name).read_progress().done:
        return False
    changes = {"log": wanted["log"]} | ({"minutes": wanted["minutes"]} if grows else {})
    settings = {key: value for key, value in old.items() if key != "include"}
    new = with_layout(plan, apply_overrides(settings, changes), has_begun=True)[0]
    workspace.store(f"{stage.name}-config", old)
    write_config(workspace, stage.name, new, stage.comment)
    return grows


def _make_room(stage: ShardedStage, model: Path) -> None:
    """Rename the model that a stage made from other inputs, since `convert` overwrites none."""
    if model.exists() and not any(folder.path.exists() for folder in stage.folders.values()):
        for file in stage.root.glob("shards/*/done.json"):  # Those inputs may come back.
            shutil.rmtree(file.parent)
        move(model, unused_path(model.with_name(f"{model.name}.earlier")))


def _reopen(gang: Gang, *, is_extended: bool) -> None:
    """Let a run take its new config if it has logged no step, or has only got more minutes."""
    if is_extended or (gang.is_stale and not gang.run.metrics_file.exists()):
        (gang.root / BEGUN).unlink(missing_ok=True)
        gang.begin()
