"""Compares forgetting at equal learning: NLL gain on held-out answers against KL to the start.

Methods learn at different speeds, so their final steps are not comparable. Each run is therefore
also evaluated at the point where it first reached the largest gain that all runs reach.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise, product

import pandas as pd

from megadistill.common.metrics import read_metrics
from megadistill.evaluate.report.curves import measured_rows
from megadistill.evaluate.report.differences import labels
from megadistill.evaluate.report.groups import grouped
from megadistill.evaluate.report.plots import Curves, Point, Series
from megadistill.evaluate.report.stats import MeanWithCI, mean_with_ci
from megadistill.launch.rundir import RunDir

Trajectory = list[tuple[float, float]]
"""The (gain, cost) of each evaluation, starting from (0, initial cost)."""
HEADS = (
    "runs",
    "gain on",
    "KL on",
    "n",
    "NLL gain",
    "final KL",
    "equal gain",
    "KL at equal gain",
    "paired difference from first row",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class ForgettingCurve:
    """A group's gain on one set of held-out answers and its forgetting on one set of texts."""

    group: str
    num_runs: int
    likelihood: str
    """Name of the held-out answers."""
    divergence: str
    """Name of the held-out texts."""
    gain: MeanWithCI
    """Decrease of the negative log-likelihood from the first evaluation to the last."""
    cost: MeanWithCI
    """KL(teacher || student) at the last evaluation."""
    level: float | None
    """The largest gain that every run reached, or None if some run gained nothing."""
    cost_at_level: MeanWithCI | None
    difference: MeanWithCI | None
    """Difference of `cost_at_level` from the first group's, paired by seed."""


def forgetting_curves(runs: Sequence[RunDir]) -> list[ForgettingCurve]:
    """Compute each group's trade-off for every pair of held-out answers and held-out texts."""
    groups = grouped(runs)
    curves: list[ForgettingCurve] = []
    for likelihood, divergence in _pairs(runs):
        paths = {
            name: [(r.look_at_config().seed, path_of(r, likelihood, divergence)) for r in members]
            for name, members in groups.items()
        }
        all_paths = [path for members in paths.values() for _, path in members]
        level = min(max(gain for gain, _ in path) for path in all_paths)
        first: Mapping[int, float] | None = None
        for name, members in paths.items():
            costs = [(seed, cost_at(path, level)) for seed, path in members if level > 0]
            curves.append(
                ForgettingCurve(
                    group=name,
                    num_runs=len(members),
                    likelihood=likelihood,
                    divergence=divergence,
                    gain=mean_with_ci([path[-1][0] for _, path in members]),
                    cost=mean_with_ci([path[-1][1] for _, path in members]),
                    level=level if level > 0 else None,
                    cost_at_level=mean_with_ci([cost for _, cost in costs]) if costs else None,
                    difference=_difference(dict(costs), first) if first else None,
                )
            )
            first = first or dict(costs)
    return curves


def trade_table(curves: Sequence[ForgettingCurve]) -> pd.DataFrame:
    """Format the trade-offs for display."""
    rows = [
        (
            curve.group,
            curve.likelihood,
            curve.divergence,
            str(curve.num_runs),
            curve.gain.text,
            curve.cost.text,
            "-" if curve.level is None else f"{curve.level:.4f}",
            "-" if curve.cost_at_level is None else curve.cost_at_level.text,
            "-" if curve.difference is None else curve.difference.text,
        )
        for curve in curves
    ]
    return pd.DataFrame(rows, columns=HEADS)


def tradeoff_curves(runs: Sequence[RunDir]) -> list[Curves]:
    """Build plots of each run's cost against its gain, colored by group."""
    colors = {
        run.path: index for index, members in enumerate(grouped(runs).values()) for run in members
    }
    names = list(zip(labels(runs), runs, strict=True))
    return [
        Curves(
            title=f"KL to the {divergence} teacher vs. gain on {likelihood}, nats per token",
            series=[
                Series(
                    name,
                    [Point(*point) for point in path_of(run, likelihood, divergence)],
                    colors[run.path],
                )
                for name, run in names
            ],
            x="gain",
        )
        for likelihood, divergence in _pairs(runs)
    ]


def path_of(run: RunDir, likelihood: str, divergence: str) -> Trajectory:
    """Return a run's gain and cost at each evaluation."""
    keys = f"heldout/{likelihood}/nll", f"heldout/{divergence}/forward_kl"
    rows = [
        row
        for row in measured_rows(read_metrics(run.metrics_file))
        if all(key in row for key in keys)
    ]
    return [(rows[0][keys[0]] - row[keys[0]], row[keys[1]]) for row in rows]


def cost_at(path: Trajectory, level: float) -> float:
    """Interpolate the cost at the point where the gain first reaches `level`."""
    for (gain, cost), (next_gain, next_cost) in pairwise(path):
        if next_gain >= level:
            return cost + (next_cost - cost) * (level - gain) / (next_gain - gain)
    raise AssertionError("the level exceeds the run's largest gain")


def pareto_front(points: Iterable[tuple[float, float]]) -> list[tuple[float, float]]:
    """Return the Pareto-optimal points, where lower is better, sorted by their first coordinate."""
    front: list[tuple[float, float]] = []
    for point in sorted(points):
        if not front or point[1] < front[-1][1]:
            front.append(point)
    return front


def _difference(costs: Mapping[int, float], first: Mapping[int, float]) -> MeanWithCI | None:
    shared = [value - first[seed] for seed, value in costs.items() if seed in first]
    return mean_with_ci(shared) if shared else None


def _pairs(runs: Sequence[RunDir]) -> Iterable[tuple[str, str]]:
    """List the (answers, texts) pairs of held-out sets that every run measured."""
    rows = [measured_rows(read_metrics(run.metrics_file))[:1] for run in runs]
    keys = set.intersection(*({key for row in first for key in row} for first in rows))
    parts = [key.rpartition("/") for key in sorted(keys) if key.startswith("heldout/")]
    answers, texts = (
        [name.removeprefix("heldout/") for name, _, quantity in parts if quantity == wanted]
        for wanted in ("nll", "forward_kl")
    )
    return product(answers, texts)
