"""Arena-Hard's style control, which adjusts scores for answer length and Markdown usage.

The adjusted score is what a system would get if its style differed from the baseline's by the
average amount over all systems. One logistic (Bradley-Terry) regression over all systems predicts
each game outcome from the system and four style differences. Lengths are in characters, whereas the
leaderboard counts tokens.

Shape suffixes: E outcomes, K systems and style features, B bootstrap draws.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from scipy.special import expit

from megadistill.evaluate.report.stats import Array, Interval

FEATURES = ("length", "headers", "lists", "bold")
PREFIX = "style/"
DRAWS = 100
"""Number of bootstrap draws, as on the leaderboard."""
RIDGE = 1e-4
"""L2 penalty that keeps the coefficient finite for a system that wins every game."""
ITERATIONS = 50
_CODE = re.compile(r"```[^`]*```")
_MARKUP = (
    re.compile(r"^#{1,6}\s", re.MULTILINE),
    re.compile(r"^\s*(?:\d+\.|[-*+])\s", re.MULTILINE),
    re.compile(r"\*\*[^*\n]+\*\*|__[^_\n]+__"),
)


def style_of(answer: str, baseline: str) -> dict[str, float]:
    """Compute an answer's differences from the baseline in length and in markup densities."""
    length, *counts = _counts(answer)
    baseline_length, *baseline_counts = _counts(baseline)
    features = {FEATURES[0]: (length - baseline_length) / max(length + baseline_length, 1)}
    for name, count, baseline_count in zip(FEATURES[1:], counts, baseline_counts, strict=True):
        densities = count / (length + 1), baseline_count / (baseline_length + 1)
        features[name] = (densities[0] - densities[1]) / (sum(densities) + 1)
    return {f"{PREFIX}{name}": value for name, value in features.items()}


def _counts(text: str) -> list[int]:
    prose = _CODE.sub("", text)
    return [len(text), *(len(pattern.findall(prose)) for pattern in _MARKUP)]


def controlled(
    entries: Mapping[str, Sequence[tuple[float, Mapping[str, Any]]]], confidence: float
) -> dict[str, Interval]:
    """Estimate each system's style-controlled score against the baseline.

    `entries` maps each system to its (outcome, answer details) pairs. As on the leaderboard, the
    confidence interval comes from bootstrapping these pairs.
    """
    names = list(entries)
    if not names:
        return {}
    outcomes_E = np.array([value for name in names for value, _ in entries[name]])
    styles = [
        [details[f"{PREFIX}{feature}"] for feature in FEATURES]
        for name in names
        for _, details in entries[name]
    ]
    sizes = [len(entries[name]) for name in names]
    systems = np.repeat(np.eye(len(names)), sizes, axis=0)
    design_EK = np.concatenate([systems, _standardize(np.array(styles))], axis=1)
    rng = np.random.default_rng(0)
    draws = [
        fit(design_EK[indices], outcomes_E[indices])[: len(names)]
        for indices in rng.integers(len(outcomes_E), size=(DRAWS, len(outcomes_E)))
    ]
    scores_BK = expit(np.stack(draws))
    levels = [0.5, (1 - confidence) / 2, (1 + confidence) / 2]
    return {
        name: Interval(**dict(zip(("value", "low", "high"), quantiles, strict=True)))
        for name, quantiles in zip(names, np.quantile(scores_BK, levels, axis=0).T, strict=True)
    }


def fit(design_EK: Array, outcomes_E: Array) -> Array:
    """Fit the logistic regression with Newton's method and return its coefficients."""
    coefficients_K = np.zeros(design_EK.shape[1])
    ridge = RIDGE * np.eye(len(coefficients_K))
    for _ in range(ITERATIONS):
        probabilities_E = expit(design_EK @ coefficients_K)
        gradient = design_EK.T @ (probabilities_E - outcomes_E) + RIDGE * coefficients_K
        weights_E = probabilities_E * (1 - probabilities_E)
        step = np.linalg.solve((design_EK.T * weights_E) @ design_EK + ridge, gradient)
        coefficients_K -= step
        if np.abs(step).max() < 1e-9:
            break
    return coefficients_K


def _standardize(values: Array) -> Array:
    std = values.std(axis=0)
    standardized: Array = (values - values.mean(axis=0)) / np.where(std > 0, std, 1.0)
    return standardized
