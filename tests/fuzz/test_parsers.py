"""A short, seeded run of the fuzzer, and the inputs that longer runs have found."""

import pytest

from megadistill.config.core_yaml import YamlError, read_yaml
from megadistill.data.readers.literals import parsed
from megadistill.data.tokens.thoughts import split_thought
from megadistill.data.tokens.tool_parsers import ATEM, HARMONY, QWEN_XML, ToolCall
from tests.fuzz.fuzzer import cpu_limit, try_input
from tests.fuzz.targets import TARGETS

NUM_INPUTS = 100


@pytest.mark.parametrize("target", TARGETS)
def test_any_input_gives_a_result_or_a_message(tmp_path, target):
    for seed in range(NUM_INPUTS):
        try_input(target, seed, tmp_path)


@pytest.mark.parametrize(
    ("target", "seed"),
    [
        pytest.param("columnar_file", 829, id="dictionary index"),
        pytest.param("columnar_file", 20229101, id="interval type"),
        pytest.param("workbook", 6000106, id="zip version"),
        pytest.param("workbook", 20013042, id="missing style"),
        pytest.param("workbook", 20007109, id="distant row"),
    ],
)
def test_a_damaged_binary_file_gives_a_message(tmp_path, target, seed):
    try_input(target, seed, tmp_path)


@pytest.mark.parametrize("keyword", ["enum", "anyOf", "oneOf"])
def test_a_schema_with_a_number_for_a_list_does_not_prevent_a_call(keyword):
    tool = {"name": "tide", "parameters": {"properties": {"days": {keyword: 3}}}}
    text = "<function=tide><parameter=days>2</parameter></function>"
    assert QWEN_XML.parse(text, [tool]) == (ToolCall("tide", {"days": 2}),)


def test_a_reply_that_loops_in_a_header_takes_linear_time():
    with cpu_limit():
        assert split_thought(" to=self<|message|>" + "to=" * 20_000).is_unfinished
        assert ATEM.parse("to=" * 20_000, []) == ()
        assert ATEM.parse(" to=self<|message|>" + "to=" * 20_000, []) == ()
        assert [call.name for call in HARMONY.parse("to=functions." + "a" * 60_000, [])] == [""]


def test_a_cell_with_a_long_run_of_spaces_takes_linear_time():
    text = "{[]:" + " " * 100_000 + "?}"
    with cpu_limit():
        assert parsed(text) == text


@pytest.mark.parametrize("text", ["a: !!int [1]", "a: !!float {b: 1}", "{[[1]]: 2}"])
def test_a_collection_in_place_of_a_scalar_is_a_yaml_error(text):
    with pytest.raises(YamlError):
        read_yaml(text)


def test_open_brackets_past_the_depth_limit_are_rejected_before_they_are_parsed():
    with pytest.raises(YamlError, match="64 levels"):
        read_yaml("{" * 40_000)
