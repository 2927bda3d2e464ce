"""Renders a pipeline's `report.html`, a self-contained page. All values are HTML-escaped."""

from megadistill.config.pipelines import PipelineConfig, RecoverConfig
from megadistill.evaluate.report.page import render
from megadistill.recipes.pipeline.report.outcome import Metric, Outcome

MAX_TEXT = 2000
"""Number of characters to show of a prompt or an answer."""


def results_page(config: PipelineConfig, outcome: Outcome) -> str:
    """Render the page."""
    inputs = {"Base": config.base}
    if isinstance(config, RecoverConfig):
        inputs = {"Specialist": config.specialist, **inputs}
    values = {
        "name": config.root.name,
        "outcome": outcome,
        "inputs": inputs,
        "scales": {name: _scale(metric) for name, metric in outcome.metrics.items()},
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
