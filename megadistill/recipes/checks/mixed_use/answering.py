"""Has a model do the mixed-use tasks, and shows whether it thinks about plain domain prompts."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from megadistill.data.tokens.thoughts import may_think
from megadistill.evaluate.local_models import prompt_ids
from megadistill.evaluate.protocol import Item
from megadistill.evaluate.respondent import Reply, Respondent
from megadistill.inference.call_format import shows_tools
from megadistill.recipes.checks.cases import Case, run_cases
from megadistill.recipes.checks.conversations.answering import STYLE_ROWS
from megadistill.recipes.checks.conversations.items import reference_of
from megadistill.recipes.checks.mixed_use import TASKS
from megadistill.recipes.checks.mixed_use.answer_key import AnswerKey
from megadistill.recipes.checks.mixed_use.items import (
    MixedItem,
    build_items,
    checkable_rows,
    with_thinking,
)
from megadistill.recipes.checks.mixed_use.results import MixedAnswer, MixedScores
from megadistill.recipes.checks.mixed_use.rules import is_thinking, judge
from megadistill.recipes.checks.mixed_use.sizes import MixedSizes
from megadistill.recipes.checks.suite import Suite

NO_RULE = "no rule can tell whether a reworded answer in this domain is right"


def check_mixed_use(model: Respondent, suite: Suite) -> MixedScores | None:
    """Run the mixed-use tasks, if the suite has any."""
    if (sizes := suite.plan.mixed) is None:
        return None
    thinks = _thinks(model, suite.rows[: sizes.rows], sizes.opening_tokens)
    scores = replace(_task_scores(model, suite, sizes), thinks=thinks)
    is_changed = "thinking" in suite.plan.intent.changed_abilities
    return scores.without_thinking() if is_changed else scores


def _task_scores(model: Respondent, suite: Suite, sizes: MixedSizes) -> MixedScores:
    rows = suite.rows[: max(STYLE_ROWS, sizes.rows)]
    key = AnswerKey((row.text, reference_of(row)) for row in rows)
    if not (checkable := checkable_rows(rows, key)):
        return MixedScores(obstacles=dict.fromkeys(TASKS, NO_RULE))
    tasks = build_items(checkable, key, suite.plan.split, sizes.rows)
    obstacles = {task: why for task in tasks if (why := _obstacle(model, task, tasks[task]))}
    truncated = []

    def judged(item: MixedItem, prompt: Item, reply: Reply) -> MixedAnswer:
        answer = judge(item, reply.text, key, ended=reply.ended)
        truncated.append(not answer.text and _has_thought(prompt, reply))
        return answer

    asked = [task for task in tasks if task not in obstacles and tasks[task]]
    hinted = asked if sizes.with_reference else []
    groups = {(task, "plain"): tasks[task] for task in asked}
    groups |= {(task, "hinted"): [item.with_hint() for item in tasks[task]] for task in hinted}
    cases = {
        name: [Case(item.prompt, sizes.max_tokens, partial(judged, item)) for item in group]
        for name, group in groups.items()
    }
    answers = run_cases(model, cases, sizes.thinking_tokens)
    notes = []
    if len(checkable) < len(rows):
        notes.append(
            f"The tasks draw on the {len(checkable)} of {len(rows)} rows that rules can judge."
        )
    if any(truncated):
        notes.append("Some answers to the tasks were truncated inside their thought, and fail.")
    return MixedScores(
        answers={task: answers[task, "plain"] for task in asked},
        hinted={task: answers[task, "hinted"] for task in hinted},
        obstacles=obstacles,
        notes=tuple(notes),
    )


def _obstacle(model: Respondent, task: str, items: Sequence[MixedItem]) -> str:
    if task == "tool" and not shows_tools(model.tokenizer):
        return "the chat template has no tools"
    if task == "thinking" and not may_think(model.tokenizer):
        return "the chat template has no thinking"
    prompts = [one.prompt for item in items for one in (item, item.with_hint())]
    return "" if model.can_read(prompts) else "the chat template or the tokenizer rejects it"


def _thinks(model: Respondent, rows: Sequence[Item], limit: int) -> dict[str, tuple[bool, ...]]:
    modes = {
        mode: [with_thinking(row, is_on=mode == "on") for row in rows] for mode in ("on", "off")
    }
    if not may_think(model.tokenizer) or not all(map(model.can_read, modes.values())):
        return {}
    on, off = (prompt_ids(group[0], model.tokenizer, None, model.date) for group in modes.values())
    if on == off:  # The template has no switch.
        del modes["off"]
    cases = {mode: [Case(item, limit, _has_thought) for item in modes[mode]] for mode in modes}
    return run_cases(model, cases, 0)


def _has_thought(_: Item, reply: Reply) -> bool:
    return is_thinking(reply.text, ended=reply.ended)
