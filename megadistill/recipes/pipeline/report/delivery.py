"""The last step of a pipeline: writes the returned model, the report and `results.json`."""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import chain
from pathlib import Path

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.user_files import set_aside
from megadistill.config.credentials import hide_in_text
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
from megadistill.recipes.pipeline.report.model_directory import MANIFEST, place_model, remove_model
from megadistill.recipes.pipeline.report.outcome import (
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
from megadistill.recipes.pipeline.scores.findings import Findings
from megadistill.recipes.pipeline.workspace.directory import Workspace

NUM_EXAMPLES = 8
"""Number of general prompts, and of domain prompts, whose answers are shown."""


def deliver(workspace: Workspace, findings: Findings) -> Outcome:
    """Write any `adapter/` and `model/`, then `report.html`, and last `results.json`.

    Calling it again refreshes them. Raises `ValueError` if that would delete the user's files.
    """
    root = workspace.root
    findings = _with_placed_adapter(workspace, findings)
    outcome = _outcome_of(workspace, findings)
    page = results_page(workspace.config, findings, outcome)
    root.mkdir(mode=0o700, parents=True, exist_ok=True)
    if outcome.report.is_symlink() or not (root / RESULTS_FILE).exists():
        set_aside(outcome.report)  # It may be the user's own file.
    (root / RESULTS_FILE).unlink(missing_ok=True)
    if findings.returned is None:
        remove_model(root / MODEL_DIR)
    else:
        source = resolve_model(findings.tested[findings.returned].path)
        source = stopping_at_turn_end(source, workspace.models)
        card = results_card(workspace.config, outcome)
        _place(workspace, source, root / MODEL_DIR, card)
    write_atomic(outcome.report, page)
    outcome.write(root)
    return outcome


def _with_placed_adapter(workspace: Workspace, findings: Findings) -> Findings:
    """Write `adapter/`, or remove an outdated one. A failure is recorded instead of raised."""
    target = workspace.root / ADAPTER_DIR
    try:
        if findings.adapter is not None:
            card = (findings.adapter / CARD_FILE).read_text(encoding="utf-8")
            _place(workspace, findings.adapter, target, card)
        elif (target / MANIFEST).exists():
            remove_model(target)
    except (ValueError, OSError) as error:
        failures = (*findings.failures, f"stage adapter failed: {error}")
        return replace(findings, adapter=None, failures=failures)
    return findings


def _place(workspace: Workspace, source: Path, target: Path, card: str) -> None:
    prompting = _prompting(workspace)
    place_model(source, target, card, prompting.system_prompt, prompting.message_pattern)


def _prompting(workspace: Workspace) -> Prompting:
    stored = workspace.decision(PROMPTING, Prompting)
    return stored or Prompting(system_prompt=workspace.config.system_prompt)


def _outcome_of(workspace: Workspace, findings: Findings) -> Outcome:
    series = figures.all_series(findings)
    featured = findings.returned or findings.closest or list(findings.tested)[-1]
    if findings.command == "recover":
        headlines = figures.recovery_headlines(series, featured)
        kept = headlines.get("domain_kept")
        warnings = figures.shortfalls(findings, series["domain"].metric, kept)
        if findings.candidate_split == "test":  # `findings.warnings` is about the same rows.
            warnings = iter(())
        headlines |= figures.adapter_headlines(series, featured)
    else:
        headlines = figures.difference_headlines(series)
        warnings = chain(
            figures.unconfirmed_gain(series["domain"], findings.returned),
            figures.short_answers(series, findings.returned),
        )
    conversations = conversation_table(findings)
    role = "closest" if findings.closest else "returned"
    abilities = {} if findings.abilities is None else ability_outcomes(findings.abilities, role)
    prompting = _prompting(workspace)
    caveats = list(prompting.usage_notes()) if findings.returned else []
    caveats += [*prompting.warnings, *findings.caveats]
    base = findings.tested["base"].measurement
    caveats += refusal_caveats(base)
    with suppress(ValueError):  # The results do not need the inputs, which may be gone by now.
        caveats += tokenizer_notes(workspace.config)
    caveats += [TEXT_ONLY] if is_multimodal(workspace.config.base) else []
    return Outcome(
        command=findings.command,
        verdict=" ".join(filter(None, (lost_refusals(findings, abilities), findings.verdict))),
        model_dir=None if findings.returned is None else workspace.root / MODEL_DIR,
        report=workspace.root / REPORT_FILE,
        models={key: tested.label for key, tested in findings.tested.items()},
        returned=findings.returned,
        featured=featured,
        metrics={name: one.metric for name, one in series.items()},
        headlines=headlines,
        abilities=abilities,
        conversations=conversations,
        warnings=(
            *_failure_warnings(findings),
            *refusal_warnings(findings),
            *findings.warnings,
            *(warnings if findings.split == "test" else ()),
            *figures.regressions(series, findings.returned),
            *figures.adapter_shortfalls(series, featured),
            *conversation_warnings(conversations, findings.returned or findings.closest),
            *ability_warnings(abilities, role),
        ),
        caveats=tuple(caveats),
        choices=findings.choices,
        candidates=tuple(replace(one, measurement=None) for one in findings.candidates),
        candidate_split=findings.candidate_split,
        min_domain_score=findings.min_domain_score,
        examples=tuple(_examples(findings)),
        minutes=findings.minutes,
        closest_dir=Path(findings.tested[featured].path) if findings.closest else None,
        split=findings.split,
        failures=tuple(map(hide_in_text, findings.failures)),
        adapter_dir=findings.adapter and workspace.root / ADAPTER_DIR,
    )


def _failure_warnings(findings: Findings) -> Iterator[str]:
    """Warn about failed stages. The model card shows these warnings, so they quote no log."""
    for failure in findings.failures:
        stage = " ".join(failure.split()[:2])  # Each one starts with "stage NAME".
        yield f"The {stage} failed, and is left out. Run the same command again to retry it."
    if findings.split != "test":
        yield (
            "The final test did not finish. The figures are from the validation rows, on which the "
            "model was chosen, so they may flatter it. Run the same command again to test it."
        )


def _examples(findings: Findings) -> Iterator[Example]:
    """Yield the first rows. They are in a random order, so this is a fair sample."""
    measured = [tested.measurement for tested in findings.tested.values()]
    for kind in ("general", "domain"):
        columns = [one.samples if kind == "general" else one.domain for one in measured]
        for answers in list(zip(*columns, strict=False))[:NUM_EXAMPLES]:
            yield Example(
                kind=kind,
                prompt=answers[0].prompt,
                reference=answers[-1].reference,
                answers=dict(zip(findings.tested, answers, strict=True)),
            )
