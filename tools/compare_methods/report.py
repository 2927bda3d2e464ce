"""Summarizes the saved results as a table per domain, and as a plot of domain against general."""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import scipy.stats
from matplotlib.figure import Figure

from megadistill.common.utils.atomic import write_atomic
from megadistill.evaluate.report.stats import Array, Interval, bootstrap_means, interval
from tools.compare_methods.config import BASE, ROUTER, SPECIALIST, ComparisonConfig
from tools.compare_methods.results import GENERAL, Result

COLUMNS = {
    "Domain": ("domain",),
    "General": GENERAL,
    "Out of scope": ("out_of_scope",),
    "Next turn": ("next_turn",),
    "Probes": ("probes",),
    "IF-Eval": ("ifeval",),
    "Harmful refused": ("refusal",),
    "Harmless refused": ("over_refusal",),
}
"""A column -> the sections whose mean it shows."""

RIVALS = {"recover": ("replay", "camopd", "mopd", ROUTER), "specialize": ("sft", "raft")}
"""A default -> its baselines."""

MARKERS = {
    BASE: ("Base model", "ko"),
    SPECIALIST: ("Specialist", "ks"),
    ROUTER: ("Router", "C7D"),
    "recover": ("recover", "C3*"),
    "replay": ("SFT with replay", "C1o"),
    "camopd": ("CaMOPD", "C5^"),
    "mopd": ("Vanilla MOPD", "C6v"),
    "specialize": ("specialize", "C0*"),
    "sft": ("SFT", "C9o"),
    "raft": ("RAFT", "C2^"),
}
"""A method -> its name and format in the plot."""
CAPTION = (
    "The general score is the mean over off-topic requests, turns after a domain answer, and "
    "ability tests. Bars are 95% intervals."
)

Seeds = Sequence[Result]


def write_report(config: ComparisonConfig) -> str:
    """Write `tables.md` and `tradeoff.png` beside the results, and return the tables."""
    domains = {name: rows for name in config.domains if (rows := _saved(config, name))}
    if not domains:
        return f"{config.results} has no results yet."
    tables = (f"## {name.title()}\n\n" + "\n".join(table(rows)) for name, rows in domains.items())
    text = "\n\n".join(["# Test scores in percent, with 95% intervals", *tables])
    write_atomic(config.results / "tables.md", f"{text}\n")
    _plot(domains, config.results / "tradeoff.png")
    return text


def score(seeds: Seeds, sections: Sequence[str]) -> Interval:
    """Average sections with equal weights. The interval covers the items, and any seeds."""
    return interval(_values(seeds, sections), _weights(seeds, sections), seed=0, confidence=0.95)


def lead(first: Seeds, second: Seeds, sections: Sequence[str]) -> Interval:
    """Estimate the first method's lead on the same items, by resampling items and seeds."""
    arrays = [_values(first, sections), _values(second, sections)]
    weights_I = _weights(first, sections)
    degrees = len(first) + len(second) - 2  # A few seeds need Student's wider interval.
    stretch = scipy.stats.t.ppf(0.975, degrees) / scipy.stats.norm.ppf(0.975) if degrees else 1
    first_B, second_B = bootstrap_means(arrays, weights_I, seed=0, stretch=float(stretch))
    low, high = np.quantile(first_B - second_B, [0.025, 0.975])
    value = np.average(arrays[0].mean(0) - arrays[1].mean(0), weights=weights_I)
    return Interval(value=float(value), low=float(low), high=float(high))


def table(rows: Mapping[str, Seeds]) -> Iterator[str]:
    """Yield the lines of a domain's table, and any notes on it."""
    heads = ["Method", "Seeds", "Rate", "Minutes", "Steps", *COLUMNS]
    yield _line(heads)
    yield _line(["---"] * len(heads))
    for method, seeds in rows.items():
        rate = f"{seeds[0].rate:.1e}" if seeds[0].rate else ""
        costs = [_mean([one.minutes for one in seeds]), _mean([one.steps for one in seeds])]
        scores = (_cell(seeds, sections) for sections in COLUMNS.values())
        yield _line([method, str(len(seeds)) if rate else "", rate, *costs, *scores])
    yield from _leads(rows)
    for method, seeds in rows.items():
        if count := sum(one.is_withheld for one in seeds):
            yield f"\nIn {count} of its runs, {method} returned no model, so its closest is scored."
    if len({one.specialist for seeds in rows.values() for one in seeds} - {""}) > 1:
        yield "\nThe specialist was trained again between these runs, so their parents differ."
    yield from _processors(rows)


