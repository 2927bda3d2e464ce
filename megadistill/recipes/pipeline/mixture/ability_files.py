"""Writes the prompts for lost abilities, without those that a model cannot read in full."""

import random
from collections import Counter
from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any

from megadistill.common.utils.json_files import write_json_lines
from megadistill.config.data import DataConfig, FileSource
from megadistill.config.pipelines import RecoverConfig
from megadistill.data.examples import PROMPT_TOO_LONG, RecordExamples, Settings, read_examples
from megadistill.data.records import last_question
from megadistill.data.sources import source_records
from megadistill.data.tokens.template import ChatTemplate, template_of
from megadistill.evaluate.abilities import ABILITIES
from megadistill.evaluate.protocol import Item
from megadistill.models.tokenizers import load_tokenizer
from megadistill.recipes.fit.sizes import PROMPT_TOKENS
from megadistill.recipes.pipeline.hardware.machine import Machine
from megadistill.recipes.pipeline.inputs.domain_items import TokenCounts
from megadistill.recipes.pipeline.setup.ability_rows import AbilityFile, AbilityRows
from megadistill.recipes.pipeline.workspace.directory import Workspace
from megadistill.recipes.prompts.abilities import ability_prompts
from megadistill.recipes.prompts.abilities.rules import ability_items
from megadistill.recipes.prompts.contexts.modes import mode_variables

NO_RULE: dict[str, Any] = {"checks": {}, "prefix_checks": {}}
ROWS = {False: 256, True: 1024}
"""The prompts for one ability, by whether the pipeline has GPUs."""
ROW_FACTORS = {"tool_calls": 3, "language": 3, "thinking": 3, "long_context": 0.5}
"""The factor on that number. Training draws the abilities' prompts in these proportions."""
CONTEXT_SHARE = 0.75
"""The length of a long context as a fraction of the limit, since tokenizers differ."""


def write_ability_rows(
    workspace: Workspace, machine: Machine, names: Sequence[str], rows: int | None = None
) -> AbilityRows:
    """Write `data/ability_NAME.jsonl` for each ability, with a caveat if prompts are left out."""
    files = []
    templates = load_templates(machine) if names else []
    caveats = []
    for name in names:
        count = round((rows or ROWS[machine.on_gpu]) * ROW_FACTORS.get(name, 1))
        path = workspace.data / f"ability_{name}.jsonl"
        file, problems = write_prompts(machine, templates, name, count, path)
        if file.count:
            files.append(file)
        if problems:
            caveats.append(
                f"{ABILITIES[name].title}: {problems.total():,} of its "
                f"{problems.total() + file.count:,} added prompts are left out, because "
                f"{', or '.join(problems)}."
            )
    return AbilityRows(tuple(files), tuple(caveats))


def load_templates(machine: Machine) -> list[ChatTemplate]:
    """Load the chat templates of the specialist and the base model. `specialize` has only one."""
    config = machine.config
    specialist = config.specialist if isinstance(config, RecoverConfig) else config.base
    return [_template(model, config.output) for model in (specialist, config.base)]


@lru_cache(maxsize=2)
def _template(model: str, output: str) -> ChatTemplate:
    """Load a template once for the pipeline in `output`, whose planning asks for it many times."""
    return template_of(load_tokenizer(model))


def write_prompts(
    machine: Machine, templates: Sequence[ChatTemplate], name: str, count: int, path: Path
) -> tuple[AbilityFile, Counter[str]]:
    """Write up to `count` prompts for an ability. Also count those left out, by reason."""
    config = machine.config
    limit = _prompt_limit(machine)
    context_tokens = round(CONTEXT_SHARE * limit)
    rows = ability_prompts(name, count, seed=config.seed, context_tokens=context_tokens)
    rows = [row | {"messages": list(map(_as_context, row["messages"]))} for row in rows]
    if ABILITIES[name].needs_thinking:  # Some templates think only when asked to.
        rows = [_in_mode(row, thinks=True) for row in rows]
    elif config.enable_thinking is None:
        # The probes turn thinking off, while a template may think by default. Cover both modes.
        rng = random.Random(config.seed)
        rows = [_in_mode(row, thinks=False) if rng.getrandbits(1) else row for row in rows]
    write_json_lines(path, rows)
    records = list(source_records(FileSource(path=str(path))))
    data = DataConfig(
        pools={}, max_prompt_tokens=limit, enable_thinking=config.enable_thinking, date=config.date
    )
    settings = Settings(data=data, turns="last", needs_answers=False, max_answered=None)
    by_specialist, by_base = (list(read_examples(records, one, settings)) for one in templates)
    kept = []
    lengths = []
    problems: Counter[str] = Counter()
    for row, own, other in zip(rows, by_specialist, by_base, strict=True):
        if problem := _problem(own, "specialist", limit) or _problem(other, "base model", limit):
            problems[problem] += 1
        else:
            kept.append(row)
            lengths.append(len(own.examples[0].prompt_ids))
    write_json_lines(path, kept)
    tokens = TokenCounts.of(lengths, [])
    return AbilityFile(name=name, path=path, count=len(kept), prompt_tokens=tokens), problems


def read_items(machine: Machine, file: AbilityFile) -> list[Item]:
    """Read an ability's prompts, with the rules that their answers must pass."""
    records = list(source_records(FileSource(path=str(file.path))))
    count = int(records[-1].id.rpartition("-")[2]) + 1
    context_tokens = round(CONTEXT_SHARE * _prompt_limit(machine))
    known = ability_items(file.name, count, seed=machine.config.seed, context_tokens=context_tokens)
    rules = {(item.id, item.text): item.reference for item in known}
    # Other hardware has documents of another length, whose rules do not apply to the stored ones.
    return [
        Item.of(record, reference=rules.get((record.id, last_question(record.messages)), NO_RULE))
        for record in records
    ]


def _prompt_limit(machine: Machine) -> int:
    return min(PROMPT_TOKENS[machine.on_gpu], machine.max_context // 2 - 1)


def _in_mode(row: dict[str, Any], *, thinks: bool) -> dict[str, Any]:
    return row | {"chat_template_kwargs": mode_variables(thinks=thinks)}


def _as_context(turn: dict[str, Any]) -> dict[str, Any]:
    """Mask an earlier answer, which a pool with `turns: all` would also make a prompt for."""
    return turn | {"weight": 0} if turn["role"] == "assistant" else turn


def _problem(outcome: RecordExamples, model: str, limit: int) -> str | None:
    if outcome.ignored:
        return f"the {model}'s chat template omits {min(outcome.ignored)}"
    if outcome.is_shortened or PROMPT_TOO_LONG in outcome.dropped:
        return f"they have more than {limit:,} tokens"
    return None if outcome.examples else f"the {model}'s chat template rejects them"
