"""Reads loss masks and weights: those in a turn, and those in a field beside the chat.

Whole turns are trained on, with the student's tokens. A mask for another tool's tokens can
therefore only be followed if it is the same for a whole turn.

A list with any 0 masks its turn. A row's mask that is all 0, or that has a 0 inside a `response`,
leaves the row without an answer.
"""

import math
import re
from collections.abc import Mapping, Sequence
from typing import Any

from megadistill.data.readers.files import BadRowError
from megadistill.data.readers.literals import parsed
from megadistill.data.rows.cells import Cells, as_scalar, is_blank
from megadistill.data.rows.unfinished import is_unfinished_turn

_WEIGHTS = ("weight", "loss_scale", "loss_weight", "loss", "train", "training")
_MASKS = ("trainable", "step_loss_mask", "loss_mask", "token_loss_mask")
"""The masks of Tinker, slime, verl and NeMo-RL. Each trains a turn if it is 1."""
_EXCLUDES = "masked"
"""torchtune's key, which is true for a turn that is not trained on."""
TURN_KEYS = (*_WEIGHTS, *_MASKS, _EXCLUDES)
"""The keys of a turn that set its weight."""
_ROW_MASKS = (*_MASKS, "response_mask", "sample_loss_mask", "loss_multiplier")
_HOLDERS = ("metadata", "extra_info")
"""The fields in which slime and verl keep a row's other values."""
_TRAIN_ON = "train_on_what"
"""Tinker's field that names the trained turns."""
_WHOLE_TURNS = "Put the masked text in turns of its own, with `loss: false` or the role `tool`"


def turn_weight(raw: Mapping[str, Any], name: str, cells: Cells) -> float | None:
    """Return the weight of an assistant turn of the field `name`, or None if it sets none."""
    weights = [_weight(raw[key], key, name) for key in _WEIGHTS if key in raw]
    masks = [_turn_mask(raw[key], key, name, cells) for key in _MASKS if not is_blank(raw.get(key))]
    if isinstance(is_excluded := as_scalar(raw.get(_EXCLUDES)), bool):
        masks.append(int(not is_excluded))
    if is_unfinished_turn(raw, name, cells):
        masks.append(0)
    parts = raw["content"] if isinstance(raw.get("content"), list) else []
    keys = (*_WEIGHTS, *_MASKS)
    if any(isinstance(p, dict) and as_scalar(p.get(key)) == 0 for p in parts for key in keys):
        cells.notes.append(
            f"Turns of {name!r} with a masked content part are not trained on. {_WHOLE_TURNS}."
        )
        masks.append(0)
    weights += masks
    return 0 if 0 in weights else next(iter(weights), None)


def note_unused_masks(raw: Mapping[str, Any], role: str, name: str, cells: Cells) -> None:
    """Note the masks of a turn that cannot be followed."""
    if role != "assistant" and as_scalar(raw.get("trainable")) == 1:
        cells.notes.append(
            f"Only assistant turns are trained on, and not the {role} turns with `trainable: true` "
            f"in {name!r}."
        )


def mask_turns(turns: Sequence[dict[str, Any]], cells: Cells) -> None:
    """Apply a field beside a chat that has one flag for each turn, or for each assistant turn."""
    name = cells.find(_with_nested(_ROW_MASKS, cells))
    value = parsed(cells.peek(name)) if name else None
    if name is None or not isinstance(value, list) or (flags := _flags(value)) is None:
        return
    answers = [turn for turn in turns if turn["role"] == "assistant"]
    marked = turns if len(flags) == len(turns) else answers
    if len(flags) != len(marked):
        return
    cells.used.add(name)
    for turn, flag in zip(marked, flags, strict=True):
        if turn["role"] == "assistant":
            turn["weight"] = turn.get("weight", 1) * int(flag)


