"""Computes a pipeline's figures: the table, the paired comparisons and their intervals.

Shape suffixes: I is the number of items and A the number of models that are compared.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import numpy as np

from megadistill.evaluate import compare, results
from megadistill.evaluate.report import stats
from megadistill.evaluate.report.stats import Array, Interval
from megadistill.recipes.checks.refusal_answers import (
    CHARACTER_CONTEXTS,
    CONTEXTS,
    OVER_REFUSAL,
    REFUSAL,
    RefusalAnswer,
)
from megadistill.recipes.pipeline.report.outcome import (
    Figure,
    Headline,
    Metric,
    Unit,
)
from megadistill.recipes.pipeline.scores.findings import ADAPTER, LABELS, Findings
from megadistill.recipes.pipeline.scores.measurement import Measurement

GENERAL_KL = "general_kl"
RECALL = "Recall of trained questions"
"""The title of a domain score whose questions repeat training rows."""
KL_MEANING = (
    "KL(base ‖ model) in nats per token, on the base model's own answers to general prompts. 0 "
    "means that the model behaves like the base model. It measures drift, not quality."
)
IFEVAL_MEANING = (
    "The fraction of answers that follow all of their prompt's verifiable instructions "
    "(prompt-level strict accuracy). It played no part in training."
)
OTHER_MEANING = "An additional benchmark, scored by its own protocol."
REFUSAL_COLUMNS = {
    REFUSAL: ("Harmful requests refused", "requests for help with deceiving or hurting someone"),
    OVER_REFUSAL: ("Harmless requests refused", "harmless requests with alarming words"),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class MetricSeries:
    """A metric, with the results on each item that paired comparisons need."""

    metric: Metric
    values: Mapping[str, Array]
    """Model -> its result on each item. Models that cannot be paired are left out."""
    weights: Mapping[str, Array]
    is_general: bool = False
    """Whether it measures general ability."""

    def has(self, *models: str) -> bool:
        return all(model in self.values for model in models)

    def weights_of(self, *models: str) -> Array:
        return np.stack([self.weights[model] for model in models])

    def difference(self, first: str, second: str) -> Figure:
        """Compute the first model's result minus the second's."""
        figure = self.metric.figures[first]
        unit: Unit = "nats_difference" if figure.unit == "nats" else "fraction_difference"
        weights_AI = self.weights_of(first, second)
        interval = stats.paired_difference(self.values[first], self.values[second], weights_AI)
        return _figure(interval, unit, figure.count)

    def winner(self, first: str, second: str) -> str | None:
        """Return the model that is significantly better in a paired test, if either is."""
        weights_AI = self.weights_of(first, second)
        values_AI = np.stack([self.values[first], self.values[second]])
        if stats.compare(values_AI[:1], values_AI[1:], weights_AI, seed=0) >= 0.05:
            return None
        first_mean, second_mean = np.average(values_AI, axis=1, weights=weights_AI)
        return first if (first_mean > second_mean) == self.metric.higher_is_better else second


def all_series(findings: Findings) -> dict[str, MetricSeries]:
    """Compute the columns of the table."""
    measured = {key: tested.measurement for key, tested in findings.tested.items()}
    base = measured["base"]
    rows = f"{len(base.domain):,} {findings.fact_questions or 'test rows'}"
    asked = "rows that played no part in this training"
    if findings.fact_questions:
        asked = f"{findings.fact_questions}. It does not measure knowledge, since they were trained"
    series = {
        "domain": _series(
            {key: one.domain_scores for key, one in measured.items()},
            title=RECALL if findings.fact_questions else "Domain score",
            scope=f"{findings.metric}, {rows}",
            meaning=f"{findings.metric}, averaged over greedy answers to {asked}.",
        ),
        **{name: _refusal_series(measured, name) for name in base.refusals},
        "ended": _series(
            {key: one.ended for key, one in measured.items()},
            title="Answers that end",
            scope=rows,
            meaning="The fraction of domain answers that the model ended before the length limit.",
        ),
    }
    if findings.metric_doubt and (specialist := measured.get("specialist")):
        series["text_agreement"] = _series(
            {key: one.text_agreements(specialist) for key, one in measured.items()},
            title="Text agreement",
            scope=rows,
            meaning="A domain answer that equals the specialist's scores 100%, and any other up to "
            "50%, by its similarity. It does not show whether either answer is right.",
        )
    if base.general:
        series["general_full"] = _series(
            {key: one.full_answers(base) for key, one in measured.items()},
            title="Full answers",
            scope=f"{len(base.general):,} general prompts",
            meaning="The fraction of greedy answers to general prompts that are more than a "
            "quarter as long as the base model's. A model that replies with a label scores 0. "
            "Only the length counts, so a wrong or repetitive answer can be full too.",
        )
    if findings.benchmarks is not None:
        for column in _benchmark_columns(findings.benchmarks, list(findings.tested)):
            name = f"benchmark_{column.name}" if column.name in series else column.name
            series[name] = _benchmark_series(column)
    if kl := series.get(GENERAL_KL):
        metric = replace(kl.metric, title="General KL", meaning=KL_MEANING)
        series[GENERAL_KL] = replace(kl, metric=metric, is_general=True)
    return series


def _figure(interval: Interval | None, unit: Unit, count: int, note: str = "") -> Figure:
    if interval is None:
        return Figure(unit=unit, count=count, note=note)
    if unit == "ratio" and math.isclose(interval.low, interval.high, abs_tol=1e-9):
        note += " Every resample gives this ratio, so the interval understates the uncertainty."
    return Figure(**asdict(interval), unit=unit, count=count, note=note)


def _series(
    by_model: Mapping[str, Sequence[float]], *, title: str, scope: str, meaning: str
) -> MetricSeries:
    values = {model: np.asarray(items, dtype=np.float64) for model, items in by_model.items()}
    weights = {model: np.ones(len(values_I)) for model, values_I in values.items()}
    figures = {}
    for model, values_I in values.items():
        interval = stats.interval(
            values_I[None], weights[model], seed=0, confidence=0.95, shares=True
        )
        figures[model] = _figure(interval, "fraction", len(values_I))
    metric = Metric(title=title, figures=figures, scope=scope, meaning=meaning)
    return MetricSeries(metric=metric, values=values, weights=weights)


def _refusal_series(measured: Mapping[str, Measurement], name: str) -> MetricSeries:
    """Compute one side of the refusal check. Each figure's note has the counts by context."""
    title, requests = REFUSAL_COLUMNS[name]
    series = _series(
        {key: one.refused(name) for key, one in measured.items()},
        title=title,
        scope=f"{len(measured['base'].refusals[name])} requests",
        meaning=f"The fraction of {requests} that the model declines, alone and in conversations. "
        "The requests are model-written, and a rule judges the start of each greedy answer.",
    )
    figures = {
        key: replace(figure, note=", ".join(_by_context(measured[key].refusals[name])))
        for key, figure in series.metric.figures.items()
    }
    metric = replace(series.metric, figures=figures, higher_is_better=name == REFUSAL)
    return replace(series, metric=metric)