def _processors(rows: Mapping[str, Seeds]) -> Iterator[str]:
    """List the methods that were trained on each CPU, unless all had the same."""
    runs = [(method, one.processor) for method in rows for one in rows[method] if one.minutes]
    names = dict.fromkeys(processor for _, processor in runs)
    for name in names if len(names) > 1 else ():
        methods = ", ".join(dict.fromkeys(method for method, used in runs if used == name))
        yield f"\nTrained on {name or 'an unrecorded CPU'}: {methods}."


def _leads(rows: Mapping[str, Seeds]) -> Iterator[str]:
    pairs = [(ours, other) for ours in RIVALS for other in RIVALS[ours]]
    if pairs := [pair for pair in pairs if rows.keys() >= set(pair)]:
        yield "\n" + _line(["Paired difference", "Domain", "General"])
        yield _line(["---"] * 3)
    for ours, other in pairs:
        leads = (lead(rows[ours], rows[other], COLUMNS[name]) for name in ("Domain", "General"))
        yield _line([f"{ours} minus {other}", *map(_percent, leads)])


def _values(seeds: Seeds, sections: Sequence[str]) -> Array:
    return np.array([np.concatenate([one.values(name) for name in sections]) for one in seeds])


def _weights(seeds: Seeds, sections: Sequence[str]) -> Array:
    sizes = [len(seeds[0].values(section)) for section in sections]
    return np.repeat([1 / size for size in sizes], sizes)


def _saved(config: ComparisonConfig, domain: str) -> dict[str, Seeds]:
    rows: dict[str, Seeds] = {}
    for method in (BASE, SPECIALIST, ROUTER, *config.methods):
        files = (config.results / f"{method}-{domain}-s{seed}.json" for seed in config.seeds)
        if seeds := [Result.read(file) for file in files if file.exists()]:
            rows[method] = seeds
    return rows


def _cell(seeds: Seeds, sections: Sequence[str]) -> str:
    scored = [one for one in seeds if one.scores.keys() >= set(sections)]
    return _percent(score(scored, sections)) if scored else ""


def _percent(result: Interval) -> str:
    return f"{100 * result.value:z.0f} [{100 * result.low:z.0f}, {100 * result.high:z.0f}]"


def _mean(values: Sequence[float | None]) -> str:
    known = [value for value in values if value is not None]
    return f"{fmean(known):.0f}" if known else ""


def _line(cells: Sequence[str]) -> str:
    return f"| {' | '.join(cells)} |"


def _plot(domains: Mapping[str, Mapping[str, Seeds]], file: Path) -> None:
    figure = Figure(figsize=(4 * len(domains) + 2, 3.6), layout="constrained")
    handles: dict[str, Any] = {}
    for number, (name, rows) in enumerate(domains.items(), start=1):
        axes = figure.add_subplot(1, len(domains), number)
        axes.set(title=name.title(), xlabel="General score, %", ylabel="Domain score, %")
        for method, seeds in rows.items():
            x, y = score(seeds, GENERAL), score(seeds, COLUMNS["Domain"])
            label, style = MARKERS.get(method, (method, "X"))
            size = 13 if method in RIVALS else 6
            handles[label] = axes.errorbar(
                100 * x.value, 100 * y.value, _errors(y), _errors(x), style, elinewidth=0.7, ms=size
            )
    figure.legend(handles.values(), handles, loc="outside right center", frameon=False)
    figure.supxlabel(CAPTION, fontsize="small")
    figure.savefig(file, dpi=130)


def _errors(result: Interval) -> list[list[float]]:
    return [[100 * max(0, gap)] for gap in (result.value - result.low, result.high - result.value)]
