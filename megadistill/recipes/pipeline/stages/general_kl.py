"""A pipeline's general KL, which is an evaluation's `forward_kl` with the base model as teacher.

Where that cannot be computed, it is estimated from the log-probs of the sampled tokens alone. The
two have the same expected value, and all models in one directory are compared by the same one.
"""

import gc
import json
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from megadistill.common.utils.atomic import write_atomic
from megadistill.config.fields import added_setting
from megadistill.data.tokens.teacher_view import paired
from megadistill.evaluate.heldout import load_scorer, measure_texts, text_span
from megadistill.inference.model_argument import ModelArgument
from megadistill.launch.workflow.shards import Upstream, shard_function
from megadistill.recipes.pipeline.hardware.machine import Machine
from megadistill.recipes.pipeline.stages.measuring import (
    RESULT,
    ModelArguments,
    PromptEncoder,
    Prompts,
    read_responses,
)
from megadistill.recipes.pipeline.stages.shard_groups import run_group
from megadistill.recipes.pipeline.workspace.directory import Workspace

ESTIMATORS = "general-kl"
"""The name under which a directory stores its `KlEstimators`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class KlEstimators:
    """The estimators that are computed for every model. If both are, the first is reported."""

    full_vocabulary: bool
    sampled: bool


ONLY_SAMPLED = KlEstimators(full_vocabulary=False, sampled=True)


def choose_estimators(workspace: Workspace, machine: Machine) -> KlEstimators:
    """Choose the estimators. Once a model is measured, only a lack of memory changes them."""
    # On GPUs, the sampled estimate costs little, and keeps results usable on smaller GPUs.
    chosen = KlEstimators(full_vocabulary=True, sampled=machine.on_gpu)
    if workspace.has_output("measure"):
        chosen = workspace.decision(ESTIMATORS, KlEstimators) or chosen
    return chosen if machine.holds_two_models else ONLY_SAMPLED


class GeneralKlArguments(ModelArguments):
    """Arguments of the shard that compares one model with the base model."""

    base: ModelArgument
    general: Prompts
    base_general: Prompts | None = added_setting(None)
    """The same prompts as the base model sees them, if it has a persona."""
    base_answers: Upstream
    split: str
    """The name under which `base_answers` holds the answers to these prompts."""


@shard_function("pipelines.general_kl:measure_kl")
def measure_kl(directory: Path, arguments: GeneralKlArguments) -> None:
    """Write the full-vocabulary KL(base || model) on each general text."""
    run_group(directory, arguments, _measure_kl)


def _measure_kl(directory: Path, arguments: GeneralKlArguments) -> None:
    gc.collect()  # The previous shard's models have reference cycles.
    prompts = {"model": arguments.general, "base": arguments.base_general or arguments.general}
    answers = read_responses(arguments.base_answers)[arguments.split]
    models = {"model": arguments.model.served, "base": arguments.base.served}
    own_texts, base_texts = (
        PromptEncoder(model, arguments.date).with_responses(prompts[name].items(), answers)
        for name, model in models.items()
    )
    spans = [
        paired(text_span(*own), text_span(*base))
        for own, base in zip(own_texts, base_texts, strict=True)
    ]
    context = max(len(token_ids) for token_ids, _ in (*own_texts, *base_texts))
    with closing(load_scorer(models, context=context, gpu=arguments.gpu)) as scorer:
        values = measure_texts(scorer, "model", "base", spans)["forward_kl"]
    write_atomic(directory / RESULT, json.dumps(values.tolist()))


def read_kls(directory: Path) -> tuple[float, ...]:
    """Read the output of a finished `measure_kl` shard."""
    return tuple(json.loads((directory / RESULT).read_text()))
