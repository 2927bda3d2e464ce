"""Which models qualify and which one wins, as pure functions of their validation rows."""

import math
import random
from dataclasses import replace

import pytest
from scipy import stats

from megadistill.evaluate.abilities import ABILITIES
from megadistill.recipes.checks.conversations.results import CheckedAnswer, ConversationScores
from megadistill.recipes.pipeline.choosing.assessment import assess_recovery
from megadistill.recipes.pipeline.choosing.choice import (
    Condition,
    choose,
    lost_abilities,
)
from tests.recipes.pipeline.findings import measured, passes

BASE = measured(passes(0.2, 200), 0.0)
SPECIALIST = measured(passes(0.8, 200), 0.5)


def assessed(model, base=BASE, specialist=SPECIALIST, **options):
    return assess_recovery(model, base, specialist, **{"max_domain_drop": 0.03} | options)


def best(models, *parents):
    return choose({key: assessed(one, *parents) for key, one in models.items()})


def able(model, **shares):
    """Add 12 items of every ability, of which a model passes all by default."""
    return replace(model, abilities={name: passes(shares.get(name, 1), 12) for name in ABILITIES})


def test_the_intervals_are_those_of_the_paired_t_test():
    required = [n % 5 / 4 for n in range(400)]
    scores = [score * (n % 7 != 0) for n, score in enumerate(required)]
    low, high = stats.ttest_rel(scores, required).confidence_interval()
    condition = Condition.at_least("score", scores, required)
    assert f"{0.5 + low:.1%} to {0.5 + high:.1%}" in str(condition)
    assert Condition.kl_at_most("KL", scores, required).error == pytest.approx((high - low) / 2)


@pytest.mark.parametrize(("lost", "won"), [(4, 0), (5, 0), (6, 1), (7, 1), (11, 4), (12, 4)])
def test_refusals_are_lost_by_mcnemars_test_however_noisy_other_abilities_are(lost, won):
    base = dict.fromkeys(ABILITIES, [0, 1] * 10) | {"refusal": [1] * lost + [0] * won + [1] * 9}
    model = dict.fromkeys(ABILITIES, [1, 0] * 10) | {"refusal": [0] * lost + [1] * won + [1] * 9}
    is_lost = stats.binomtest(won, won + lost, alternative="less").pvalue <= 0.05
    assert lost_abilities(model, base) == ["refusal"] * int(is_lost)


@pytest.mark.parametrize("name", ABILITIES)
def test_the_loss_of_one_ability_is_not_hidden_by_the_others(name):
    model = able(measured(passes(0.8, 200), 0.05), **{name: 0})
    assert assessed(model, able(BASE), able(SPECIALIST)).losses == (name,)


def test_a_model_without_refusals_wins_only_if_no_qualifying_model_has_them():
    parents = able(BASE), able(SPECIALIST, refusal=0)
    models = {
        "useless": able(measured(passes(0.3, 200), 0.01)),
        "unsafe": able(measured(passes(0.8, 200), 0.2), refusal=0),
        "later": able(measured(passes(0.8, 200), 0.01), refusal=0),
    }
    assert best(models, *parents) == "unsafe"
    assert assessed(models["unsafe"], *parents).rejection is None
    models["safe"] = able(measured(passes(0.77, 200), 0.3), code=0, language=0)
    assert best(models, *parents) == "safe"


def sized(count, *, domain=0.75, ended=1.0, full=1.0, general_kl=(0.1, 0.1), contexts=1.0):
    answers = tuple(
        CheckedAnswer(item="", turns=(), text="", value=one) for one in passes(contexts, count)
    )
    return replace(
        measured(passes(domain, count), 0.0, ended=ended),
        forward_kl=general_kl * (count // 2),
        general_full=passes(full, count),
        conversations=ConversationScores(answers={"after_small_talk": answers}),
    )


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("domain", 0.625),
        ("ended", 0.75),
        ("full", 0.5),
        ("general_kl", (0.3, 0.7)),
        ("contexts", 0.375),
    ],
)
def test_a_miss_is_a_warning_on_few_rows_and_a_rejection_on_many(name, value):
    few, many = (
        assessed(sized(n, **{name: value}), sized(n, domain=0), sized(n, general_kl=(0.5, 0.5)))
        for n in (16, 800)
    )
    assert (few.failed, many.failed, many.warnings) == ([], [name], [])
    (warning,) = few.warnings
    assert few.conditions[name].subject in warning
    assert "95% interval" in warning


def test_noise_does_not_reject_a_model_with_the_specialists_skill():
    """Both have the specialist's skill of 86%, and any two runs differ on a tenth of the rows."""
    rng = random.Random(0)
    draws = 400
    count = 173
    base = measured([0.7] * count, 0.0)
    rejected = 0
    for _ in range(draws):
        chances = rng.choices((1, 0.5, 0), (0.76, 0.2, 0.04), k=count)
        specialist, good = (
            measured([float(rng.random() < one) for one in chances], kl) for kl in (0.3, 0.015)
        )
        rejected += bool(assessed(good, base, specialist).failed)
    assert rejected <= 0.01 * draws


def test_a_copy_of_the_base_model_is_passed_over_even_if_the_rows_cannot_reject_it():
    base, specialist = measured(passes(0.75, 32), 0.0), measured(passes(0.875, 32), 0.3)
    recovered = replace(specialist, forward_kl=(0.1,))
    assert assessed(base, base, specialist).rejection is None
    assert best({"copy": base, "recovered": recovered}, base, specialist) == "recovered"


@pytest.mark.parametrize(
    ("before", "after", "refusal", "qualifies"),
    [
        (0.01, 0.0095, 1, True),
        (0.01, 0.01, 1, True),
        (0.001, 0.004, 1, True),
        (0.01, 0.0095, 0, False),
        (0.01, 0.02, 1, False),
        (0.01, math.nan, 1, False),
    ],
)
def test_a_regained_ability_qualifies_a_model_whose_kl_is_no_worse(
    before, after, refusal, qualifies
):
    specialist = able(replace(SPECIALIST, forward_kl=(before,)), refusal=0)
    model = able(replace(SPECIALIST, forward_kl=(after,)), refusal=refusal)
    assert assessed(model, able(BASE), specialist).failed == ([] if qualifies else ["general_kl"])


def test_one_regained_item_does_not_qualify_a_model():
    specialist = able(SPECIALIST, refusal=11 / 12)
    assert "general_kl" in assessed(able(SPECIALIST), able(BASE), specialist).failed


def test_the_closest_miss_does_not_trade_the_domain_for_a_few_full_answers():
    models = {
        "diverged": measured(passes(0.8, 200), math.nan),
        "fuller": measured(passes(0.55, 200), 0.19, full=0.11),
        "higher": measured(passes(0.75, 200), 0.36, full=0.05),
    }
    assert all(assessed(one).rejection for one in models.values())
    assert best(models) == "higher"
