"""Finds the ground truths of reinforcement learning rows, and unwraps their stored forms."""

import json
from contextlib import suppress
from string import ascii_uppercase
from typing import Any

from megadistill.data.readers.class_labels import ClassIndex
from megadistill.data.readers.literals import parsed
from megadistill.data.rows.cells import Cells, as_scalar, is_blank, json_value
from megadistill.data.rows.structured_answers import references_in

VERL = "reward_model.ground_truth"
LABEL = "label"
"""slime's field. In other rows, it is a rating, a class or the position of an option."""
GROUND_TRUTHS = (VERL, "expected_answer", "verifier_metadata.expected_answer", "ground_truth")
"""The fields that always hold what a response is checked against, in order of precedence."""


def find_ground_truth(cells: Cells) -> str | None:
    """Return the first of `GROUND_TRUTHS` that has a value and is not in `ignore`."""
    names = (name for name in GROUND_TRUTHS if name.partition(".")[0] in cells.values)
    given = (name for name in names if not is_blank(cells.peek(name)))
    return next((name for name in given if name not in cells.settings.ignore), None)


def unwrapped(value: Any, name: str, cells: Cells) -> Any:
    """Return what the value of a ground truth's field stands for."""
    result = _option_at(value, name, cells) or (_from_verl(value) if name == VERL else value)
    is_object = isinstance(parsed(result), dict) and not _has_references(result)
    if is_object and (name == VERL or cells.for_rewards):
        cells.notes.append(
            f"The ground truth in {name!r} is an object, so the reference is its JSON text. To "
            f"compare responses with one of its members, set `answer: {name}.KEY`. Test cases and "
            "other checks need a custom reward function."
        )
    return result


def _from_verl(value: Any) -> Any:
    """Unwrap one result or a list of correct ones. A text such as `[1, 2]` may be an interval.

    A Parquet column has one type, so lists and objects are often stored as JSON text.
    """
    content = json_value(parsed(value), is_padded=True)
    if isinstance(content, list) and content:
        if all(isinstance(member, str) for member in content):
            return content
        if len(content) == 1 and isinstance(value, list) and isinstance(value[0], int | float):
            return value[0]
    if _has_references(content):
        return content
    is_target = isinstance(content, dict) and content.keys() == {"target"}
    if is_target and isinstance(content["target"], str | int | float):
        return content["target"]
    if isinstance(value, str) and value.startswith('"'):
        with suppress(ValueError):
            return json.loads(value)
    return value


def _has_references(value: Any) -> bool:
    return isinstance(value, dict) and references_in(value, VERL, None) is not None


def _option_at(value: Any, name: str, cells: Cells) -> str | None:
    """Resolve a position among the `choices` that verl and slime store beside a ground truth."""
    holder = {VERL: "reward_model", LABEL: "metadata"}.get(name)
    if holder is None or isinstance(value, str | bool | ClassIndex):
        return None
    choices = parsed(cells.peek(f"{holder}.choices"))
    if not isinstance(choices, list | dict):
        return None
    if choices and value == len(choices) and str(value) not in map(str, choices):
        # The other rows would get the next option, so this row must not just be skipped.
        raise ValueError(
            f"A row has {value} in {name!r}, but its {value} options in '{holder}.choices' are "
            "counted from 0. Subtract 1 from the positions in all rows."
        )
    if as_scalar(value) not in range(min(len(choices), len(ascii_uppercase))):
        return None
    cells.used.add(f"{holder}.choices")
    if name == LABEL:  # slime's prompts list the options by letter, and verl's do not list them.
        return ascii_uppercase[int(value)]
    return str((list(choices.values()) if isinstance(choices, dict) else choices)[int(value)])
