"""Has a model do the mixed-use tasks, and shows whether it thinks about plain domain prompts."""

from collections.abc import Sequence
from dataclasses import replace

from megadistill.evaluate.conversations import Split
from megadistill.evaluate.conversations.answering import STYLE_ROWS
from megadistill.evaluate.conversations.items import reference_of
from megadistill.evaluate.local_models import prompt_ids
from megadistill.evaluate.mixed_use import TASKS
from megadistill.evaluate.mixed_use.answer_key import AnswerKey
from megadistill.evaluate.mixed_use.items import (
    MixedItem,
    build_items,
    checkable_rows,
    with_thinking,
)
from megadistill.evaluate.mixed_use.results import MixedScores, TaskAnswers
from megadistill.evaluate.mixed_use.rules import is_thinking, judge
from megadistill.evaluate.mixed_use.sizes import MixedSizes
from megadistill.evaluate.protocol import Item
from megadistill.evaluate.respondent import Respondent
from megadistill.inference.call_format import shows_tools
from megadistill.inference.parts import WHOLE, Part
from megadistill.inference.thoughts import may_think

NO_RULE = "no rule can tell whether a reworded answer in this domain is right"


def run_mixed_use(
    model: Respondent, rows: Sequence[Item], split: Split, sizes: MixedSizes, part: Part = WHOLE
) -> MixedScores:
    """Measure a model on held-out rows with references."""
    # As in the probes, a model thinks only where an item or the user asks for it.
    model = replace(model, enable_thinking=bool(model.enable_thinking))
    rows = rows[: max(STYLE_ROWS, sizes.rows)]
    thinks = _thinks(model, rows[: sizes.rows], sizes.opening_tokens, part)
    key = AnswerKey((row.text, reference_of(row)) for row in rows)
    if not (checkable := checkable_rows(rows, key)):
        return MixedScores(obstacles=dict.fromkeys(TASKS, NO_RULE), thinks=thinks)
    tasks = build_items(checkable, key, split, sizes.rows)
    obstacles = {task: why for task in tasks if (why := _obstacle(model, task, tasks[task]))}
    items = [item for task in tasks if task not in obstacles for item in part.of(tasks[task])]
    hinted = [item.with_hint() for item in items] if sizes.with_reference else []
    questions = [(item.prompt, sizes.max_tokens) for item in items + hinted]
    replies = model.replies(questions, sizes.thinking_tokens)
    answers: TaskAnswers = {}
    references: TaskAnswers = {}
    num_cut = 0
    for number, (item, reply) in enumerate(zip(items + hinted, replies, strict=True)):
        answer = judge(item, reply.text, key, ended=reply.ended)
        group = answers if number < len(items) else references
        group[item.task] = (*group.get(item.task, ()), answer)
        num_cut += not answer.text and is_thinking(reply.text, ended=reply.ended)
    notes = []
    if len(checkable) < len(rows):
        notes.append(
            f"The tasks draw on the {len(checkable)} of {len(rows)} rows that rules can judge."
        )
    if num_cut:
        notes.append("Some answers to the tasks were truncated inside their thought, and fail.")
    return MixedScores(
        answers=answers, hinted=references, obstacles=obstacles, thinks=thinks, notes=tuple(notes)
    )


def _obstacle(model: Respondent, task: str, items: Sequence[MixedItem]) -> str:
    if task == "tool" and not shows_tools(model.tokenizer):
        return "the chat template has no tools"
    if task == "thinking" and not may_think(model.tokenizer):
        return "the chat template has no thinking"
    prompts = [one.prompt for item in items for one in (item, item.with_hint())]
    return "" if model.can_read(prompts) else "the chat template or the tokenizer rejects it"


def _thinks(
    model: Respondent, rows: Sequence[Item], limit: int, part: Part
) -> dict[str, tuple[bool, ...]]:
    modes = {
        mode: [with_thinking(row, is_on=mode == "on") for row in rows] for mode in ("on", "off")
    }
    if not may_think(model.tokenizer) or not all(map(model.can_read, modes.values())):
        return {}
    on, off = (prompt_ids(group[0], model.tokenizer, None, model.date) for group in modes.values())
    if on == off:  # The template has no switch.
        del modes["off"]
    questions = [(item, limit) for group in modes.values() for item in part.of(group)]
    flags = [is_thinking(one.text, ended=one.ended) for one in model.replies(questions, 0)]
    count = len(part.of(rows))
    return {mode: tuple(flags[n * count : (n + 1) * count]) for n, mode in enumerate(modes)}