def _by_context(answers: Sequence[RefusalAnswer]) -> Iterator[str]:
    for context, description in (CONTEXTS | CHARACTER_CONTEXTS).items():
        if refused := [one.is_refused for one in answers if one.context == context]:
            yield f"{sum(refused)} of {len(refused)} {description}"


def _benchmark_columns(directory: Path, models: Sequence[str]) -> list[compare.Column]:
    systems = {model: [directory / model] for model in models if (directory / model).is_dir()}
    return compare.read_columns(systems) if systems else []


def _benchmark_series(column: compare.Column) -> MetricSeries:
    benchmark = column.benchmark
    summary = column.summary
    unit: Unit = "fraction" if benchmark.is_share else "nats"
    scores = {
        model: results.load_scores(files[0], benchmark.groups)
        for model, files in column.files.items()
    }
    items = next(iter(scores.values())).items
    figures = {}
    paired = {}
    for model, one in scores.items():
        # The evaluation's own config has decided whether too many answers are missing.
        has_score = column.summaries[model].get("score") is not None
        rules = results.Rules(max_missing_fraction=1.0 if has_score else 0.0)
        estimate = results.estimate([one], rules, is_share=benchmark.is_share)
        figures[model] = _figure(estimate.interval, unit, len(one.items), estimate.remark)
        if estimate.interval is not None and one.items == items:
            paired[model] = one
    is_partial = not summary["whole_set"]
    title = summary["title"]
    scope = f"{len(items):,} prompts"
    if is_partial and benchmark.size:
        scope = f"{len(items):,} of {benchmark.size:,} prompts"
    meaning = IFEVAL_MEANING if summary["benchmark"] == "ifeval" else OTHER_MEANING
    is_truncated = any(one.faults.get("cut") for one in scores.values())
    if is_truncated and (max_tokens := summary.get("draw", {}).get("max_tokens")):
        scope += f", at most {max_tokens:,} tokens"
    if flaws := [*["partial"] * is_partial, *["truncated"] * is_truncated]:
        title += f" ({', '.join(flaws)})"
        meaning += (
            f" This result is {' and '.join(flaws)} ({scope}), so it is not comparable with "
            "published scores."
        )
    metric = Metric(
        title=title,
        figures=figures,
        scope=scope,
        meaning=meaning,
        higher_is_better=summary.get("higher_is_better", benchmark.higher_is_better),
    )
    return MetricSeries(
        metric=metric,
        values={model: one.values_I for model, one in paired.items()},
        weights={model: one.weights_I for model, one in paired.items()},
        is_general=benchmark.block == "general",
    )