def select_turns(turns: Sequence[dict[str, Any]], cells: Cells) -> None:
    """Apply Tinker's `train_on_what`, or note that it cannot be followed."""
    name = cells.find(_with_nested((_TRAIN_ON,), cells))
    if name is None:
        return
    choice = str(cells.take(name)).strip().lower()
    answers = [index for index, turn in enumerate(turns) if turn["role"] == "assistant"]
    if choice == "last_assistant_message":
        start = answers[-1]
    elif choice == "last_assistant_turn":
        start = max((i for i in range(answers[-1]) if turns[i]["role"] == "user"), default=0)
    elif choice == "all_assistant_messages":
        start = 0
    else:
        if choice != "customized":  # That leaves it to each turn's `trainable`.
            cells.notes.append(
                f"{choice!r:.40} in {name!r} is not followed. Only assistant turns are trained on, "
                "as the pool's `turns` selects them."
            )
        return
    if len(answers) > 1:
        for index in answers:
            turns[index]["weight"] = turns[index].get("weight", 1) * int(index >= start)


def excludes_answer(cells: Cells, *, has_answer_field: bool) -> bool:
    """Return whether a mask for the whole row, or for its tokens, rules out its answer.

    With `has_answer_field`, the answer is one text beside the prompt, as in slime's samples.
    """
    is_excluded = "remove_sample" in cells.values and as_scalar(cells.take("remove_sample")) == 1
    for name in _with_nested(_ROW_MASKS, cells):
        if not cells.find((name,)):
            continue
        if (flags := _flags(parsed(cells.peek(name)))) is None:
            if name.startswith("metadata."):  # `UnusedFields` names the others.
                cells.notes.append(f"{name!r} is not used, because it has values besides 0 and 1.")
            continue
        cells.used.add(name)
        if "1" not in flags:
            is_excluded = True
        elif has_answer_field and re.search("10+1", flags):
            is_excluded = True
            cells.notes.append(
                f"Rows whose {name!r} masks tokens inside the answer are not trained on. "
                f"{_WHOLE_TURNS}, or list the field in `ignore` to train on all of the answer."
            )
        elif "0" in flags:
            cells.notes.append(
                f"The per-token mask in {name!r} is not used, because the text is tokenized again. "
                f"{_WHOLE_TURNS}."
            )
    return is_excluded


def _with_nested(names: tuple[str, ...], cells: Cells) -> tuple[str, ...]:
    """Add the names that these fields would have inside the row's metadata."""
    holders = (holder for holder in _HOLDERS if holder in cells.values)
    return (*names, *(f"{holder}.{name}" for holder in holders for name in names))


def _turn_mask(value: Any, key: str, name: str, cells: Cells) -> int:
    value = parsed(value)
    if not isinstance(value, list):
        return int(_weight(value, key, name) == 1)
    flags = _flags(value)
    if flags is None:
        why = f"has a turn with `{key}: {str(value)[:40]}` in {name!r}, expected only 0 and 1"
        raise BadRowError("bad_weight", why)
    if "0" in flags and "1" in flags:
        cells.notes.append(
            f"Turns of {name!r} whose {key!r} masks only some tokens are not trained on. "
            f"{_WHOLE_TURNS}."
        )
    return int("0" not in flags)


def _flags(value: Any) -> str | None:
    """Spell a flag or a list of flags in the digits 0 and 1. Return None for any other value."""
    values = [as_scalar(one) for one in (value if isinstance(value, list) else [value])]
    are_flags = bool(values) and all(one in (0, 1) for one in values)
    return "".join("1" if one else "0" for one in values) if are_flags else None


def _weight(value: Any, key: str, name: str) -> float:
    number = as_scalar(value)
    if not isinstance(number, int | float) or not 0 <= number < math.inf:
        why = (
            f"has a turn with `{key}: {str(value)[:40]}` in {name!r}, expected true, false or a "
            "number that is not negative"
        )
        raise BadRowError("bad_weight", why)
    return int(number) if number == int(number) else number
