"""Writes a diagnosis as JSON and as a page, and prints its table."""

import json
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass
from functools import partial

from rich import box
from rich.table import Table

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.escaping import shell_word
from megadistill.common.utils.terminal import plain_console, plain_text
from megadistill.config.data import FileSource
from megadistill.config.diagnose import DiagnosisConfig
from megadistill.config.domain import DomainConfig
from megadistill.evaluate.abilities import ABILITIES, MAX_ITEMS, PROVENANCE
from megadistill.recipes.checks.conversations.results import ConversationScores
from megadistill.recipes.diagnose import table
from megadistill.recipes.diagnose.comparison import differences
from megadistill.recipes.diagnose.examples import Example, clearest, shortened
from megadistill.recipes.diagnose.mixed_table import REFERENCE
from megadistill.recipes.diagnose.results import AbilityResult, Diagnosis, ModelScores, ProbeScores

RESULTS_FILE = "results.json"
ANSWERS_FILE = "answers.jsonl"
PAGE_FILE = "report.html"
NUM_EXAMPLES = 3
MAX_ANSWER_CHARS = 600
TITLES = {"base": "Base", "model": "Model"}
STYLES = {"lost": "bold red", "possible_loss": "yellow", "kept": "green", "not_applicable": "dim"}


@dataclass(frozen=True, slots=True, kw_only=True)
class _Section:
    """The part of the page that shows one ability's answers."""

    result: AbilityResult
    description: str
    num_worse: int
    num_better: int
    examples: list[Example]


def write_report(
    config: DiagnosisConfig,
    diagnosis: Diagnosis,
    base: ModelScores,
    model: ModelScores,
    chats: Mapping[str, ConversationScores] | None = None,
) -> None:
    """Write every answer, the page, and last the results."""
    from megadistill.evaluate.report.page import render  # noqa: PLC0415 - slow to import

    lines = [
        json.dumps({"role": role, "ability": name, **asdict(answer)}, ensure_ascii=False) + "\n"
        for role, scores in (("base", base), ("model", model))
        for name, probe in scores.items()
        for answer in probe.answers
    ]
    lines += [
        json.dumps({"role": role, "check": name, **asdict(answer)}, ensure_ascii=False) + "\n"
        for role, scores in (chats or {}).items()
        for name, answers in scores.answers.items()
        for answer in answers
    ]
    lines += [
        json.dumps({"role": role, "task": task, **asdict(answer)}, ensure_ascii=False) + "\n"
        for name, scores in (chats or {}).items()
        if (mixed := scores.mixed_use)
        for role, tasks in ((name, mixed.answers), (REFERENCE, mixed.hinted))
        for task, answers in tasks.items()
        for answer in answers
    ]
    write_atomic(config.root / ANSWERS_FILE, "".join(lines))
    sections = [_section(diagnosis.abilities[n], base[n], model[n]) for n in diagnosis.applicable]
    sections.sort(key=lambda one: (one.result.verdict != "lost", one.result.difference))
    values = {
        "config": config,
        "diagnosis": diagnosis,
        "titles": TITLES,
        "texts": table,
        "sections": sections,
        "caveat": _caveat(diagnosis),
        "recovery": _recovery(config, diagnosis),
        "provenance": PROVENANCE,
        "shortened": partial(shortened, max_chars=MAX_ANSWER_CHARS),
    }
    write_atomic(config.root / PAGE_FILE, render("diagnosis.html", values))
    results = {
        "model": config.model,
        "base": config.base,
        "summary": table.headline(diagnosis),
        "intent": config.intent_sentence,
        "lost": diagnosis.lost,
        **asdict(diagnosis),
        "provenance": PROVENANCE,
    }
    write_atomic(config.root / RESULTS_FILE, json.dumps(results, indent=1) + "\n")


def print_report(config: DiagnosisConfig, diagnosis: Diagnosis) -> None:
    """Print the table, the conclusion and what to do next."""
    rows = Table(*table.HEADS, box=box.SIMPLE_HEAD, pad_edge=False, collapse_padding=True)
    for column in rows.columns[1:-1]:
        column.justify = "right"
    for result in diagnosis.abilities.values():
        rows.add_row(*map(plain_text, table.row(result)), style=STYLES.get(result.verdict))
    legend = f"Scores range from 0 to 100. {PROVENANCE}"
    lines = [*table.notes(diagnosis), legend] if diagnosis.abilities else []
    if chats := diagnosis.conversations:
        lines += ["", *chats.lines(TITLES), *chats.notes]
        if mixed := chats.mixed_use:
            lines += ["", *mixed.lines(TITLES), *mixed.notes]
    lines += ["", config.intent_sentence]
    lines += [table.headline(diagnosis), *diagnosis.warnings, *diagnosis.caveats]
    if caveat := _caveat(diagnosis):
        lines.append(caveat)
    lines.append(f"Answers before and after: {config.root / PAGE_FILE}")
    if command := _recovery(config, diagnosis):
        lines.append(f"To repair the model: {command}")
    console = plain_console()
    console.print(plain_text(f"\nModel: {config.model}\nBase: {config.base}"), soft_wrap=True)
    if diagnosis.abilities:
        console.print(rows)
    console.print(plain_text("\n".join(lines)), soft_wrap=True)


def _section(result: AbilityResult, base: ProbeScores, model: ProbeScores) -> _Section:
    changes = differences(base, model)
    return _Section(
        result=result,
        description=base.description,
        num_worse=sum(change < 0 for change in changes),
        num_better=sum(change > 0 for change in changes),
        examples=clearest(base, model, 1 if model.obstacle else NUM_EXAMPLES),
    )


def _caveat(diagnosis: Diagnosis) -> str:
    text = table.caveat(diagnosis)
    has_all = any(result.items >= MAX_ITEMS for result in diagnosis.abilities.values())
    return text if has_all or not text else f"{text} Raise --items to narrow the intervals."


def _recovery(config: DiagnosisConfig, diagnosis: Diagnosis) -> str:
    """Return the command that repairs the weights, if a built-in probe or check shows a loss."""
    lost = [diagnosis.abilities[name] for name in diagnosis.lost if name in ABILITIES]
    if all(result.p_value is None for result in lost) and not diagnosis.warnings:
        return ""
    domain = _domain_words(config.domain) if config.domain else ["--domain", "FILE"]
    words = [config.model, "--base", config.base, *domain]
    options = {
        "--system-prompt": config.system_prompt,
        "--prompt-format": config.prompt_format,
        "--scope": config.scope,
        "--changed-abilities": ",".join(config.changed_abilities) or None,
    }
    words += [word for flag, text in options.items() if text is not None for word in (flag, text)]
    if config.persona is not None:
        words.append(f"persona={json.dumps(config.persona, ensure_ascii=False)}")
    return f"megadistill recover {' '.join(map(shell_word, words))}"


def _domain_words(domain: DomainConfig) -> Iterator[str]:
    """Yield the arguments that give `recover` the same rows and metric."""
    flags = {"source": "--domain", "test": "--domain-test"}
    for key, value in domain.model_dump(mode="json", exclude_defaults=True).items():
        section = getattr(domain, key)
        if isinstance(section, FileSource):
            yield from (flags[key], section.path)
            for name in sorted(value.keys() - {"kind", "path"}):
                yield f"domain.{key}.{name}={json.dumps(value[name])}"
        else:
            complete = {"kind": section.kind, **value} if isinstance(value, dict) else value
            yield f"domain.{key}={json.dumps(complete)}"