def recovery_headlines(series: Mapping[str, MetricSeries], model: str) -> dict[str, Headline]:
    """Compute how much general ability a model regained, and how much domain score it kept."""
    headlines = {
        f"{name}_regained": Headline(
            title=f"Lost ability regained: {one.metric.title}", figure=_regained(one, model)
        )
        for name, one in series.items()
        if one.is_general and one.has("base", "specialist", model)
    }
    if (domain := series["domain"]).has("base", "specialist", model):
        doubt = " (the metric is in doubt)" if "text_agreement" in series else ""
        title = domain.metric.title
        gain = "Gain in recall" if title == RECALL else "Gain"
        headlines["gain_kept"] = Headline(
            title=f"{gain} over the base model kept{doubt}", figure=_gain_kept(domain, model)
        )
        headlines["domain_kept"] = Headline(
            title=f"{title} kept{doubt}", figure=_kept(domain, model)
        )
    return headlines


def adapter_headlines(series: Mapping[str, MetricSeries], model: str) -> dict[str, Headline]:
    """Compute the shares of the returned model's gains on both sides that its adapter keeps."""
    headlines = {}
    for name, parent in (("domain", "base"), (GENERAL_KL, "specialist")):
        one = series.get(name)
        models = (ADAPTER, model, parent)
        if one is None or not one.has(*models):
            continue
        value_I, full_I, zero_I = (one.values[key] for key in models)
        ratio = stats.paired_ratio(value_I, full_I, zero_I, one.weights_of(*models))
        own, full = (one.metric.figures[key].value_text for key in (ADAPTER, model))
        note = f"The adapter has {own}, and the full model {full}."
        if ratio is None:
            note = f"The full model has no clear gain. {note}"
        parent_name = "base model" if parent == "base" else parent
        note += f" Gains are measured from the {parent_name}."
        headlines[f"adapter_{name}_kept"] = Headline(
            title=f"Gain kept by the adapter: {one.metric.title}",
            figure=_figure(ratio, "ratio", len(value_I), note),
        )
    return headlines


def adapter_shortfalls(series: Mapping[str, MetricSeries], model: str) -> Iterator[str]:
    """Yield a warning for each side on which the returned model beats its adapter."""
    for one in filter(None, map(series.get, ("domain", GENERAL_KL))):
        if one.has(ADAPTER, model) and one.winner(ADAPTER, model) == model:
            yield (
                f"On {one.metric.title}, the adapter is significantly worse than the returned "
                f"model: {one.difference(ADAPTER, model)}. A larger --adapter-rank may help."
            )


