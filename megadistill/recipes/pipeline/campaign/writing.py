"""Writes a recipe's configs, and brings them up to date with its settings.

A stage keeps its config once it is done, so that other hardware repeats nothing. A run that has
begun changes only its layout, its logging and its minutes.
"""

import shutil
from pathlib import Path

from megadistill.common.utils.json_files import read_as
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
from megadistill.recipes.pipeline.mixture.split import SPLIT_FILE, StoredSplit, split_domain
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
    if (stored := read_as(StoredSplit, directory / SPLIT_FILE)) is not None:
        return stored.domain  # Only the stage splits again, since its config may have been edited.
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
    last_runs = plan.method.runs or [plan.method.plain]
    for stage in stages:
        if stage.tree is None:
            continue
        if stage.is_run and RunDir(workspace.runs / stage.name).metrics_file.exists():
            _update_run(plan, stage, may_grow=stage.name in last_runs)
        elif stage.name not in done or not workspace.config_file(stage.name).exists():
            tree = with_layout(plan, stage.tree())[0] if stage.is_run else stage.tree()
            write_config(workspace, stage.name, tree, stage.comment)
    write_config(workspace, CAMPAIGN, campaign_tree(plan, stages), CAMPAIGN_COMMENT)
    campaign = Campaign.of(load(CampaignConfig, workspace.config_file(CAMPAIGN)))
    for name, planned in campaign.stages.items():
        if isinstance(planned, Gang):
            if not planned.may_be_queued():
                _reopen(planned)
        elif name in (plan.method.merge, ADAPTER):
            _make_room(planned, workspace.models / name)
    return campaign


def _update_run(plan: Plan, stage: Stage, *, may_grow: bool) -> None:
    """Revise the config of a run that has begun."""
    assert stage.tree is not None
    workspace = plan.workspace
    old = generated(workspace, stage.name) or read_tree(workspace.config_file(stage.name))
    wanted = stage.tree()
    grows = may_grow and 0 < (old.get("minutes") or 0) < wanted.get("minutes", 0)
    if not grows and RunDir(workspace.runs / stage.name).read_progress().done:
        return
    changes = {"log": wanted["log"]} | ({"minutes": wanted["minutes"]} if grows else {})
    settings = {key: value for key, value in old.items() if key != "include"}
    new = with_layout(plan, apply_overrides(settings, changes), has_begun=True)[0]
    workspace.store(f"{stage.name}-config", old)
    write_config(workspace, stage.name, new, stage.comment)


def _make_room(stage: ShardedStage, model: Path) -> None:
    """Let a stage make its model again, if that was deleted or made from other inputs."""
    if model.exists() and any(folder.path.exists() for folder in stage.folders.values()):
        return
    for file in stage.root.glob("shards/*/done.json"):  # Other inputs may come back.
        shutil.rmtree(file.parent)
    if model.exists():  # `convert` overwrites none.
        move(model, unused_path(model.with_name(f"{model.name}.earlier")))


def _reopen(gang: Gang) -> None:
    """Let a run take its new config if it has logged no step, or has only got more minutes."""
    stored = gang.run.look_at_config().minutes if gang.run.config_file.exists() else None
    if 0 < (stored or 0) < (gang.config.minutes or 0) or (
        gang.is_stale and not gang.run.metrics_file.exists()
    ):
        (gang.root / BEGUN).unlink(missing_ok=True)
        gang.begin()
