"""Completes an outcome with the keys that the same command gave in earlier releases.

A figure that was not computed has no value, and a note that says how to get it.
"""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from megadistill.pipelines.report.outcome import Figure, Headline, Metric, Outcome, Unit

IFEVAL = "ifeval"
NO_IFEVAL = "IF-Eval was not measured. To measure it, rerun the command with ifeval=64, or more."
NO_AVERAGE = (
    "No weight average was measured. To get one, run the command with another --output and without "
    "--minutes. The two models must have weights of the same shapes."
)
NOT_RECOVERED = "No recovered model was made. `verdict` and `failures` say why, and what to do."
NOT_SPECIALIZED = (
    "The {} model was not made. To make and compare the models sft, fit and raft, run the command "
    "with --method all and another --output."
)


def with_released_keys(outcome: Outcome, settings: Mapping[str, Any]) -> Outcome:
    """Add the missing models, IF-Eval and headlines. `settings` are those of the command."""
    omitted = {
        model: note
        for model, note in _released_models(outcome, settings.get("method", "auto")).items()
        if model not in outcome.models
    }
    metrics = dict(outcome.metrics)
    if IFEVAL not in metrics and settings.get(IFEVAL) != 0:
        figures = dict.fromkeys(outcome.models, _no_figure("fraction", NO_IFEVAL))
        metrics[IFEVAL] = Metric(
            title="IF-Eval", figures=figures, scope="0 prompts", meaning=NO_IFEVAL
        )
    metrics = {name: _with_models(metric, omitted) for name, metric in metrics.items()}
    outcome = replace(outcome, metrics=metrics, omitted=omitted)
    missing = _recovery_headlines if outcome.command == "recover" else _difference_headlines
    headlines = dict(outcome.headlines)
    for name, headline in missing(outcome):
        headlines.setdefault(name, headline)
    return replace(outcome, headlines=headlines)


def _released_models(outcome: Outcome, method: str) -> dict[str, str]:
    """Name the models that releases up to 0.5 made, each with the note for its absence."""
    if outcome.command == "recover":
        has_model = outcome.featured not in ("base", "specialist")
        return {"average": NO_AVERAGE if has_model else NOT_RECOVERED, "recovered": NOT_RECOVERED}
    models = ("sft", "fit", "raft") if method == "auto" else ()
    return {model: NOT_SPECIALIZED.format(model) for model in models}


def _no_figure(unit: Unit, note: str) -> Figure:
    return Figure(unit=unit, count=0, note=note)


def _unit(metric: Metric) -> Unit:
    return next(iter(metric.figures.values())).unit


def _with_models(metric: Metric, omitted: Mapping[str, str]) -> Metric:
    blanks = {model: _no_figure(_unit(metric), note) for model, note in omitted.items()}
    return replace(metric, figures={**metric.figures, **blanks})


def _recovery_headlines(outcome: Outcome) -> Iterator[tuple[str, Headline]]:
    """Yield the headlines of `recover` that lack a model or a measurement."""
    titles = {"gain_kept": "Gain over the base model kept", "domain_kept": "Domain score kept"}
    for name in ("general_kl", IFEVAL):
        if name in outcome.metrics:
            titles[f"{name}_regained"] = f"Lost ability regained: {outcome.metrics[name].title}"
    notes = {}
    if outcome.featured in ("base", "specialist"):
        notes = dict.fromkeys(titles, NOT_RECOVERED)
    elif IFEVAL in outcome.metrics and not outcome.metrics[IFEVAL].is_measured:
        notes = {f"{IFEVAL}_regained": NO_IFEVAL}
    for name, note in notes.items():
        yield name, Headline(title=titles[name], figure=_no_figure("ratio", note))


def _difference_headlines(outcome: Outcome) -> Iterator[tuple[str, Headline]]:
    """Yield the differences from SFT that lack a model or a measurement."""
    released = {*outcome.models, *outcome.omitted}
    for model, prefix, title in (("fit", "fit_", "Fit"), ("raft", "", "RAFT")):
        if not released >= {model, "sft"}:
            continue
        for name, metric in outcome.metrics.items():
            notes = [outcome.omitted[key] for key in (model, "sft") if key in outcome.omitted]
            if name == IFEVAL and not metric.is_measured:
                notes.append(NO_IFEVAL)
            if name == "ended" or not notes:
                continue
            unit: Unit = "nats_difference" if _unit(metric) == "nats" else "fraction_difference"
            headline = Headline(
                title=f"{title} minus SFT: {metric.title}", figure=_no_figure(unit, notes[0])
            )
            yield f"{prefix}{name}_difference", headline
