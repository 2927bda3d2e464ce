"""Arguments are checked against the schemas that transformers derives from type hints."""

import sys
from pathlib import Path
from typing import Any, Literal

import pytest
from transformers.utils import get_json_schema

from megadistill.data.tokens.tool_parsers import ToolCall
from megadistill.environments.examples import multiply
from megadistill.inference.environments.calls import call_problem, typed_arguments
from megadistill.inference.environments.definitions import checked_definition, definition
from megadistill.inference.environments.results import MAX_LIST_CHARS, as_json_list


@pytest.fixture(autouse=True)
def restore_variable(monkeypatch):
    monkeypatch.setenv("TRANSFORMERS_NO_ADVISORY_WARNINGS", "1")


def tools_with(hint, default=5):
    def f(x: hint = default):
        """Do nothing.

        Args:
            x: Anything.
        """

    return [checked_definition(f)]


@pytest.mark.parametrize(
    ("hint", "value", "received"),
    [
        (int | None, 4.0, 4),
        (int | float, 4.0, 4.0),
        (Literal[1, 2], 2.0, 2),
        (Literal["a"] | None, None, None),
        (list[int | None] | str, [1e3, None], [1000, None]),
        (list[int] | str | None, None, None),
        (dict[str, tuple[int, float]], {"a": [1.0, 2.0]}, {"a": [1, 2.0]}),
        (Any, [1.0], [1.0]),
        (Path, "a.txt", "a.txt"),
        (list[Path], ["a.txt"], ["a.txt"]),
    ],
)
def test_a_valid_argument_reaches_the_tool_with_its_declared_type(hint, value, received):
    call = ToolCall("f", {"x": value})
    assert call_problem(call, tools_with(hint)) is None
    assert repr(typed_arguments(call, tools_with(hint))["x"]) == repr(received)


@pytest.mark.parametrize(
    ("hint", "value", "expected"),
    [
        (int, None, "integer"),
        (int, True, "integer"),
        (int, float("inf"), "integer"),
        (dict, "{}", "object"),
        (dict[str, Any] | None, "{}", "object"),
        (list[Path], "a.txt", "array"),
        (list[int] | str, 1, "string"),
        (dict[str, list[int]], {"a": [1, "2"]}, "x['a'][1]"),
        (Literal[0, 1], True, "0, 1"),
    ],
)
def test_an_invalid_argument_is_explained(hint, value, expected):
    assert expected in call_problem(ToolCall("f", {"x": value}), tools_with(hint))


def test_null_is_valid_if_it_is_the_default():
    assert call_problem(ToolCall("f", {"x": None}), tools_with(int, default=None)) is None


def test_no_package_is_hidden_once_transformers_is_imported(monkeypatch):
    expected = get_json_schema(multiply)
    monkeypatch.delitem(sys.modules, "torchaudio", raising=False)
    assert definition(multiply) == expected
    assert "torchaudio" not in sys.modules


def test_any_list_becomes_json_of_limited_length():
    assert as_json_list([{(1, 2): 3}, 4, "a" * MAX_LIST_CHARS]) == ["{(1, 2): 3}", 4]
