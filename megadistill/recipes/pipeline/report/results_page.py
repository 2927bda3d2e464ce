"""Renders a pipeline's `report.html`, a self-contained page. All values are HTML-escaped."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace

from megadistill.config.pipelines import PipelineConfig, RecoverConfig
from megadistill.evaluate.report.page import render
from megadistill.evaluate.report.plots import Spot, TradeOff
from megadistill.recipes.pipeline.choosing.scorers import CHECK_SCORERS
from megadistill.recipes.pipeline.report.outcome import Metric, Outcome
from megadistill.recipes.pipeline.scores.findings import Candidate, CandidateKind, Findings

STYLES: Mapping[CandidateKind, tuple[str, int, str, str]] = {
    "base": ("Input models", 5, "s", "■"),
    "specialist": ("Input models", 5, "s", "■"),
    "average": ("Weight averages, by the specialist's share", 0, "o", "●"),
    "fit": ("Fits", 1, "P", "✚"),
    "trial": ("Trials", 3, "^", "▲"),
    "checkpoint": ("Checkpoints", 2, "D", "◆"),
    "blend": ("Blends", 7, "v", "▼"),
    "raft": ("RAFT checkpoints", 2, "D", "◆"),
    "specialized": ("Checkpoints on the mixture", 0, "o", "●"),
    "mixed": ("Mixed-use models", 7, "v", "▼"),
    "sft": ("SFT checkpoints", 3, "^", "▲"),
}
"""Kind -> its legend entry, color number, matplotlib marker and the matching character."""
MAX_TEXT = 2000
"""Number of characters to show of a prompt or an answer."""
CLOSE_UP = 0.15
"""The close-up shows the candidates within this fraction of each axis of its center."""


def results_page(config: PipelineConfig, findings: Findings, outcome: Outcome) -> str:
    """Render the page."""
    spots = _spots(findings)
    kinds = {candidate.kind for candidate in findings.candidates}
    inputs = {"Base": config.base}
    if isinstance(config, RecoverConfig):
        inputs = {"Specialist": config.specialist, **inputs}
    values = {
        "name": config.root.name,
        "outcome": outcome,
        "inputs": inputs,
        "scales": {name: _scale(metric) for name, metric in outcome.metrics.items()},
        "candidates": list(zip(findings.candidates, spots, strict=True)),
        "checks": [
            scorer
            for scorer in CHECK_SCORERS
            if any(scorer.name in one.scores for one in findings.candidates)
        ],
        "charts": _charts(findings, spots),
        "legend": list(dict.fromkeys(style for kind, style in STYLES.items() if kind in kinds)),
        "excerpt": _excerpt,
    }
    return render("outcome.html", values)


def _scale(metric: Metric) -> float:
    """Return the value that fills the bar in a cell of the table."""
    figures = metric.figures.values()
    if any(figure.unit == "fraction" for figure in figures):
        return 1.0
    return max([1e-9, *(figure.high or 0.0 for figure in figures)])


def _excerpt(text: str) -> str:
    """Shorten a long text, keeping its end, where a prompt's question often is."""
    if len(text) <= MAX_TEXT:
        return text
    half = MAX_TEXT // 2
    return f"{text[:half]}\n[… {len(text) - MAX_TEXT:,} characters left out …]\n{text[-half:]}"


def _spots(findings: Findings) -> list[Spot]:
    """Place each candidate. Trained ones are numbered, because their labels are long."""
    returned = findings.tested[findings.returned].path if findings.returned else None
    spots = []
    number = 0
    for candidate in findings.candidates:
        if candidate.kind in ("base", "specialist"):
            tag = str(candidate.kind)
        elif candidate.kind == "average" and candidate.share is not None:
            tag = f"{100 * candidate.share:.3g}%"
        else:
            number += 1
            tag = str(number)
        _, colour, marker, _ = STYLES[candidate.kind]
        place = (candidate.general_kl, 100 * candidate.domain_score)
        spots.append(Spot(candidate.label, tag, *place, colour, marker, candidate.path == returned))
    return spots


def _charts(findings: Findings, spots: Sequence[Spot]) -> list[TradeOff]:
    """Plot all candidates and, if several are close together, a close-up of those."""
    spots = [spot for spot in spots if math.isfinite(spot.x + spot.y)]
    if not spots:
        return []
    limit = findings.min_domain_score
    whole = TradeOff(
        title="All candidates",
        x="General KL, nats per token (lower is better)",
        y="Domain score, %",
        spots=spots,
        curve=_curve(findings.candidates),
        minimum=None if limit is None else 100 * limit,
    )
    width = max(spot.x for spot in spots) - min(spot.x for spot in spots)
    height = max(spot.y for spot in spots) - min(spot.y for spot in spots)

    def neighbors(center: Spot) -> list[Spot]:
        return [
            spot
            for spot in spots
            if abs(spot.x - center.x) <= CLOSE_UP * width
            and abs(spot.y - center.y) <= CLOSE_UP * height
        ]

    crowd = max(map(neighbors, spots), key=len)
    if not 3 < len(crowd) < len(spots):
        return [whole]
    overview = [
        spot._replace(tag="") if spot in crowd and spot.tag.isdigit() else spot for spot in spots
    ]
    return [replace(whole, spots=overview), replace(whole, title="Close-up", spots=crowd)]


def _curve(candidates: Sequence[Candidate]) -> list[tuple[float, float]]:
    """Join the weight averages from the base model to the specialist."""
    if not any(candidate.kind == "average" for candidate in candidates):
        return []
    ends = {"base": 0.0, "specialist": 1.0}
    points = sorted(
        (ends.get(one.kind, one.share or 0.0), one.general_kl, 100 * one.domain_score)
        for one in candidates
        if one.kind in ("base", "average", "specialist") and math.isfinite(one.general_kl)
    )
    return [(x, y) for _, x, y in points]
