"""Finds the abilities that a specialist has lost, and later tests whether they are back."""

from collections.abc import Callable, Generator
from dataclasses import dataclass, replace
from pathlib import Path

from megadistill.config.pipelines import RecoverConfig
from megadistill.evaluate.abilities import ABILITIES
from megadistill.launch.runtime.processes import say
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.recipes.diagnose import table
from megadistill.recipes.diagnose.comparison import compare
from megadistill.recipes.diagnose.results import AbilityResult, Diagnosis
from megadistill.recipes.pipeline.hardware.machine import Machine
from megadistill.recipes.pipeline.mixture.ability_files import (
    load_templates,
    write_ability_rows,
    write_prompts,
)
from megadistill.recipes.pipeline.phases.probing import ProbeLimits, Probes, scores_of
from megadistill.recipes.pipeline.report.outcome import aligned
from megadistill.recipes.pipeline.scores.findings import AbilityScores, Choice
from megadistill.recipes.pipeline.setup.ability_rows import NO_ABILITIES, AbilityRows
from megadistill.recipes.pipeline.setup.context import Context
from megadistill.recipes.pipeline.stages.lengths import LENGTHS, Thoughts
from megadistill.recipes.pipeline.workspace.directory import Workspace
from megadistill.recipes.scheduler.phases import Phase

DECISION = "abilities"
TITLE = "Checking which abilities the specialist has lost"
CLEAR_DROP = 0.1
"""An ability gets prompts if it drops by this fraction of the base score, significantly or not."""
COUNTERWEIGHTS = {"tool_calls": "no_tool_calls", "refusal": "over_refusal"}
"""An ability -> the one whose prompts keep the model from overdoing it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AbilityPlan:
    """The ability settings of a recovery. By default, nothing is probed or added."""

    default_items: int = 0
    """The number of items in each probe, unless `probes` is set."""
    limits: ProbeLimits | None = None
    diagnosis: Diagnosis | None = None
    rows: AbilityRows = NO_ABILITIES


def reasoning_prompts(config: RecoverConfig, workspace: Workspace, machine: Machine) -> Path | None:
    """Write a few problems on which to measure the base model's thoughts, if that is needed."""
    is_probed = config.probes != 0 and config.enable_thinking is not False
    if not (is_probed or config.abilities) or workspace.has_decided(LENGTHS):
        return None
    may_think = config.enable_thinking is not False or "thinking" in (config.abilities or ())
    name = "thinking" if may_think else "arithmetic"
    path = workspace.data / "reasoning.jsonl"
    file, _ = write_prompts(
        machine, load_templates(machine), name, machine.defaults.length_rows, path
    )
    return file.path if file.count else None


def diagnose(
    config: RecoverConfig, context: Context, later_s: float | None
) -> Generator[Phase, None, Context]:
    """Probe both models, show the table, and add prompts for what the specialist has lost."""
    workspace = context.workspace
    if workspace.has_decided(DECISION):
        plan = _stored_plan(workspace)
        if plan.diagnosis is not None:  # Keep the diagnosis even if `probes` has changed.
            yield Phase(TITLE, [], 0.0, later_s)
    else:
        budgeted = Probes.budgeted(config, context)
        probes = budgeted.as_configured()
        diagnosis = None
        if probes.items:
            stage = probes.inputs_stage()
            seconds = probes.seconds(2)
            if later_s is not None:
                later_s = max(later_s - seconds, 0.0)
            yield Phase(TITLE, [stage], seconds, later_s)
            diagnosis = compare(*scores_of(stage), model_name="specialist")
        rows = write_ability_rows(workspace, context.machine, prompted(config, diagnosis))
        plan = AbilityPlan(
            default_items=budgeted.items, limits=probes.limits, diagnosis=diagnosis, rows=rows
        )
        workspace.store(DECISION, plan)
    probes = _probes(config, context)
    lines = [] if plan.diagnosis is None else _diagnosis_lines(plan.diagnosis)
    if not probes.items:
        lines.append(unchecked_caveat(config))
    if plan.rows.files:
        lines.append(f"Prompts are added for: {titles(plan.rows)}.")
    for line in (*lines, *plan.rows.caveats):
        say(f"  {line}")
    lengths = context.lengths
    if not plan.rows.files:  # Only the added prompts need room for these thoughts.
        lengths = replace(lengths, reasoning=Thoughts())
    return replace(context, lengths=lengths, abilities=plan.rows, probes_s=probes.seconds(1))


