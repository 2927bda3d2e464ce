"""A check's items with their rules, and the batch in which a model answers them."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, islice

from megadistill.evaluate.protocol import Item
from megadistill.evaluate.respondent import Reply, Respondent


@dataclass(frozen=True, slots=True)
class Case[Result]:
    """An item, the length limit of an answer without a thought, and the rule that judges it."""

    item: Item
    max_tokens: int
    judge: Callable[[Item, Reply], Result]


def run_cases[Name, Result](
    model: Respondent,
    groups: Mapping[Name, Sequence[Case[Result]]],
    thinking_tokens: int,
) -> dict[Name, tuple[Result, ...]]:
    """Answer each group greedily, all in one batch, and return the results by group."""
    cases = list(chain.from_iterable(groups.values()))
    replies = model.replies([(case.item, case.max_tokens) for case in cases], thinking_tokens)
    results = (case.judge(case.item, reply) for case, reply in zip(cases, replies, strict=True))
    return {name: tuple(islice(results, len(group))) for name, group in groups.items()}
