"""Reads stored YAML as it was written. `config` cannot do so, because it translates as it reads."""

import re
from pathlib import Path
from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.constructor import SafeConstructor
from ruamel.yaml.error import YAMLError
from ruamel.yaml.nodes import ScalarNode


class _Constructor(SafeConstructor):
    """Leaves dates and names such as `007` or `2026_11_28` as text, as `config` does."""

    def construct_integer(self, node: ScalarNode) -> Any:
        is_name = re.match(r"[-+]?0[\db]|.*_", node.value)
        return node.value if is_name else self.construct_yaml_int(node)


_Constructor.add_constructor("tag:yaml.org,2002:int", _Constructor.construct_integer)
_Constructor.add_constructor("tag:yaml.org,2002:timestamp", _Constructor.construct_scalar)


def parse_stored(text: str | bytes) -> Any:
    """Parse a stored document or value. Invalid YAML is returned as it is."""
    reader = YAML(typ="safe", pure=True)
    reader.Constructor = _Constructor
    try:
        return reader.load(text)
    except YAMLError, ValueError:
        return text


def read_as_stored(file: Path) -> dict[str, Any]:
    """Read a stored config. A missing or damaged one has no settings, and its reader reports it."""
    tree = parse_stored(file.read_bytes()) if file.is_file() else None
    return tree if isinstance(tree, dict) else {}
