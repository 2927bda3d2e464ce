"""Sizes a fit by a few answers of each model, since its files do not show whether it reasons."""

import logging
import statistics
from collections.abc import Sequence
from pathlib import Path

from megadistill.config.fit import FitConfig
from megadistill.models.architectures.families import read_spec
from megadistill.models.resolve import resolve_model
from megadistill.recipes.fit.answers import read_lengths, wordy_limit
from megadistill.recipes.fit.calibration import Calibration, choose_rows
from megadistill.recipes.fit.estimate import tokens_in_memory
from megadistill.recipes.fit.scratch import activation_limit, usable_memory
from megadistill.recipes.fit.sizes import (
    ANSWER_TOKENS,
    ROOM_FACTOR,
    reasoning_style,
    tokens_for_rows,
    wanted_tokens,
)

log = logging.getLogger(__name__)


def choose_sized_rows(
    config: FitConfig, sample: Calibration, outputs: Sequence[Path]
) -> Calibration:
    """Choose the rows of a fit, given the outputs of the shards that have answered `sample`."""
    gpu = config.gpus > 0
    specialists = list(config.specialists)
    reasoning_tokens = response_tokens = 0.0
    for number, answers in read_lengths(outputs).items():
        teacher = sample.teachers[number]
        lengths = [one.tokens for one in answers]
        style = reasoning_style(lengths, sum(one.thinks for one in answers), wordy_limit(teacher))
        if style is None:
            continue
        thoughts = [one.thought_tokens for one in answers]
        reasoning = statistics.fmean(thoughts if style == "thoughts" else lengths)
        log.info(
            "%s reasons for about %d tokens, so its answers are read.", teacher.path, reasoning
        )
        if 2 * sum(one.thought_tokens >= sample.answer_tokens for one in answers) > len(answers):
            log.warning(
                "%s: most of its thoughts have more than %d tokens, so the fit may not read their "
                "ends or the answers. Pass a larger --answer-tokens.",
                teacher.path,
                sample.answer_tokens,
            )
        reasoning_tokens = max(reasoning_tokens, reasoning)
        if number < len(specialists):
            specialists[number] = specialists[number].model_copy(update={"sample_answers": True})
        response_tokens = max(response_tokens, statistics.fmean(lengths))
    room = round(ROOM_FACTOR * reasoning_tokens)
    spec = read_spec(resolve_model(specialists[0].path))
    in_memory = tokens_in_memory(config, spec, activation_limit(usable_memory()))
    wanted = wanted_tokens(
        spec, gpu=gpu, thought_room=room, response_tokens=response_tokens, in_memory=in_memory
    )
    for teacher in sample.teachers[:-1]:
        wanted = max(wanted, tokens_for_rows(teacher.unanswered or teacher.rows, in_memory))
    sizes = {
        "specialists": specialists,
        "tokens": config.tokens or wanted,
        "answer_tokens": config.answer_tokens
        or min(ANSWER_TOKENS[gpu] + room, sample.answer_tokens),
    }
    rows = choose_rows(config.model_copy(update=sizes), in_pools=gpu or room > 0)
    log.info("Reading up to %s tokens per model.", f"{rows.tokens:,}")
    return rows