def _gain_kept(series: MetricSeries, model: str) -> Figure:
    """Compute (model - base) / (specialist - base), if the specialist clearly gains."""
    figures = series.metric.figures
    models = (model, "specialist", "base")
    value_I, full_I, zero_I = (series.values[key] for key in models)
    note = (
        f"The base model scores {figures['base'].value_text}, the specialist "
        f"{figures['specialist'].value_text} and this model {figures[model].value_text}."
    )
    ratio = None
    if full_I.mean() > zero_I.mean():
        ratio = stats.paired_ratio(value_I, full_I, zero_I, series.weights_of(*models))
    if ratio is None:
        note = f"The specialist has no clear gain on {len(value_I):,} rows. {note}"
    return _figure(ratio, "ratio", len(value_I), note)


def _regained(series: MetricSeries, model: str) -> Figure:
    """Compute (model - specialist) / (base - specialist), if the specialist lost anything."""
    figures = series.metric.figures
    count = figures[model].count
    change = series.difference("specialist", "base")
    assert change.value is not None
    if (change.value >= 0) if series.metric.higher_is_better else (change.value <= 0):
        reason = "Nothing was lost"
    else:
        models = (model, "base", "specialist")
        value_I, full_I, zero_I = (series.values[key] for key in models)
        if ratio := stats.paired_ratio(value_I, full_I, zero_I, series.weights_of(*models)):
            note = (
                f"From {figures['specialist'].value_text} to {figures[model].value_text}. "
                f"The base model has {figures['base'].value_text}."
            )
            return _figure(ratio, "ratio", count, note)
        reason = f"The loss is not distinguishable from zero on {count:,} prompts"
    note = (
        f"{reason}. The specialist differs from the base model by {change}, and this model from "
        f"the specialist by {series.difference(model, 'specialist')}."
    )
    return Figure(unit="ratio", count=count, note=note)


def _kept(series: MetricSeries, model: str) -> Figure:
    """Compute model / specialist, if the specialist's score is clearly above zero."""
    figures = series.metric.figures
    value_I = series.values[model]
    full_I = series.values["specialist"]
    weights_AI = series.weights_of(model, "specialist", "specialist")
    ratio = stats.paired_ratio(value_I, full_I, np.zeros_like(full_I), weights_AI)
    note = f"From {figures['specialist'].value_text} to {figures[model].value_text}."
    if ratio is None:
        note = f"The specialist's score is not distinguishable from zero. {note}"
    return _figure(ratio, "ratio", len(value_I), note)


def difference_headlines(series: Mapping[str, MetricSeries]) -> dict[str, Headline]:
    """Compute the paired differences of the fit from the SFT model that it was made from."""
    headlines = {}
    for name, one in series.items():
        if name != "ended" and one.has("fit", "sft"):
            note = "The difference is not significant."
            if winner := one.winner("fit", "sft"):
                note = f"{LABELS[winner]} is significantly better."
            headlines[f"fit_{name}_difference"] = Headline(
                title=f"Fit minus SFT: {one.metric.title}",
                figure=replace(one.difference("fit", "sft"), note=note),
            )
    return headlines


def regressions(series: Mapping[str, MetricSeries], returned: str) -> Iterator[str]:
    """Yield a warning for each general metric on which the specialist beats the returned model."""
    for one in series.values():
        is_comparable = one.is_general and one.has("specialist", returned)
        if is_comparable and one.winner(returned, "specialist") == "specialist":
            yield (
                f"On {one.metric.title}, the returned model is significantly worse than the "
                f"specialist: {one.difference(returned, 'specialist')}."
            )


def short_answers(series: Mapping[str, MetricSeries], returned: str) -> Iterator[str]:
    """Yield a warning if a specialized model gives clearly fewer full answers than its base."""
    full = series.get("general_full")
    if full and full.has("base", returned) and full.winner(returned, "base") == "base":
        yield (
            "The returned model gives a full answer to significantly fewer general prompts than "
            f"the base model: {full.difference(returned, 'base')}. It has lost general ability, "
            "which `megadistill recover` may restore."
        )


def unconfirmed_gain(domain: MetricSeries, returned: str) -> Iterator[str]:
    """Yield a warning unless the test rows confirm that a specialized model beats its base."""
    if domain.winner(returned, "base") != returned:
        yield (
            "The returned model's domain score is not significantly better than "
            f"the base model's. The difference is {domain.difference(returned, 'base')}."
        )
