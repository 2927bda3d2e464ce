"""Reads and writes YAML 1.2, in which `off` and `1:30:00` are text and `1e-6` is a number."""

import copy
import io
import re
from collections.abc import Iterator
from contextlib import contextmanager
from functools import lru_cache
from itertools import chain
from typing import Any, NamedTuple

from ruamel.yaml import YAML
from ruamel.yaml.constructor import SafeConstructor
from ruamel.yaml.error import MarkedYAMLError, YAMLError
from ruamel.yaml.nodes import MappingNode, Node, ScalarNode
from ruamel.yaml.representer import SafeRepresenter
from ruamel.yaml.resolver import VersionedResolver
from ruamel.yaml.scanner import Scanner

MAX_VALUES = 100_000
"""Maximum number of values in one file after its aliases are expanded."""
MAX_CHARACTERS = 4_000_000
"""Maximum length of one file, and of its keys and values after its aliases are expanded."""
MAX_DEPTH = 64
"""Maximum number of nested levels in a file, and of parts in a dotted key."""

_TAG = "tag:yaml.org,2002:"
_NUMBERS = {
    "int": re.compile(r"([-+]?(0|[1-9][0-9]*)|0o[0-7]+|0x[0-9a-fA-F]+)$"),
    "float": re.compile(
        r"([-+]?(\.[0-9]+|[0-9]+\.[0-9]*)([eE][-+]?[0-9]+)?|[-+]?[0-9]+[eE][-+]?[0-9]+"
        r"|[-+]?\.(inf|Inf|INF)|\.(nan|NaN|NAN))$"
    ),
}


class YamlError(ValueError):
    """Text that is not valid YAML, or is past a limit. The message has one line."""


def read_yaml(text: str) -> Any:
    """Parse one of megadistill's own documents, such as a config. Raises `YamlError`."""
    with _explained_errors():
        return copy.deepcopy(_parse(text))


def read_foreign_yaml(text: str | bytes) -> list[Any]:
    """Parse the documents that another tool wrote, such as a trainer. Raises `YamlError`.

    Python objects are read as null, and the last value of a repeated key counts.
    """
    with _explained_errors():
        return list(_reader(_ForeignConstructor).load_all(text))


def write_yaml(tree: Any) -> str:
    """Serialize plain values, in order, so that YAML 1.1 and 1.2 readers both get them back."""
    writer = YAML(typ="safe", pure=True)
    writer.Representer = _Representer
    writer.default_flow_style = False
    writer.sort_base_mapping_type_on_output = False  # type: ignore[assignment]
    writer.width = MAX_CHARACTERS
    stream = io.StringIO()
    writer.dump(tree, stream)
    return stream.getvalue()


@lru_cache(maxsize=256)  # Every run of a study includes the same files.
def _parse(text: str) -> Any:
    _Size(characters=len(text)).check()
    return _reader(_Constructor).load(text)


def _reader(constructor: type[SafeConstructor]) -> YAML:
    reader = YAML(typ="safe", pure=True)
    reader.Scanner = _Scanner
    reader.Constructor = constructor
    reader.composer.warn_double_anchors = False
    return reader


@contextmanager
def _explained_errors() -> Iterator[None]:
    """Describe a parser's error and its position, without the excerpt of the file."""
    try:
        yield
    except RecursionError:
        raise YamlError("it is nested too deeply, or an alias contains itself") from None
    except MarkedYAMLError as error:
        parts = [(error.context, error.context_mark), (error.problem, error.problem_mark)]
        described = (
            f"{text} (line {mark.line + 1}, column {mark.column + 1})" if mark else text
            for text, mark in parts
            if text is not None
        )
        raise YamlError(": ".join(described)) from None
    # The built-in errors come from a wrong tag or key, an unknown %YAML version or a huge number.
    except (YAMLError, ValueError, KeyError, TypeError, AssertionError) as error:
        raise YamlError(" ".join(str(error).split())) from None


class _Scanner(Scanner):
    """Applies `MAX_DEPTH` to open brackets, which take quadratic time to scan."""

    def fetch_more_tokens(self) -> Any:
        _Size(depth=self.flow_level).check()
        return super().fetch_more_tokens()


class _Constructor(SafeConstructor):
    """Adds limits, and leaves dates and names such as `007` or `2026_11_28` as text."""

    def construct_document(self, node: Node) -> Any:
        _expanded_size(node, {})
        return super().construct_document(node)

    def flatten_mapping(self, node: MappingNode) -> None:
        # ruamel.yaml's own check skips mappings that have a merge key, and gives only one position.
        if node.merge is None:
            _reject_duplicate_keys(node)
        super().flatten_mapping(node)

    def construct_number(self, node: ScalarNode) -> Any:
        text = self.construct_scalar(node)
        if _NUMBERS["int"].match(text) and node.tag == f"{_TAG}int":
            return self.construct_yaml_int(node)
        if any(pattern.match(text) for pattern in _NUMBERS.values()):
            return self.construct_yaml_float(node)
        return text


for _name in _NUMBERS:
    _Constructor.add_constructor(_TAG + _name, _Constructor.construct_number)
for _name in ("timestamp", "value"):
    _Constructor.add_constructor(_TAG + _name, _Constructor.construct_scalar)


class _ForeignConstructor(SafeConstructor):
    def check_mapping_key(self, *_: Any, **__: Any) -> bool:
        return True


_ForeignConstructor.add_constructor(None, lambda *_: None)


class _Representer(SafeRepresenter):
    """Spells the values that YAML 1.1 would misread, such as `off` and `1e-06`, unambiguously."""

    _yaml_1_1 = VersionedResolver(version=(1, 1))

    def represent_text(self, text: str) -> ScalarNode:
        is_text = self._yaml_1_1.resolve(ScalarNode, text, (True, False)) == f"{_TAG}str"
        # Only double quotes can escape the Unicode line breaks, which would be read as spaces.
        style = '"' if re.search("[\x85\u2028\u2029]", text) else None if is_text else "'"
        return self.represent_scalar(f"{_TAG}str", text, style)

    def represent_number(self, number: float) -> ScalarNode:
        node = self.represent_float(number)
        node.value = re.sub(r"\A(-?\d)e", r"\1.0e", node.value)
        return node


_Representer.add_representer(str, _Representer.represent_text)
_Representer.add_representer(float, _Representer.represent_number)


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


class _Size(NamedTuple):
    """The size of a YAML node."""

    values: int = 1
    characters: int = 0
    depth: int = 0

    def check(self) -> None:
        limits = _Size(MAX_VALUES, MAX_CHARACTERS, MAX_DEPTH)
        for size, limit, unit in zip(self, limits, ("values", "characters", "levels"), strict=True):
            if size > limit:
                raise ValueError(f"it has more than {limit} {unit} after expanding aliases")


def _expanded_size(node: Node, sizes: dict[int, _Size]) -> _Size:
    """Measure a node with its aliases expanded, and reject one that exceeds a limit."""
    if isinstance(node, ScalarNode):
        return _Size(characters=len(node.value))
    if id(node) not in sizes:
        is_mapping = isinstance(node, MappingNode)
        children = chain.from_iterable(node.value) if is_mapping else node.value
        parts = [_expanded_size(child, sizes) for child in children]
        num_keys = len(node.value) if is_mapping else 0
        sizes[id(node)] = _Size(
            values=1 + sum(part.values for part in parts) - num_keys,
            characters=sum(part.characters for part in parts),
            depth=1 + max((part.depth for part in parts), default=0),
        )
        sizes[id(node)].check()
    return sizes[id(node)]
