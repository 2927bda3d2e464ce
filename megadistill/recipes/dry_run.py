"""`--dry-run`, which prints a pipeline's plan without downloading or merging any weights."""

import tempfile
from pathlib import Path

from megadistill.common.locate import without_weights
from megadistill.config import cache_dir
from megadistill.config.pipelines import PipelineConfig, RecoverConfig, SpecializeConfig
from megadistill.launch.runtime.processes import say
from megadistill.models.architectures.families import read_spec
from megadistill.models.convert.peft_previews import MergePreviews
from megadistill.recipes.pipeline.inputs.checks import locate_models
from megadistill.recipes.pipeline.inputs.prompting import as_trained
from megadistill.recipes.pipeline.inputs.request import PipelineRequest, pipeline_config
from megadistill.recipes.pipeline.phases.documents import with_assumed_questions
from megadistill.recipes.pipeline.running import adapter_problems
from megadistill.recipes.recover.preview import describe_recovery
from megadistill.recipes.specialize.pipeline import with_system_prompt
from megadistill.recipes.specialize.preview import describe_specialization
from megadistill.trainer.planning.estimate import GIB


def print_plan(kind: type[PipelineConfig], request: PipelineRequest) -> None:
    """Print the plan. Raises `ValueError` if the work cannot run."""
    with tempfile.TemporaryDirectory() as folder:
        previews = MergePreviews(Path(folder))
        with without_weights(previews.of):
            for line in _plan_lines(pipeline_config(kind, request), Path(folder)):
                say(line)
        for adapter, merged in previews.written.items():
            size_gib = 2 * read_spec(merged).num_parameters / GIB
            say(
                f"\nThe adapter {adapter} is checked and merged when the work starts. In 16 bits, "
                f"that takes another {size_gib:.1f} GiB in {cache_dir()}."
            )


def _plan_lines(config: PipelineConfig, folder: Path) -> list[str]:
    locate_models(config)
    if problems := adapter_problems(config):
        raise ValueError(problems[0])
    if isinstance(config, RecoverConfig):
        with with_assumed_questions(config) as recovery:
            return describe_recovery(as_trained(recovery, parent=folder))
    assert isinstance(config, SpecializeConfig)
    with with_assumed_questions(config) as specialization:
        return describe_specialization(with_system_prompt(specialization))
