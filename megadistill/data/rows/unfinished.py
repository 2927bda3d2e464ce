"""Recognizes stored rollouts that were cut off, which would teach a model to stop in mid-answer.

That holds only for cross-entropy. A divergence takes its targets from the teacher at every token.
"""

from collections.abc import Mapping
from typing import Any

from megadistill.data.readers.literals import parsed
from megadistill.data.rows.cells import Cells, as_scalar, is_blank

_REASONS = ("finish_reason", "stop_reason", "done_reason", "finishReason")
"""The fields that say why generation ended: OpenAI's, Anthropic's, Ollama's and Gemini's."""
_CUT_OFF = (
    *("length", "max_tokens", "max_output_tokens", "model_length", "model_context_window_exceeded"),
    *("abort", "aborted", "content_filter"),
)
_FLAG = "is_truncated"
_RESPONSE_STATES = ("incomplete", "in_progress", "failed", "cancelled")
"""The states of an unfinished response or item of the Responses API."""
_SLIME_FIELDS = ("response_length", "rollout_log_probs")
_HOLDERS = ("metadata", "meta_info", "extra_info")
_SIGNS = frozenset((*_REASONS, _FLAG, "status", *_HOLDERS))
_GENERATIONS = ("response", "completion", "output", "generation", "generated_text")
"""The fields that hold what a model wrote."""


def is_unfinished(cells: Cells, prompt_name: str, answer_name: str | None) -> bool:
    """Return whether a row says that its answer was cut off, and note the field that says so."""
    if answer_name == "response.output":
        name = _find(cells, "response.status", _RESPONSE_STATES)
    elif _SIGNS.isdisjoint(cells.values) or not _is_generated(cells, answer_name):
        return False
    else:
        name = None
    name = name or _find_status(cells, prompt_name, answer_name) or _find_reason(cells)
    if name is None:
        return False
    reason = cells.take(name)
    if cells.keeps_unfinished:
        return False
    cells.notes.append(
        f"Rows with {reason!r:.60} in {name!r} have an unfinished answer, which is not "
        "used. To use it anyway, list that field in `ignore`."
    )
    return True


def is_unfinished_turn(raw: Mapping[str, Any], name: str, cells: Cells) -> bool:
    """Return whether an assistant turn in `name` says that it was cut off, and note that."""
    key = next((key for key in _REASONS if _word(raw.get(key)) in _CUT_OFF), None)
    if key is None and "type" in raw and _word(raw.get("status")) in _RESPONSE_STATES:
        key = "status"
    if key is None or name in ("prompt", "responses_create_params.input"):  # It may be a prefill.
        return False
    if name == "response.output" and cells.peek("response.status") in _RESPONSE_STATES:
        return False  # `is_unfinished` decides for the whole response.
    if cells.keeps_unfinished:
        return False
    cells.notes.append(
        f"Turns with `{key}: {_word(raw[key])}` in {name!r} are unfinished, and are not trained on."
    )
    return True


def _is_generated(cells: Cells, answer_name: str | None) -> bool:
    """Tell a model's answer from a reference that is stored beside it."""
    if answer_name is None or answer_name in _GENERATIONS:
        return True
    is_reference = answer_name in ("label", "expected_action")
    return not is_reference and all(is_blank(cells.peek(name)) for name in _GENERATIONS)


def _find_status(cells: Cells, prompt_name: str, answer_name: str | None) -> str | None:
    """Return `status` if it describes a rollout. In other data, an order may be `aborted` too."""
    states = ["truncated"] if answer_name is None or answer_name in _GENERATIONS else []
    if any(name in cells.values for name in _SLIME_FIELDS):
        states += ("aborted", "failed")
    elif (prompt_name, answer_name) == ("prompt", "response"):
        states.append("aborted")
    if answer_name == "output" and not is_blank(cells.peek("incomplete_details")):
        states.append("incomplete")
    return _find(cells, "status", tuple(states))


def _find_reason(cells: Cells) -> str | None:
    for prefix in ("", *(f"{name}." for name in _HOLDERS if name in cells.values)):
        for key in _REASONS:
            if name := _find(cells, prefix + key, _CUT_OFF):
                return name
        if (name := cells.find((prefix + _FLAG,))) and as_scalar(cells.peek(name)) == 1:
            return name
    return None


def _find(cells: Cells, name: str, words: tuple[str, ...]) -> str | None:
    return name if cells.find((name,)) and _word(cells.peek(name)) in words else None


def _word(value: Any) -> str:
    """Return a reason or a state in lowercase. SGLang stores it as the `type` of an object."""
    value = parsed(value)
    word = value.get("type") if isinstance(value, dict) else value
    return word.strip().lower() if isinstance(word, str) else ""
