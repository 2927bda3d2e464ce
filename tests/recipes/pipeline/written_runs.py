"""Reads the rows of a pipeline's run with the trainer's own code."""

import logging
from unittest import TestCase

from megadistill.evaluate.heldout import answer_texts
from megadistill.models.tokenizers import load_teacher_views, load_tokenizer
from megadistill.trainer.pools import read_pools
from megadistill.trainer.preflight import check_heldout_sizes
from megadistill.trainer.template_check import check_templates


def trainer_pools(config):
    """Return a run's pools, and require that reading them loses no row and gives no warning."""
    tokenizer = load_tokenizer(config.student.path)
    with TestCase().assertNoLogs("megadistill", logging.WARNING):
        pools = read_pools(config, tokenizer)
    views = load_teacher_views(config, tokenizer)
    check_templates(config, tokenizer, pools, views)
    check_heldout_sizes(config, {name: len(pool.heldout) for name, pool in pools.items()})
    heldout = answer_texts(config.evaluate.answers, pools, tokenizer, views)
    assert all(span.num_scored for spans in heldout.values() for span in spans)
    for name, pool in pools.items():
        assert (pool.dropped, pool.num_shortened) == ({}, 0), name
        assert not (pool.train if name.endswith("_heldout") else pool.heldout), name
    return pools
