"""Writes the returned model, the report and `results.json`."""

import math
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from statistics import fmean

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.user_files import set_aside
from megadistill.config.credentials import hide_in_text
from megadistill.data.tokens.thoughts import split_thought
from megadistill.models.convert.model_card import CARD_FILE, TEXT_ONLY, is_multimodal
from megadistill.models.resolve import resolve_model
from megadistill.models.weights.adjusted import stopping_at_turn_end
from megadistill.recipes.fit.adapter_checks import ADAPTER_DIR
from megadistill.recipes.pipeline.inputs.prompting import PROMPTING, Prompting
from megadistill.recipes.pipeline.inputs.tokenizer_checks import tokenizer_notes
from megadistill.recipes.pipeline.report import figures
from megadistill.recipes.pipeline.report.abilities import ability_outcomes, ability_warnings
from megadistill.recipes.pipeline.report.conversations import (
    conversation_table,
    conversation_warnings,
)
from megadistill.recipes.pipeline.report.model_directory import place_model, remove_model
from megadistill.recipes.pipeline.report.outcome import (
    MANIFEST,
    MODEL_DIR,
    REPORT_FILE,
    RESULTS_FILE,
    Example,
    Outcome,
)
from megadistill.recipes.pipeline.report.refusals import (
    lost_refusals,
    refusal_caveats,
    refusal_warnings,
)
from megadistill.recipes.pipeline.report.results_card import results_card
from megadistill.recipes.pipeline.report.results_page import results_page
from megadistill.recipes.pipeline.report.verdict import Verdict, judge
from megadistill.recipes.pipeline.scores.findings import ADAPTER, Candidate, Findings
from megadistill.recipes.pipeline.workspace.directory import Workspace

NUM_EXAMPLES = 8
"""Number of general prompts, and of domain prompts, whose answers are shown."""
CUT_SHARE = 0.1
"""The share of unfinished thoughts above which the report mentions them."""
FAILED = "The benchmarks failed, and are left out. Run the same command again to retry them."
FLAWED = "It has flaws in conversations or abilities, which the warnings name."
UNTESTED = "This model has not been tested yet. Run the command that made it again to test it.\n"


def deliver(workspace: Workspace, findings: Findings) -> Outcome:
    """Write any `adapter/` and `model/`, then `report.html`, and last `results.json`.

    Calling it again refreshes them. Raises `ValueError` if that would delete the user's files.
    """
    root = workspace.root
    adapter = findings.tested.get(ADAPTER)
    _place_adapter(workspace, adapter.path if adapter else None)
    outcome = _outcome_of(workspace, findings)
    page = results_page(workspace.config, outcome)
    root.mkdir(mode=0o700, parents=True, exist_ok=True)
    if outcome.report.is_symlink() or not (root / RESULTS_FILE).exists():
        set_aside(outcome.report)  # It may be the user's own file.
    (root / RESULTS_FILE).unlink(missing_ok=True)
    card = results_card(workspace.config, outcome)
    _place_model(workspace, findings.tested[findings.returned].path, card)
    write_atomic(outcome.report, page)
    outcome.write(root)
    return outcome


def place_untested(workspace: Workspace, path: str) -> None:
    """Write `model/` if there is none yet, so that a failed test does not withhold it."""
    if not (workspace.root / MODEL_DIR).exists():
        _place_model(workspace, path, UNTESTED)


def restore(workspace: Workspace, outcome: Outcome) -> None:
    """Write a finished recipe's missing `model/` and `adapter/` again, if their sources exist."""
    paths = {one.name: one.path for one in outcome.candidates}
    for target in outcome.missing_dirs:
        is_adapter = target == outcome.adapter_dir
        path = paths.get(ADAPTER if is_adapter else outcome.returned or "")
        if not (path and any(Path(path).glob("*.safetensors"))):
            continue
        if is_adapter:
            _place_adapter(workspace, path)
        else:
            _place_model(workspace, path, results_card(workspace.config, outcome))


def _place_model(workspace: Workspace, path: str, card: str) -> None:
    source = stopping_at_turn_end(resolve_model(path), workspace.models)
    _place(workspace, source, workspace.root / MODEL_DIR, card)


def _place_adapter(workspace: Workspace, path: str | None) -> None:
    """Write `adapter/`, or remove an outdated one."""
    target = workspace.root / ADAPTER_DIR
    if path:
        source = Path(path)
        _place(workspace, source, target, (source / CARD_FILE).read_text(encoding="utf-8"))
    elif (target / MANIFEST).exists():
        remove_model(target)


def _place(workspace: Workspace, source: Path, target: Path, card: str) -> None:
    prompting = _prompting(workspace)
    place_model(source, target, card, prompting.system_prompt, prompting.message_pattern)