def prompted(config: RecoverConfig, diagnosis: Diagnosis | None) -> list[str]:
    """List the abilities that get prompts. A needless one costs only a little time."""
    names: set[str] = set(config.abilities or ())
    if config.abilities is None and diagnosis is not None:
        names = {name for name, result in diagnosis.abilities.items() if _has_dropped(result)}
        names |= {COUNTERWEIGHTS[name] for name in names & COUNTERWEIGHTS.keys()}
    return [name for name in ABILITIES if name in names - config.unprobed]


def is_any_lost(workspace: Workspace) -> bool:
    """Return whether the probes show a lost ability. Without probes, a named one counts."""
    plan = _stored_plan(workspace)
    return bool(plan.rows.files if plan.diagnosis is None else plan.diagnosis.lost)


def final_stages(
    config: RecoverConfig, context: Context, returned: str | None
) -> tuple[list[ShardedStage], Callable[[], AbilityScores | None]]:
    """Create the stages that probe the model at `returned`, and a function for the results."""
    probes = _probes(config, context)
    if not probes.items:
        return [], lambda: None
    inputs = probes.inputs_stage()  # It is done, unless `probes` changed or the GPUs shrank.
    own = [] if returned is None else [probes.stage("test-abilities", {"returned": returned})]

    def scores() -> AbilityScores:
        base, specialist = scores_of(inputs)
        return AbilityScores(
            base=base,
            specialist=specialist,
            returned=scores_of(own[0])[0] if own else None,
            prompted=tuple(file.name for file in context.abilities.files),
        )

    return (own if inputs.is_done else [inputs, *own]), scores


def unchecked_caveat(config: RecoverConfig) -> str:
    """Return the caveat that abilities were not checked, with the reason."""
    reason = "the work was planned without probes"
    if config.probes == 0:
        reason = "`probes` is 0"
    elif config.minutes is not None:
        reason = "the plan for the time budget has no room for probes"
    subject = "Apart from refusals, abilities" if config.refusals else "Refusals and abilities"
    return (
        f"{subject} such as tool calls, thinking and other languages were not checked, because "
        f"{reason}. They may still be lost. A rerun with probes=24 checks them, but trains "
        "nothing. To also recover them, use that setting with another --output."
    )


def prompt_choices(config: RecoverConfig, rows: AbilityRows) -> list[Choice]:
    """Describe the added prompts, if there are any."""
    if not rows.files:
        return []
    reason = "They were named in `abilities`."
    if config.abilities is None:
        reason = "The specialist's score on each has dropped, or it balances one that has."
    reason += " The prompts come from model-written templates, which the probes do not use."
    return [Choice(setting="Prompts for abilities", value=titles(rows), reason=reason)]


def titles(rows: AbilityRows) -> str:
    """List the abilities that have prompts."""
    return ", ".join(ABILITIES[file.name].title for file in rows.files)


def _has_dropped(result: AbilityResult) -> bool:
    if result.verdict in ("lost", "possible_loss"):
        return True
    if result.difference is None or result.base is None:
        return False
    # One item is never a clear drop.
    return -result.difference >= max(CLEAR_DROP * result.base, 2 / result.items) - 1e-9


def _diagnosis_lines(diagnosis: Diagnosis) -> list[str]:
    heads = ["Specialist" if head == "Model" else head for head in table.HEADS]
    rows = aligned([heads, *map(table.row, diagnosis.abilities.values())])
    return [*rows, *table.notes(diagnosis), table.headline(diagnosis)]


def _stored_plan(workspace: Workspace) -> AbilityPlan:
    return workspace.decision(DECISION, AbilityPlan) or AbilityPlan()


def _probes(config: RecoverConfig, context: Context) -> Probes:
    plan = _stored_plan(context.workspace)
    limits = plan.limits or ProbeLimits.of(context)
    return Probes(config, context, plan.default_items, limits).as_configured()
