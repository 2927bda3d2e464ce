"""Random changes to texts, bytes and JSON values."""

import copy
from collections.abc import Iterator, Sequence
from random import Random
from typing import Any

MAX_REPEATED = 40_000
"""Characters that one repetition adds, which is enough to expose quadratic time."""
FRAGMENTS = (
    *"\"'\\,;|\t\n\r :=.-+#&*!?%$<>[]{}()0a\0\ufeff\u2028²٣ß",
    *("null", "true", "1e999", "NaN", "-1", "9" * 30, "\\u", "\\ud83d", "\\N{", "${", "<<: ", "!!"),
)
VALUES = (
    *(None, True, False, 0, 1, -1, 2.5, 10**400, float("nan"), float("inf")),
    *("", " ", "A", "²", "1e999", "9" * 5000, "[]", "{}", "[1]", "{1}", "[{}]", "{[]: 1}", "[1j]"),
    *([], {}, [[]], [{}], [None], [0, 1], ["a", "b"], [["a"]], {"a": None}, {"type": []}),
)


def mutate_text(random: Random, text: str, samples: Sequence[str]) -> str:
    """Insert, delete, repeat or truncate a few parts, or splice in parts of the `samples`."""
    for _ in range(random.randint(1, 3)):
        start = random.randint(0, len(text))
        end = start + random.choice((0, 1, 1, 3, 10, 30))
        other = random.choice(samples)
        (middle,) = random.choices(
            [
                "",
                random.choice(FRAGMENTS),
                other[random.randint(0, len(other)) :][: random.randint(1, 60)],
                text[start:end] * (MAX_REPEATED // max(1, end - start)),
            ],
            weights=(10, 20, 10, 1),
        )
        text = text[:start] + middle + (text[end:] if random.random() < 0.9 else "")
    return text


def mutate_bytes(random: Random, content: bytes) -> bytes:
    """Overwrite a few bytes."""
    changed = bytearray(content)
    for _ in range(random.randint(1, 3)):
        changed[random.randrange(len(changed))] = random.choice((0, 1, 255, random.randrange(256)))
    return bytes(changed)


def mutate_tree(random: Random, tree: Any, samples: Sequence[Any]) -> Any:
    """Replace, edit or remove a few values of a JSON object, or add fields of the `samples`."""
    tree = copy.deepcopy(tree)
    for _ in range(random.randint(1, 3)):
        parent, key = random.choice([*_places(tree)] or [({"": ""}, "")])
        donor, name = random.choice([*_places(random.choice(samples))])
        action = random.random()
        if action < 0.1:
            del parent[key]
        elif action < 0.3 and isinstance(parent[key], str):
            parent[key] = mutate_text(random, parent[key], [str(donor[name])])
        elif action < 0.6 and isinstance(parent, dict):
            value = random.choice((donor[name], random.choice(VALUES)))
            parent[str(name)] = copy.deepcopy(value)
        else:
            parent[key] = copy.deepcopy(random.choice((*VALUES, *[donor[name]] * 10)))
    return tree


def _places(tree: Any) -> Iterator[tuple[Any, Any]]:
    """Yield the container and the key of every value."""
    if isinstance(tree, dict | list):
        for key in tree if isinstance(tree, dict) else range(len(tree)):
            yield tree, key
            yield from _places(tree[key])
