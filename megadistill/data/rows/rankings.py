"""Reads the preference rows of NeMo-RL and Tinker, which nest their answers."""

from dataclasses import dataclass

from megadistill.data.readers.files import BadRowError
from megadistill.data.readers.literals import parsed
from megadistill.data.rows.cells import Cells, as_scalar, has_keys
from megadistill.data.rows.chats import Turn, read_turns


@dataclass(frozen=True, slots=True)
class Ranking:
    """A prompt and the best of its answers."""

    name: str
    """The field that the prompt came from."""
    prompt: list[Turn]
    best: list[Turn]
    """The preferred answer's turns. There are none after a tie."""


def read_ranking(cells: Cells) -> Ranking | None:
    """Read a row in either layout, or return None if it is in neither. Raises `BadRowError`."""
    if "comparison" in cells.values and cells.find(("comparison.prompt_conversation",)):
        return _read_comparison(cells)
    if "completions" not in cells.values or not cells.find(("context",)):
        return None
    completions = parsed(cells.peek("completions"))
    if not isinstance(completions, list) or not completions:
        return None
    if not all(has_keys(one, "rank", "completion") for one in completions):
        return None
    ranks = [as_scalar(one["rank"]) for one in completions]
    if not all(isinstance(rank, int | float) for rank in ranks):
        raise BadRowError("bad_label", f"has the ranks {ranks} in 'completions', expected numbers")
    cells.used.add("completions")
    cells.notes.append("Of the 'completions' of a row, only the one with the lowest rank is used.")
    best = completions[ranks.index(min(ranks))]["completion"]
    prompt = read_turns(cells.take("context"), "context", cells)
    return Ranking("context", prompt, read_turns(best, "completions", cells))


def _read_comparison(cells: Cells) -> Ranking:
    label = cells.take("label")
    if label not in ("A", "B", "Tie"):
        raise BadRowError("bad_label", f"has {label!r} in 'label', expected A, B or Tie")
    cells.used.add("comparison")
    cells.notes.append("Only the preferred completion of a 'comparison' is used. A tie has none.")
    name = "comparison.prompt_conversation"
    prompt = read_turns(cells.take(name), name, cells)
    if label == "Tie":
        return Ranking(name, prompt, [])
    best = f"comparison.completion_{label}"
    return Ranking(name, prompt, read_turns(cells.require(best), best, cells))
