"""The phase in which the base model writes general prompts for distillation."""

import logging
from collections.abc import Generator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from megadistill.config.prompts import PromptsConfig
from megadistill.launch.workflow.phases import Phase, StageFailedError
from megadistill.launch.workflow.shards import KnownFile
from megadistill.pipelines.recover.prompts import general_prompts_config, prompts_file
from megadistill.pipelines.recover.recovery import Recovery
from megadistill.pipelines.recover.texts import NO_GENERATED_PROMPTS, prompts_choice
from megadistill.pipelines.steps import SAMPLE_PROMPTS
from megadistill.prepare.magpie import prompt_stages, read_summary

log = logging.getLogger(__name__)

FAILURE = "general-prompts-failure"


@dataclass(frozen=True, slots=True)
class Failure:
    """Why there are no prompts. It is stored, because later ones would change the runs' rows."""

    error: str


def generate_prompts(recovery: Recovery[Any], count: int) -> Generator[Phase, None, Path]:
    """Let the base model write `count` prompts, and return their file."""
    sampling = _config(recovery, count)
    yield recovery.timeline.phase(SAMPLE_PROMPTS, prompt_stages(sampling))
    return _reported_file(recovery, sampling)


def try_to_generate_prompts(
    recovery: Recovery[Any], count: int
) -> Generator[Phase, None, KnownFile | None]:
    """Do the same for runs that can do with the packaged prompts. Return None if it fails."""
    workspace = recovery.workspace
    phase = replace(recovery.timeline.phase(SAMPLE_PROMPTS, []), may_fail=True)
    if not workspace.has_decided(FAILURE):
        try:
            sampling = _config(recovery, count)
            phase = replace(phase, stages=prompt_stages(sampling))
        except ValueError as error:
            log.warning("%s\nThe work continues without generated prompts.", error)
            workspace.store(FAILURE, Failure(str(error)))
    try:
        yield phase  # Even without stages, so that the later phases keep their stored times.
    except StageFailedError as error:
        workspace.store(FAILURE, Failure(str(error)))
    if workspace.has_decided(FAILURE):
        recovery.caveats.append(NO_GENERATED_PROMPTS)
        return None
    return KnownFile.of(_reported_file(recovery, sampling))


def _config(recovery: Recovery[Any], count: int) -> PromptsConfig:
    context = recovery.context
    return general_prompts_config(
        recovery.config, context.workspace, context.machine, context.general, count
    )


def _reported_file(recovery: Recovery[Any], sampling: PromptsConfig) -> Path:
    summary = read_summary(sampling)
    recovery.choices.append(prompts_choice(summary.kept, sampling.num_candidates))
    recovery.caveats += [summary.warning] if summary.warning else []
    return prompts_file(sampling)
