"""Who samples what, by hand."""

from collections.abc import Sequence

import pytest

from megadistill.rollout import wire
from megadistill.rollout.released import PromptQueue, by_load, longest_first, round_robin


def requests(count: int) -> list[wire.Request]:
    return [wire.Request(id=index, token_ids=[1], seed=0, max_tokens=1) for index in range(count)]


def ids(hands: Sequence[Sequence[wire.Request]]) -> list[list[int]]:
    return [[request.id for request in hand] for hand in hands]


def drawn(queue: PromptQueue) -> list[int]:
    found = []
    while not queue.empty:
        found += [request.id for request in queue.next().requests]
    return found


def test_round_robin_gives_each_engine_every_nth_request() -> None:
    assert ids(round_robin(requests(5), 2)) == [[0, 2, 4], [1, 3]]


@pytest.mark.parametrize(
    ("lengths", "room", "hands", "rest"),
    [
        ([1, 1, 1, 1, 1], 2, [[0, 2], [1, 3]], [4]),
        ([9, 4, 3, 2, 1], 2, [[0, 3], [1, 2]], [4]),
        ([9, 4, 3, 2, 1], 3, [[0, 4], [1, 2, 3]], []),  # 10 tokens against 9
    ],
)
def test_a_prompt_goes_to_the_least_loaded_engine(
    lengths: list[float], room: int, hands: list[list[int]], rest: list[int]
) -> None:
    found, queue = by_load(requests(5), lengths, 2, room)
    assert (ids(found), drawn(queue)) == (hands, rest)


def test_requests_are_sorted_longest_first_within_each_step() -> None:
    assert longest_first([1, 3, 2, 9, 9, 10], 3) == [1, 2, 0, 5, 3, 4]


def test_the_queue_flags_its_last_request() -> None:
    queue = PromptQueue(requests(1))
    assert queue.next().last
    assert queue.next() == wire.More(requests=[], last=True)
