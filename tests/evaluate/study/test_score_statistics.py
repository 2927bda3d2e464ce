"""The paired comparisons of a study's benchmarks, against closed forms and simulated coverage."""

import numpy as np
import pytest

from megadistill.evaluate.study.score_statistics import (
    Sample,
    difference,
    lead_at_equal_domain_score,
    share,
)
from megadistill.evaluate.study.scores import BenchmarkScores


def sample(values):
    values_SI = np.atleast_2d(np.array(values, dtype=float))
    return Sample(values_SI=values_SI, weights_I=np.ones(values_SI.shape[1]))


def test_the_interval_of_a_difference_is_that_of_the_paired_standard_error():
    random = np.random.default_rng(0)
    difficulty_I = random.normal(0, 1, 400)
    gains_I = random.normal(0.3, 0.1, 400)
    interval = difference(sample(difficulty_I + gains_I), sample(difficulty_I))
    assert interval.value == pytest.approx(gains_I.mean())
    assert interval.high - interval.low == pytest.approx(2 * 1.96 * gains_I.std() / 20, rel=0.05)


def test_seeds_that_disagree_widen_the_interval():
    items_I = np.linspace(0, 1, 50)
    interval = difference(sample([items_I - 0.1, items_I, items_I + 0.4]), sample(items_I))
    assert interval.low < 0 < interval.value


def test_a_share_needs_a_gap_that_is_more_than_noise():
    zero = sample([0] * 30 + [1] * 10)
    halfway = share(sample([0] * 20 + [1] * 20), zero=zero, full=sample([0] * 10 + [1] * 30))
    assert halfway.low < halfway.value == 0.5 < halfway.high
    assert share(zero, zero=zero, full=sample([1] * 11 + [0] * 29)) is None
    assert share(zero, zero=zero, full=sample([0] * 40)) is None


def test_a_curve_is_read_where_it_first_reaches_the_domain_score():
    def point(general, domain):
        return sample([general] * 4), sample([domain] * 4)

    curve = [point(0.8, 0.1), point(0.4, 0.5), point(0.3, 0.2), point(0.1, 0.9)]
    equal, lead = lead_at_equal_domain_score(point(0.75, 0.2), curve)
    assert (equal.value, lead.value) == pytest.approx((0.7, 0.05))
    assert lead_at_equal_domain_score(point(0.75, 0.95), curve) is None
    assert lead_at_equal_domain_score(point(0.75, 0.05), curve) is None


def test_an_item_without_an_answer_in_one_seed_is_left_out_of_both_sides():
    fixed = {"title": "", "block": "general", "is_share": True, "higher_is_better": True}
    fixed |= {"items": "", "details": {}, "has_score": True, "remark": ""}
    seeds = [
        BenchmarkScores(values=[1, 1, 0], weights=weights, **fixed) for weights in (None, [1, 1, 0])
    ]
    assert difference(Sample.of(seeds), sample([0, 1, 1])).value == 0.5