def _prompting(workspace: Workspace) -> Prompting:
    stored = workspace.decision(PROMPTING, Prompting)
    return stored or Prompting(system_prompt=workspace.config.system_prompt)


def _outcome_of(workspace: Workspace, findings: Findings) -> Outcome:
    series = figures.all_series(findings)
    returned = findings.returned
    base = findings.tested["base"].measurement
    specialist = findings.tested.get("specialist")
    warnings = [*figures.regressions(series, returned)]
    if specialist is not None:
        headlines = figures.recovery_headlines(series, returned)
        headlines |= figures.adapter_headlines(series, returned)
        warnings += figures.adapter_shortfalls(series, returned)
    else:
        headlines = figures.difference_headlines(series)
        warnings += figures.unconfirmed_gain(series["domain"], returned)
        warnings += figures.short_answers(series, returned)
    conversations = conversation_table(findings)
    abilities = {} if findings.abilities is None else ability_outcomes(findings.abilities)
    verdict = judge(findings, series, abilities)
    flaws = [*conversation_warnings(conversations, returned), *ability_warnings(abilities)]
    sentences = (lost_refusals(findings, abilities), verdict.text, FLAWED * bool(flaws))
    kept = 1 - findings.max_domain_drop
    return Outcome(
        command=findings.command,
        verdict=" ".join(filter(None, sentences)),
        passed=verdict.failure is None,
        model_dir=workspace.root / MODEL_DIR,
        report=workspace.root / REPORT_FILE,
        models={key: tested.label for key, tested in findings.tested.items()},
        returned=returned,
        featured=returned,
        metrics={name: one.metric for name, one in series.items()},
        headlines=headlines,
        abilities=abilities,
        conversations=conversations,
        warnings=(
            # The model card shows the warnings, so they quote no log.
            *(FAILED for _ in findings.failures),
            *filter(None, [findings.knowledge_warning]),
            *refusal_warnings(findings),
            *verdict.warnings,
            *warnings,
            *flaws,
        ),
        caveats=tuple(_caveats(workspace, findings)),
        choices=findings.choices,
        candidates=tuple(_candidates(findings, series, verdict)),
        min_domain_score=kept * specialist.measurement.domain_score
        if specialist
        else base.domain_score,
        examples=tuple(_examples(findings)),
        minutes=findings.minutes,
        failures=tuple(map(hide_in_text, findings.failures)),
        adapter_dir=workspace.root / ADAPTER_DIR if ADAPTER in findings.tested else None,
    )


def _caveats(workspace: Workspace, findings: Findings) -> Iterator[str]:
    prompting = _prompting(workspace)
    yield from (*prompting.usage_notes(), *prompting.warnings, *findings.caveats)
    if findings.metric_doubt and "specialist" not in findings.tested:
        yield findings.metric_doubt
    for model in findings.tested.values():
        answers = model.measurement.domain
        count = sum(not one.ended and split_thought(one.text).is_unfinished for one in answers)
        if count > CUT_SHARE * len(answers):
            yield (
                f"{model.label}: {count:,} of its {len(answers):,} domain answers score 0, because "
                "it was still thinking at the length limit. The setting thought_tokens raises it."
            )
    yield from refusal_caveats(findings.tested["base"].measurement)
    with suppress(ValueError):  # The results do not need the inputs, which may be gone by now.
        yield from tokenizer_notes(workspace.config)
    if is_multimodal(workspace.config.base):
        yield TEXT_ONLY


def _candidates(
    findings: Findings, series: Mapping[str, figures.MetricSeries], verdict: Verdict
) -> Iterator[Candidate]:
    kls = series[figures.GENERAL_KL].values if figures.GENERAL_KL in series else {}
    base = findings.tested["base"].measurement
    for key, tested in findings.tested.items():
        yield Candidate(
            name=key,
            label=tested.label,
            kind=key,
            path=tested.path,
            domain_score=tested.measurement.domain_score,
            general_kl=fmean(kls[key]) if key in kls else math.nan,
            ended_fraction=fmean(tested.measurement.ended),
            full_fraction=fmean(tested.measurement.full_answers(base)),
            rejection=verdict.failure if key == findings.returned else None,
        )


def _examples(findings: Findings) -> Iterator[Example]:
    """Yield the first rows. They are in a random order, so this is a fair sample."""
    measured = [tested.measurement for tested in findings.tested.values()]
    for kind in ("general", "domain"):
        columns = [one.general if kind == "general" else one.domain for one in measured]
        for answers in list(zip(*columns, strict=False))[:NUM_EXAMPLES]:
            yield Example(
                kind=kind,
                prompt=answers[0].prompt,
                reference=answers[-1].reference,
                answers=dict(zip(findings.tested, answers, strict=True)),
            )
