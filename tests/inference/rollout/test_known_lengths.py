"""The statistics of earlier response lengths."""

import random
from statistics import fmean

from megadistill.inference.rollout.pool.known_lengths import KnownLengths


def test_the_mean_and_the_maximum_follow_each_prompts_last_length():
    assert KnownLengths().mean_and_max() == (1, 1)
    generator = random.Random(0)
    expected = {"a": 99}
    lengths = KnownLengths(expected)
    for _ in range(100):
        prompt_id = generator.choice("abcde")
        lengths[prompt_id] = expected[prompt_id] = generator.randrange(9)
        assert lengths.mean_and_max() == (fmean(expected.values()), max(expected.values()))
    assert lengths == expected
