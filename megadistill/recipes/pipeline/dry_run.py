"""`--dry-run`, which prints a recipe's configs and plans without loading any weights."""

import json
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from megadistill.common.locate import without_weights
from megadistill.config import cache_dir
from megadistill.config.pipelines import PipelineConfig, RecoverConfig, SpecializeConfig
from megadistill.evaluate.matching import metric_title
from megadistill.launch.runtime.processes import say
from megadistill.models.architectures.families import read_spec
from megadistill.models.convert.peft_previews import MergePreviews
from megadistill.recipes.pipeline.campaign.dropped import check_dropped
from megadistill.recipes.pipeline.campaign.layout import with_layout
from megadistill.recipes.pipeline.campaign.method import choose_method
from megadistill.recipes.pipeline.campaign.plan import Plan
from megadistill.recipes.pipeline.campaign.stages import CAMPAIGN, campaign_tree, stages_of
from megadistill.recipes.pipeline.campaign.writing import CAMPAIGN_COMMENT, split_now
from megadistill.recipes.pipeline.inputs.checks import adapter_problems, gpu_problems, locate_models
from megadistill.recipes.pipeline.inputs.model_pair import with_system_prompt
from megadistill.recipes.pipeline.inputs.prompting import as_trained
from megadistill.recipes.pipeline.inputs.request import PipelineRequest, pipeline_config
from megadistill.recipes.pipeline.inputs.tokenizer_checks import tokenizer_notes
from megadistill.recipes.pipeline.workspace.config_edits import config_text
from megadistill.recipes.pipeline.workspace.directory import Workspace
from megadistill.trainer.planning.estimate import GIB
from megadistill.trainer.planning.plan import show_plan

EXCERPT = 200
"""The characters that are shown of each end of a long message."""


def print_plan(kind: type[PipelineConfig], request: PipelineRequest) -> None:
    """Print the configs, the plan of each run and the rows. Raises `ValueError`."""
    with tempfile.TemporaryDirectory() as folder:
        previews = MergePreviews(Path(folder))
        with without_weights(previews.of):
            _print(_plan(pipeline_config(kind, request), Path(folder)))
        for adapter, merged in previews.written.items():
            size_gib = 2 * read_spec(merged).num_parameters / GIB
            say(
                f"\nThe adapter {adapter} is checked and merged when the work starts. In 16 bits, "
                f"that takes another {size_gib:.1f} GiB in {cache_dir()}."
            )


def _plan(config: PipelineConfig, folder: Path) -> Plan:
    locate_models(config)
    if problems := [*gpu_problems(config), *adapter_problems(config)]:
        raise ValueError(problems[0])
    if isinstance(config, RecoverConfig):
        config = as_trained(config, parent=folder)
    else:
        assert isinstance(config, SpecializeConfig)
        config = with_system_prompt(config)
    split = split_now(config, folder / "data")
    method = choose_method(config, split)
    plan = Plan(workspace=Workspace(config), given_base=config.base, split=split, method=method)
    check_dropped(plan)
    return plan


def _print(plan: Plan) -> None:
    stages = stages_of(plan)
    texts = {CAMPAIGN: config_text(campaign_tree(plan, stages), CAMPAIGN_COMMENT)}
    jobs = {}
    for stage in stages:
        if stage.tree is not None:
            tree = stage.tree()
            if stage.is_run:
                tree, jobs[stage.name] = with_layout(plan, tree)
            texts[stage.name] = config_text(tree, stage.comment)
    for name, text in texts.items():
        say(f"--- # {plan.workspace.config_file(name)}\n{text}")
    for name, job in jobs.items():
        say(f"The plan of the run `{name}`:")
        show_plan(job)
        file = plan.workspace.config_file(name)
        say(f"Any advice above applies to {file}, which the recipe writes when it starts.")
    say("")
    with suppress(ValueError):  # A dry run does not need the weights.
        say("\n".join(tokenizer_notes(plan.config)))
    for line in (*plan.warnings(), plan.config.intent_sentence, *_row_lines(plan)):
        say(line)


def _row_lines(plan: Plan) -> Iterator[str]:
    """Describe the split and the metric, and show one row as it was read."""
    if plan.corpus is not None:
        yield f"{plan.corpus.describe()} The first passage: {plan.corpus.passages[0].text!r:.400}"
        if plan.domain.test is None:
            yield "Without a file of your own test questions, the test will not measure knowledge."
    if (split := plan.split) is None:
        return
    tested = sum(rows.count for rows in split.tested)
    yield f"The domain has {split.train.count:,} training and {tested:,} test rows."
    if split.has_answers and split.metric is not None:
        yield f"Metric: {metric_title(split.metric)}."
    yield "One test row:"
    with split.test.path.open("rb") as stream:
        messages = json.loads(stream.readline())["messages"]
    for message in messages:
        text = repr(message.get("content") or message.get("tool_calls"))
        if len(text) > 2 * EXCERPT:
            text = f"{text[:EXCERPT]} [...] {text[-EXCERPT:]}"
        yield f"  {message['role']}: {text}"
