"""Reads the rows of a recipe's run with the trainer's own code."""

import json
import logging
from unittest import TestCase

from megadistill.models.tokenizers import load_teacher_views, load_tokenizer
from megadistill.trainer.pools import read_pools
from megadistill.trainer.template_check import check_templates


def trainer_pools(config):
    """Return a run's pools, and require that reading them loses no row and gives no warning."""
    tokenizer = load_tokenizer(config.student.path)
    with TestCase().assertNoLogs("megadistill", logging.WARNING):
        pools = read_pools(config, tokenizer)
    check_templates(config, tokenizer, pools, load_teacher_views(config, tokenizer))
    for name, pool in pools.items():
        assert (pool.dropped, pool.num_shortened, len(pool.heldout)) == ({}, 0, 0), name
    return pools


def rows_of(file):
    return [json.loads(line) for line in file.read_text().splitlines()]


def request_of(prompt):
    return prompt.messages[-1]["content"]


def modes_of(prompts):
    """Return the values that the prompts give to `enable_thinking`."""
    return {one.chat.variables.get("enable_thinking") for one in prompts}
