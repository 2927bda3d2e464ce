"""Counts the rows that a pipeline shortens or leaves out because of their length."""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice

from megadistill.config.data import DataConfig, FileSource
from megadistill.data.examples import PROMPT_TOO_LONG, Settings, read_examples
from megadistill.data.rows.document_rows import PASSAGE
from megadistill.data.sources import source_records
from megadistill.recipes.fit.calibration import MAX_RECORDS
from megadistill.recipes.pipeline.choosing.comparison import Comparison
from megadistill.recipes.pipeline.inputs.domain import MIN_ROWS, Rows
from megadistill.recipes.pipeline.mixture.ability_files import load_templates
from megadistill.recipes.pipeline.setup.context import Context
from megadistill.recipes.pipeline.setup.prompt_limits import prompt_room


@dataclass(frozen=True, slots=True)
class _Counts:
    """The numbers of rows that were read, that lose their oldest turns, and that are too long."""

    read: int
    shortened: int
    too_long: int


def check_lengths(context: Context) -> None:
    """Raise `ValueError` if the length limit leaves hardly any domain row to train on."""
    domain = context.domain
    limit = context.sizes.prompt_tokens
    if domain.prompt_tokens.p95 <= limit:
        return
    counts = _count(context, domain.train, MAX_RECORDS, limit)
    if counts.too_long and counts.read - counts.too_long < MIN_ROWS:
        raise ValueError(
            f"--domain: {counts.too_long:,} of {counts.read:,} training prompts are longer than "
            f"{limit:,} tokens, and the longest has {domain.prompt_tokens.longest:,}. "
            f"{_advice(context)}"
        )


def length_warnings(context: Context) -> Iterator[str]:
    """Say how many of the domain's and of the general rows are not read in full."""
    sizes = context.sizes
    limit = sizes.prompt_tokens
    context_length = Comparison(context).context_length
    for name, rows, measured, response in (
        ("domain", context.domain, sizes.domain_rows, sizes.answer_tokens),
        ("general", context.general, sizes.general_rows, sizes.general_tokens),
    ):
        if rows.train.count and rows.prompt_tokens.longest > limit:
            counts = _count(context, rows.train, MAX_RECORDS, limit)
            if counts.too_long or counts.shortened:
                yield (
                    f"Of {'the first ' * (counts.read < rows.train.count)}{counts.read:,} {name} "
                    f"training rows, {counts.too_long:,} are left out and {counts.shortened:,} "
                    f"lose their oldest turns, because their prompts exceed {limit:,} tokens. "
                    f"{_advice(context)}"
                )
        if rows.prompt_tokens.longest > (room := context_length - response - 1):
            sets = [_count(context, getattr(rows, split), n, room) for split, n in measured.items()]
            cut = sum(one.too_long for one in sets)
            shortened = sum(one.shortened for one in sets)
            if cut or shortened:
                yield (
                    f"Of {sum(measured.values()):,} measured {name} rows, {cut:,} lose the middle "
                    f"of their prompt, with any instruction there, and {shortened:,} lose earlier "
                    f"turns, because they exceed {room:,} tokens. {_advice(context)}"
                )


def _count(context: Context, rows: Rows, count: int, limit: int) -> _Counts:
    """Count the long rows among the first `count`. Tokenizing is slow, so the result is stored."""

    def read() -> _Counts:
        records = source_records(FileSource(path=str(rows.path), ignore=(PASSAGE,)))
        data = DataConfig(pools={}, max_prompt_tokens=max(1, limit))
        settings = Settings(data=data, turns="last", needs_answers=False, max_answered=None)
        template = load_templates(context.machine)[0]
        shortened = too_long = 0
        for outcome in read_examples(islice(records, count), template, settings):
            shortened += outcome.is_shortened
            too_long += PROMPT_TOO_LONG in outcome.dropped
        return _Counts(min(count, rows.count), shortened, too_long)

    return context.workspace.decided(f"long-{rows.path.stem}-{count}-{limit}", _Counts, read)


def _advice(context: Context) -> str:
    machine = context.machine
    room = prompt_room(machine, context.domain, context.lengths)
    if context.sizes.prompt_tokens < room:
        return f"To read more, set max_prompt_tokens to at most {room}."
    if machine.max_context < machine.max_positions:
        return "The GPUs have no memory for more. Use larger ones, or shorten the rows."
    return (
        f"The models' context of {machine.max_positions:,} tokens must also hold a response. "
        "Shorten the rows."
    )
