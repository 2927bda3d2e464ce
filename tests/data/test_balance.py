"""Rebalancing evens out the replicas' tokens with few moves."""

import numpy as np
import pytest

from megadistill.data.batching.balance import TOLERANCE, plan_moves
from megadistill.data.batching.packing import assign, assign_together


def loads_after(lengths, moves):
    loads = [0] * len(lengths)
    for owner, row in enumerate(lengths):
        for index, length in enumerate(row):
            loads[moves.get((owner, index), owner)] += length
    return loads


@pytest.mark.parametrize(
    ("lengths", "moves"),
    [
        ([[5, 9, 2]], {}),
        ([[], []], {}),
        ([[500, 501], [990]], {}),
        ([[90], [3, 4], []], {}),
        ([[50, 30, 20], [60]], {(0, 2): 1}),
        ([[8, 8], [5, 5]], {(0, 0): 1, (1, 0): 0}),
        # One of the two busy replicas could be relieved, but the step would take just as long.
        ([[5, 5], [5, 5], []], {}),
    ],
)
def test_only_moves_that_shorten_the_step_are_made(lengths, moves):
    assert plan_moves(lengths) == moves


@pytest.mark.parametrize("num_replicas", [2, 4, 40])
def test_a_selection_is_balanced_by_moving_little_more_than_the_excess(num_replicas):
    rng = np.random.default_rng(num_replicas)
    lengths = [
        np.minimum(rng.lognormal(8.6, 0.9, rng.integers(30, 90)), 32768).astype(int).tolist()
        for _ in range(num_replicas)
    ]
    moves = plan_moves(lengths)
    mean = sum(map(sum, lengths)) / num_replicas
    excess = sum(max(0, sum(row) - mean) for row in lengths)
    assert max(loads_after(lengths, moves)) <= (1 + TOLERANCE) * (mean + 1)
    assert 0 < sum(lengths[owner][index] for owner, index in moves) <= 1.1 * excess


def test_a_chunk_goes_to_the_replicas_that_hold_least():
    assert assign([9, 4, 3], 2, loads=[8, 0]) == [[1], [0, 2]]


def test_responses_to_one_prompt_stay_together_unless_they_exceed_a_share():
    assert assign_together([5, 5, 5, 5], "abba", 2, max_tokens=100) == [[0, 3], [1, 2]]
    assert assign_together([5, 5, 5, 5], "aaaa", 2, max_tokens=100) == [[0, 1], [2, 3]]
