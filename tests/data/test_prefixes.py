"""Shared prefixes: every token is still there for attention, and no prefix is computed twice."""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from megadistill.data.batching.packing import PackingRules, shares, unweighted
from megadistill.types import MicroBatch, TokenSpan
from tests.helpers.packing import micro_batches

RULES = PackingRules(max_tokens=1000, share_prefixes=True)
Ids = st.lists(st.sampled_from([1, 2, 256]), min_size=1, max_size=6)


def span(prompt: Sequence[int], response: Sequence[int]) -> TokenSpan:
    ids_N = np.array([*prompt, *response], dtype=np.int32)
    return TokenSpan(token_ids_N=ids_N, num_scored=len(response))


def packed(spans: Sequence[TokenSpan], rules: PackingRules) -> list[MicroBatch]:
    return micro_batches([unweighted(one) for one in spans], range(len(spans)), rules)


@given(st.lists(st.tuples(Ids, Ids), min_size=2, max_size=8), st.integers(1, 8))
def test_each_prefix_is_computed_once_and_stands_for_its_equals(
    texts: list[tuple[list[int], list[int]]], multiple: int
) -> None:
    spans = [span(*text) for text in texts]
    (plain,) = packed(spans, replace(RULES, share_prefixes=False))
    (batch,) = packed(spans, replace(RULES, multiple=multiple))
    assert batch.copies_A is not None
    assert batch.computed_T is not None
    prefixes = {tuple(prompt[:end]) for prompt, _ in texts for end in range(1, len(prompt))}
    needed = len(prefixes) + len(plain.rows_W)
    assert len(batch.token_ids_T) == needed + -needed % multiple
    assert batch.cu_seqlens[-1] == len(batch.copies_A)
    assert batch.cu_seqlens.diff().min() > 0
    copies_A = batch.copies_A[: len(plain.token_ids_T)]
    assert batch.token_ids_T[copies_A].equal(plain.token_ids_T)
    assert batch.position_ids_T[copies_A].equal(plain.position_ids_T)
    assert batch.computed_T[batch.rows_W].equal(plain.rows_W)
    seen = [(p + r)[:end] for p, r in texts for end in range(1, len(p + r))]
    assert [seen[original] for original in batch.computed_T[copies_A]] == seen


def test_a_prefix_ends_where_recorded_experts_differ() -> None:
    same = span([1, 2, 3, 4, 5], [6])
    spans = [
        replace(same, routing_NLE=np.array(experts, dtype=np.uint16).reshape(6, 1, 1))
        for experts in ([0, 1, 2, 3, 4, 5], [0, 1, 7, 3, 4, 5])
    ]
    (batch,) = packed(spans, replace(RULES, multiple=3))
    assert batch.routing_TLE is not None
    assert batch.token_ids_T.tolist() == [1, 2, 3, 4, 5, 3, 4, 5, 0]
    assert batch.routing_TLE.flatten().tolist() == [0, 1, 2, 3, 4, 7, 3, 4, -1]


def test_responses_to_a_prompt_are_packed_together_when_they_fit() -> None:
    spans = [span([prompt] * 4, [9, 9]) for prompt in (1, 1, 2, 3, 2, 3)]
    assert shares(spans, 3, RULES) == [[0, 1], [2, 4], [3, 5]]
    batches = packed(spans, replace(RULES, max_tokens=7))
    assert [batch.sample_ids for batch in batches] == [(0, 1), (2, 4), (3, 5)]
    assert len(packed(spans, replace(RULES, max_tokens=6))) == 6


def test_a_system_prompt_counts_once_until_its_copies_reach_their_limit() -> None:
    spans = [span([first] * 50 + [3 + n, 3], [9] * 4) for n in range(10) for first in (1, 2)]
    rules = replace(RULES, max_tokens=100)
    assert [batch.sample_ids for batch in packed(spans, rules)] == [
        tuple(range(0, 20, 2)),
        tuple(range(1, 20, 2)),
    ]
    assert len(packed(spans, replace(rules, max_copies=3))) == 4
    assert len(packed(spans, replace(rules, max_copies=1))) == 20


@given(st.lists(st.tuples(Ids, Ids, st.integers(0, 2)), max_size=12), st.integers(1, 30))
def test_no_micro_batch_of_several_sequences_exceeds_either_limit(texts, max_tokens) -> None:
    spans = []
    for prompt, response, expert in texts:
        routing_NLE = np.full((len(prompt + response), 1, 1), expert, dtype=np.uint16)
        spans.append(replace(span(prompt, response), routing_NLE=routing_NLE if expert else None))
    batches = packed(spans, replace(RULES, max_tokens=max_tokens, max_copies=2))
    assert sorted(i for batch in batches for i in batch.sample_ids) == [*range(len(spans))]
    for batch in (batch for batch in batches if len(batch.sample_ids) > 1):
        assert len(batch.token_ids_T) <= max_tokens
        assert len(batch.copies_A) <= 2 * max_tokens


def test_prompt_groups_are_split_to_balance_ranks() -> None:
    spans = [span([prompt] * 2, [9] * 20) for prompt in (1, 1, 2, 2, 3, 3)]
    assert [len(own) for own in shares(spans, 2, RULES)] == [3, 3]


def test_a_single_prompt_group_is_split_so_that_no_rank_is_idle() -> None:
    spans = [span([1, 2, 3], [response]) for response in range(4)]
    assert shares(spans, 2, RULES) == [[0, 1], [2, 3]]
