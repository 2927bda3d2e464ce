"""Standard names for config keys that were released under other names.

An alias is translated as soon as it is read, before files and overrides are merged. Stored configs
therefore keep the released keys, which is what resuming compares and what shard keys hash.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any


@dataclass(frozen=True)
class Alias:
    """Another name for one config key."""

    name: str
    key: str
    """The released key, which is also the Python attribute."""
    sections: tuple[str, ...]
    """Dotted paths of the sections that have the key. `*` is any name, and `` the top level."""
    values: Mapping[str, str] = field(default_factory=dict)
    """Other names for the key's values -> the released values."""

    def applies_in(self, path: Sequence[object]) -> bool:
        """Return whether the section at `path` has this key."""
        patterns = (section.split(".") if section else [] for section in self.sections)
        return any(
            len(pattern) == len(path)
            and all(part in ("*", name) for part, name in zip(pattern, path, strict=True))
            for pattern in patterns
        )


ALIASES = (
    Alias("weight_sync", "publish", ("rollout", "student.lora")),
    Alias("dispatch", "dealing", ("rollout",), {"round_robin": "turns"}),
    Alias("max_carries", "most", ("rollout.carry",)),
    Alias("gradients", "probe", ("evaluate",)),
    Alias("max_missing_fraction", "most_holes", ("",)),
    Alias("heldout_metrics", "signals", ("",)),
    Alias("results_dir", "figures", ("",)),
    Alias("max_repeated_errors", "give_up_alike", ("models.*", "systems.*")),
    Alias("command", "verb", ("stages.*", "before.*", "checkpoint.on_export")),
)


def alias_at(path: Sequence[object]) -> Alias | None:
    """Return the alias of the setting at `path`, whose last part may be either of its names."""
    for alias in ALIASES:
        if path and path[-1] in (alias.name, alias.key) and alias.applies_in(path[:-1]):
            return alias
    return None


def resolve_aliases(tree: Any, path: Sequence[object] = ()) -> Any:
    """Return a deep copy of the settings at `path` with every alias replaced by the released name.

    Raises `ValueError` if a section uses both names of a key.
    """
    if isinstance(tree, list):
        return [resolve_aliases(value, (*path, index)) for index, value in enumerate(tree)]
    if not isinstance(tree, Mapping):
        alias = alias_at(path)
        return alias.values.get(tree, tree) if alias and isinstance(tree, str) else tree
    resolved = {}
    for name, value in tree.items():
        alias = alias_at((*path, name))
        key = alias.key if alias else name
        if alias and key in resolved:
            first, second = (".".join(map(str, (*path, last))) for last in (alias.name, key))
            raise ValueError(f"{first} and {second} are the same setting; remove one of them")
        resolved[key] = resolve_aliases(value, (*path, key))
    return resolved


def add_to_schema(schema: dict[str, Any]) -> None:
    """Add the aliases to a JSON schema, so that editors accept and complete them."""
    for properties in _property_tables(schema):
        for alias in ALIASES:
            if setting := properties.get(alias.key):
                if alias.values:
                    setting["enum"] = [*alias.values, *setting["enum"]]
                properties[alias.name] = setting


def _property_tables(schema: dict[str, Any]) -> Iterator[dict[str, Any]]:
    for section in (schema, *schema.get("$defs", {}).values()):
        yield section.get("properties", {})
