"""The model card of a pipeline's returned model.

Cards get published, so this one has the report's figures but no rows of data and no local paths.
"""

import re
from collections.abc import Iterator
from pathlib import Path

from huggingface_hub import EvalResult

from megadistill.common.locate import split_adapter_name
from megadistill.config.pipelines import PipelineConfig, RecoverConfig
from megadistill.models.convert.model_card import TEXT_ONLY, Origin, Table, model_card
from megadistill.recipes.pipeline.report.outcome import Figure, Outcome

METHODS = {
    "recovered": "A specialist that was brought closer to its base model on general prompts, with "
    "the aim of keeping its skill in its domain",
    "sft": "A base model after supervised fine-tuning (SFT)",
    "fit": "A base model after supervised fine-tuning (SFT), whose layers were then solved in "
    "closed form to act like the SFT model on its domain and like the base model elsewhere",
    "raft": "A base model fine-tuned with RAFT",
    "specialized": "A base model fine-tuned on its domain, while its own answers to general and "
    "harmful requests were distilled into it",
    "mixed": "A fine-tuned model that was also taught to use its domain in ordinary tasks",
}
_PATH = re.compile(r"(?<![\w:/.~)%])(?:~|\.\.?)?/(?:[^\s/]+/)*(?=[^\s/])")
"""The directories of a path that starts with `/`, `~/`, `./` or `../`."""


def results_card(config: PipelineConfig, outcome: Outcome) -> str:
    """Render the card of the returned model."""
    assert outcome.returned is not None
    bases = {"base": config.base}
    if isinstance(config, RecoverConfig):
        bases["specialist"] = config.specialist
    directories = sorted(_directories(config.model_dump(mode="json")), key=len, reverse=True)

    def public(text: str) -> str:
        for directory in directories:  # These may be relative or contain spaces.
            text = re.sub(rf"(?<![\w/]){re.escape(directory)}/", "", text)
        return _PATH.sub("", text)

    description = METHODS.get(outcome.returned, "A fine-tuned model")
    method = f"{description}. It was made with megadistill {outcome.command}."
    headlines = [(one.title, one.figure, one.figure.note) for one in outcome.headlines.values()]
    choices = [(one.setting, public(one.value), public(one.reason)) for one in outcome.choices]
    meanings = [f"{metric.title}: {metric.meaning}" for metric in outcome.metrics.values()]
    warnings = (text.partition(" Run the same command")[0] for text in outcome.warnings)
    mixed = outcome.conversations.mixed_use if outcome.conversations else None
    origin = Origin(
        name=config.root.name,
        method=" ".join([method, public(outcome.verdict), *map(public, warnings)]),
        bases={role: split_adapter_name(name)[0] for role, name in bases.items()},
        relation="finetune",
        tables={
            "Results": _results_table(outcome),
            "Paired comparisons": [("Comparison", "Estimate", "Note"), *headlines],
            "In conversations": _conversations_table(outcome),
            "A sample conversation": _sample_table(outcome),
            "Mixed use": mixed.rows(outcome.models) if mixed else [],
            "Abilities": outcome.ability_table,
            "Method": [("Setting", "Value", "Reason"), *choices],
        },
        notes={
            "In conversations": outcome.conversations.notes if outcome.conversations else (),
            "Mixed use": mixed.notes if mixed else (),
            "Results": [
                f"Brackets are 95% confidence intervals over the {outcome.split} items.",
                *meanings,
            ],
            "Abilities": list(map(public, outcome.ability_notes)),
            # Every card has a section of its own for TEXT_ONLY.
            "Caveats": [public(text) for text in outcome.caveats if text != TEXT_ONLY],
        },
        results=list(_index_entries(outcome, outcome.returned)),
    )
    return model_card(origin)


def _directories(tree: object, key: str = "") -> Iterator[str]:
    """Yield the parent directories of the local paths in a config."""
    if isinstance(tree, dict):
        for name, value in tree.items():
            yield from _directories(value, name)
    elif isinstance(tree, list):
        for value in tree:
            yield from _directories(value, key)
    elif key in ("path", "base", "specialist", "output") and Path(str(tree)).exists():
        parents = {Path(str(tree)).parent, Path(str(tree)).absolute().parent}
        yield from (str(parent) for parent in parents if parent.name)


def _results_table(outcome: Outcome) -> Table:
    metrics = outcome.metrics.values()
    rows = [["Model", *(f"{metric.title}: {metric.scope}" for metric in metrics)]]
    for key, label in outcome.models.items():
        name = f"{label} (this model)" if key == outcome.returned else label
        rows.append([name, *(_cell(metric.figures.get(key)) for metric in metrics)])
    return rows


def _conversations_table(outcome: Outcome) -> Table:
    if (chats := outcome.conversations) is None:
        return []
    rows = [["Figure", "Check", "Items", *(outcome.models[key] for key in chats.models)]]
    for heading, section in chats.sections.items():
        rows += [["" if number else heading, *row] for number, row in enumerate(section)]
    return rows


def _sample_table(outcome: Outcome) -> Table:
    if outcome.conversations is None or (sample := outcome.conversations.public_sample) is None:
        return []
    turns = [(role.capitalize(), text) for role, text in sample.turns]
    answer = sample.text if sample.ended else f"{sample.text} ..."
    return [("Speaker", "Text"), *turns, ("This model", answer)]


def _cell(figure: Figure | None) -> str:
    if figure is None:
        return "n/a"
    return f"{figure} ({figure.note})" if figure.note else str(figure)


def _index_entries(outcome: Outcome, model: str) -> Iterator[EvalResult]:
    """Yield the model's scores, in percent or nats, for the Hub's `model-index`."""
    for name, metric in outcome.metrics.items():
        figure = metric.figures.get(model)
        if figure is None or figure.value is None:
            continue
        factor = 100 if figure.unit == "fraction" else 1
        bounds = {"low_95": figure.low, "high_95": figure.high}
        arguments = {key: round(factor * x, 4) for key, x in bounds.items() if x is not None}
        yield EvalResult(
            task_type="text-generation",
            dataset_type="google/IFEval" if name == "ifeval" else name,
            dataset_name=f"{metric.title}: {metric.scope}",
            metric_type=name,
            metric_name=metric.title,
            metric_value=round(factor * figure.value, 4),
            metric_args={**arguments, "items": figure.count},
        )
