"""Functions of the token gaps: scores, gap-mass selection, importance weights and advantages.

Equation numbers refer to CaMOPD, arXiv:2605.27115. Shape suffixes: N samples, R response tokens.
"""

import math
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from megadistill.config.distillation import AdvantageConfig, ImportanceConfig
from megadistill.types import FloatArray

MASS_TOLERANCE = 1e-9
"""Relative tolerance of the prefix sum, so that rho = 0.8 keeps eight of ten equal scores."""


def mean_absolute_gap(gap_R: FloatArray) -> float:
    """Compute s_g of Eq. (6), (1/T) sum |Delta_t|, in float64."""
    return float(np.abs(gap_R.astype(np.float64)).mean())


def mean_positive_gap(gap_R: FloatArray) -> float:
    """Compute s_d of Eq. (7), (1/T) sum max(Delta_t, 0), in float64."""
    return float(np.maximum(gap_R.astype(np.float64), 0).mean())


def select_by_mass(scores_N: Sequence[float], mass: float) -> list[int]:
    """Return the indices of the fewest top scores that hold `mass` of the total score, Eq. (8).

    The result is in descending order of score, and ties go to the lower index. If all scores are
    zero, every index is returned, because there is no mass to select by.
    """
    scores = np.asarray(scores_N, dtype=np.float64)
    total = scores.sum()
    order = np.argsort(-scores, kind="stable")
    if total <= 0:
        return [int(index) for index in order]
    reached = np.cumsum(scores[order]) >= mass * total - MASS_TOLERANCE * total
    return [int(index) for index in order[: int(np.argmax(reached)) + 1]]


def importance_weights(
    student_logprobs_R: FloatArray, rollout_logprobs_R: FloatArray, config: ImportanceConfig
) -> tuple[FloatArray, FloatArray]:
    """Compute importance weights for tokens that were sampled from mu instead of pi.

    With the frozen ratio rho_t = pi / mu and the bounds [low, high], a token's weight is:

    - `mask`, `icepop`: rho_t within the bounds, else 0 (MiMo-V2-Flash Eq. 7-8).
    - `truncate`: rho_t clipped to the bounds (TIS).
    - `mis`: as `mask`, but 0 for the whole response if any rho_t < veto.
    - `sequence`: rho_t, or 0 for the whole response if the geometric mean is out of bounds.
    - `none`: 1.

    The default bounds come from slime's mismatch example, and those of `icepop` and `sequence` from
    NeMo RL.

    Returns the weights and a mask of the tokens that count toward the response length, both float32
    `[R]`. The mask is all ones, except that `mis` excludes the tokens that it drops.
    """
    difference = student_logprobs_R.astype(np.float64) - rollout_logprobs_R.astype(np.float64)
    ratio_R: npt.NDArray[np.float64] = np.exp(np.clip(difference, -60, 60))
    low, high = config.bounds
    inside_R = (ratio_R >= low) & (ratio_R <= high)
    counted_R = np.ones(len(ratio_R), dtype=np.float32)
    if config.kind == "none":
        return counted_R, counted_R
    if config.kind == "truncate":
        return np.clip(ratio_R, low, high).astype(np.float32), counted_R
    if config.kind == "sequence":
        mean = np.exp(difference.mean()) if len(difference) else 1.0
        return (ratio_R if low <= mean <= high else 0 * ratio_R).astype(np.float32), counted_R
    if config.kind == "mis":
        inside_R &= not (ratio_R < config.veto).any()
        counted_R = inside_R.astype(np.float32)
    return np.where(inside_R, ratio_R, 0.0).astype(np.float32), counted_R


def advantage(
    gap_R: FloatArray,
    config: AdvantageConfig,
    *,
    reference_gap_R: FloatArray | None = None,
    expected_gap_R: FloatArray | None = None,
) -> FloatArray:
    """Compute the float32 advantages A_t from the gaps Delta = log pi_T - log pi_student.

    The options apply in this order:

    - A proximal teacher replaces Delta with log(alpha e^Delta + 1 - alpha) (TROPD,
      arXiv:2607.04751).
    - Without a reference, A = lambda Delta. With one, A = lambda log(pi_T / pi_ref) -
      log(pi_student / pi_ref), which equals lambda Delta + (1 - lambda) `reference_gap_R`, where
      `reference_gap_R` is log pi_ref - log pi_student (G-OPD, arXiv:2602.12125).
    - `future` adds the mean A of all later tokens (MiniLLM, arXiv:2306.08543, section 2.2).
    - A baseline subtracts the expected gap, -KL(student || teacher) (vOPD, arXiv:2605.07865).
    - A floor f clips A from below at log(f / (1 - f)) (Relaxed OPD, arXiv:2603.11137).
    - `early` multiplies A by `early_weights` (IW-OPD, arXiv:2606.22600).
    """
    shaped_R = gap_R
    if (alpha := config.proximal) < 1:
        shaped_R = np.logaddexp(math.log(alpha) + gap_R.astype(np.float64), math.log1p(-alpha))
    if config.scale != 1:
        shaped_R = config.scale * shaped_R
    if reference_gap_R is not None:
        shaped_R = shaped_R + (1 - config.scale) * reference_gap_R
    if config.future:
        shaped_R = shaped_R + future_mean(shaped_R)
    if expected_gap_R is not None:
        shaped_R = shaped_R - expected_gap_R
    if config.floor is not None:
        shaped_R = np.maximum(shaped_R, log_odds(config.floor))
    if config.early:
        shaped_R = shaped_R * early_weights(shaped_R, config.early)
    return shaped_R.astype(np.float32)


def early_weights(advantage_R: FloatArray, gamma: float) -> FloatArray:
    """Compute IW-OPD's weights, 1 + gamma (1 - sum_{u<t} |A_u| / sum_u |A_u|), in float64."""
    size_R = np.abs(advantage_R.astype(np.float64))
    before_R = size_R.cumsum() - size_R
    weights_R: FloatArray = 1 + gamma * (1 - before_R / (size_R.sum() or 1.0))
    return weights_R


def future_mean(values_R: FloatArray) -> FloatArray:
    """Compute each token's mean over all later tokens, in float64. The last token gets 0."""
    sums_R = values_R[::-1].cumsum(dtype=np.float64)[::-1] - values_R
    counts_R = np.arange(len(values_R))[::-1]
    means_R: FloatArray = (sums_R * (counts_R > 0) / np.maximum(counts_R, 1)).astype(np.float32)
    return means_R


def log_odds(probability: float) -> float:
    """Return log(p / (1 - p)), which is Relaxed OPD's lower bound on the advantage."""
    return math.log(probability / (1 - probability))
