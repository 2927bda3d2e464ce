"""The order of turns, with a simulated decoder that takes one time unit per step."""

import random

import pytest

from megadistill.inference.rollout.server.turn_queue import MIN_DELAY_STEPS, TurnQueue

SLOTS = 4


class Simulated:
    def __init__(self, name, lengths, latency, repeatable):
        self.name = name
        self.lengths = list(lengths)
        self.latency = latency
        self.is_repeatable = repeatable
        self.wait = 0
        self.is_open = False

    @property
    def is_ready(self):
        return self.wait <= 0

    def open(self):
        self.is_open = True
        self.wait = self.latency()


def simulate(lengths, latency, *, repeatable=True, max_open=16, queue=None):
    """Return the names that decode in each time unit, given each trajectory's turn lengths."""
    queue = queue or TurnQueue(SLOTS, max_open)
    players = [Simulated(name, turns, latency, repeatable) for name, turns in enumerate(lengths)]
    for player in players:
        queue.add(player)
    running = {}
    steps = []
    while any(player.lengths for player in players):
        while player := queue.pop(len(running)):
            assert player.is_open
            assert player.is_ready
            running[player] = player.lengths[0]
        assert len(running) <= SLOTS
        assert sum(player.is_open for player in players) <= max_open
        assert len(steps) < 100_000, "deadlock"
        decoding = [] if queue.is_stalled else list(running)
        steps.append([player.name for player in decoding])
        if decoding:
            queue.count_step()
        for player in players:
            player.wait -= 1
        for player in decoding:
            running[player] -= 1
            if not running[player]:
                del running[player]
                end_turn(queue, player)
    return steps


def end_turn(queue, player):
    player.lengths.pop(0)
    if player.lengths:
        player.wait = player.latency()
        queue.add_again(player)
    else:
        player.is_open = False
        queue.remove(player)


@pytest.mark.parametrize("seed", range(10))
def test_neither_timing_nor_an_earlier_batch_changes_what_is_decoded_together(seed):
    rng = random.Random(seed)
    lengths = [[rng.randint(1, 90) for _ in range(rng.randint(1, 4))] for _ in range(12)]
    max_open = rng.choice([1, 3, 6, 16])
    expected = simulate(lengths, lambda: 0, max_open=max_open)
    assert all(expected)
    used = TurnQueue(SLOTS, max_open)
    simulate([[500, 1]], lambda: 3, queue=used)
    steps = simulate(lengths, lambda: rng.randint(0, 120), max_open=max_open, queue=used)
    assert [step for step in steps if step] == expected


@pytest.mark.parametrize("repeatable", [True, False])
def test_others_use_the_slots_while_tools_run(repeatable):
    wait = 2 * MIN_DELAY_STEPS
    steps = simulate([[wait] * 3] * 2 * SLOTS, lambda: wait, repeatable=repeatable)
    assert [len(step) for step in steps] == [0] * wait + [SLOTS] * 6 * wait


def test_a_short_first_turn_does_not_stall_the_long_ones():
    steps = simulate([[1, 1]] + [[200, 200]] * 2, lambda: 100)
    assert all(steps[100:300])


def test_a_later_turn_goes_before_a_new_trajectory():
    steps = simulate([[1, 1]] * 2 * SLOTS, lambda: 0, repeatable=False)
    assert steps == [[0, 1, 2, 3], [0, 1, 2, 3], [4, 5, 6, 7], [4, 5, 6, 7]]


def test_the_limit_of_one_branch_does_not_hold_back_another():
    queue = TurnQueue(SLOTS, 4, {"browser": 1, "sums": 512})
    players = [Simulated(name, [1], lambda: 0, True) for name in ["browser"] * 2 + ["sums"] * 4]
    for player in players:
        queue.add(player, player.name)
    first = queue.pop(0)
    assert [player.is_open for player in players] == [True, False, True, True, True, False]
    end_turn(queue, first)
    queue.pop(0)
    assert [player.is_open for player in players] == [False, True, True, True, True, False]
