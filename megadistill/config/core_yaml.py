"""Reads and writes configuration files as YAML 1.2.

ruamel.yaml does the reading, because PyYAML implements YAML 1.1, in which `off` is false, `1:30:00`
is 5400 and `1e-6` is a string.
"""

import copy
import re
from functools import lru_cache
from typing import Any

import yaml
from ruamel.yaml import YAML
from ruamel.yaml.constructor import SafeConstructor
from ruamel.yaml.error import MarkedYAMLError, YAMLError
from ruamel.yaml.nodes import MappingNode, Node, ScalarNode

MAX_VALUES = 100_000
"""Maximum number of values in one file after its aliases are expanded."""

_TAG = "tag:yaml.org,2002:"
_NUMBERS = {
    "int": re.compile(r"([-+]?(0|[1-9][0-9]*)|0o[0-7]+|0x[0-9a-fA-F]+)$"),
    "float": re.compile(
        r"([-+]?(\.[0-9]+|[0-9]+\.[0-9]*)([eE][-+]?[0-9]+)?|[-+]?[0-9]+[eE][-+]?[0-9]+"
        r"|[-+]?\.(inf|Inf|INF)|\.(nan|NaN|NAN))$"
    ),
}


def read_yaml(text: str) -> Any:
    """Parse a YAML document. Raises `yaml.YAMLError` with a one-line message."""
    try:
        return copy.deepcopy(_parse(text))
    except RecursionError:
        raise yaml.YAMLError("it is nested too deeply, or an alias contains itself") from None
    # The built-in errors come from a wrong tag, an unknown %YAML version or an enormous number.
    except (YAMLError, ValueError, KeyError, AssertionError) as error:
        raise yaml.YAMLError(in_one_line(error)) from None


@lru_cache(maxsize=256)  # Every run of a study includes the same files.
def _parse(text: str) -> Any:
    reader = YAML(typ="safe", pure=True)
    reader.Constructor = _Constructor
    reader.composer.warn_double_anchors = False
    return reader.load(text)


def write_yaml(tree: Any) -> str:
    """Serialize plain values, in order, so that YAML 1.1 and 1.2 readers both get them back."""
    return yaml.dump(tree, Dumper=CoreDumper, sort_keys=False, allow_unicode=True)


def in_one_line(error: Exception) -> str:
    """Describe a parser's error and its position, without the excerpt of the file."""
    if not isinstance(error, MarkedYAMLError | yaml.MarkedYAMLError):
        return " ".join(str(error).split())
    parts = [(error.context, error.context_mark), (error.problem, error.problem_mark)]
    return ": ".join(
        f"{text} (line {mark.line + 1}, column {mark.column + 1})" if mark else text
        for text, mark in parts
        if text is not None
    )


class _Constructor(SafeConstructor):
    """Adds limits, and leaves dates and names such as `007` or `2026_11_28` as text."""

    def construct_document(self, node: Node) -> Any:
        _count_values(node, {})
        return super().construct_document(node)

    def flatten_mapping(self, node: MappingNode) -> None:
        # ruamel.yaml's own check skips mappings that have a merge key, and gives only one position.
        if node.merge is None:
            _reject_duplicate_keys(node)
        super().flatten_mapping(node)

    def construct_number(self, node: ScalarNode) -> Any:
        if _NUMBERS["int"].match(node.value) and node.tag == f"{_TAG}int":
            return self.construct_yaml_int(node)
        if any(pattern.match(node.value) for pattern in _NUMBERS.values()):
            return self.construct_yaml_float(node)
        return node.value


class CoreDumper(yaml.SafeDumper):
    """Also quotes the strings that only YAML 1.2 reads as numbers, such as `1e-6`."""

    def choose_scalar_style(self) -> str:
        # Only double quotes can escape the Unicode line breaks, which would be read as spaces.
        assert isinstance(self.event, yaml.ScalarEvent)
        has_line_break = re.search("[\x85\u2028\u2029]", self.event.value)
        return '"' if has_line_break else super().choose_scalar_style()


for _name, _pattern in _NUMBERS.items():
    _Constructor.add_constructor(_TAG + _name, _Constructor.construct_number)
    CoreDumper.add_implicit_resolver(_TAG + _name, _pattern, None)
for _name in ("timestamp", "value"):
    _Constructor.add_constructor(_TAG + _name, _Constructor.construct_scalar)


def _reject_duplicate_keys(node: MappingNode) -> None:
    lines: dict[str, int] = {}
    for key in (key for key, _ in node.value if isinstance(key, ScalarNode)):
        line = key.start_mark.line + 1
        if key.value in lines:
            raise ValueError(
                f"duplicate key {key.value!r} on line {line} (first defined on line "
                f"{lines[key.value]})"
            )
        lines[key.value] = line


def _count_values(node: Node, counts: dict[int, int]) -> int:
    """Count the values in a node with its aliases expanded, and reject more than `MAX_VALUES`."""
    if isinstance(node, ScalarNode):
        return 1
    if id(node) not in counts:
        children = [pair[1] for pair in node.value] if isinstance(node, MappingNode) else node.value
        counts[id(node)] = 1 + sum(_count_values(child, counts) for child in children)
    if counts[id(node)] > MAX_VALUES:
        raise ValueError(f"it has more than {MAX_VALUES} values after expanding aliases")
    return counts[id(node)]
