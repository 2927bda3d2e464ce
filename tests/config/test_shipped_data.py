"""What shipped configurations read, a user can have: a package, the hub, or what a command makes."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from megadistill.config import PrepareConfig, load
from tools import draw_shapes, medquad_facts

CONFIGS = Path(__file__).parents[2] / "configs"
MADE = {
    f"./data/{name}.jsonl"
    for path in (CONFIGS / "prepare").glob("*.yaml")
    for config in [load(PrepareConfig, path)]
    for name in (config.name, config.sft_name)
}
MADE |= {
    f"./data/medquad_facts/{split}.jsonl"
    for split in (*medquad_facts.SPLITS, "facts", "train_refined")
}
MADE |= {f"./data/shapes/{name}" for name in draw_shapes.FILES}
ALL = sorted(CONFIGS.rglob("*.yaml"))


def texts(tree: Any, key: str = "") -> Iterator[str]:
    """Every text of a configuration but its includes; the value of a `key=value`."""
    if isinstance(tree, str) and key != "include":
        yield tree.partition("=")[2] or tree
    elif isinstance(tree, dict):
        for name, child in tree.items():
            yield from texts(child, name)
    elif isinstance(tree, list):
        for child in tree:
            yield from texts(child, key)


@pytest.mark.parametrize("path", ALL, ids=lambda path: str(path.relative_to(CONFIGS)))
def test_every_input_file_comes_from_a_shipped_config_or_a_documented_command(
    path: Path,
) -> None:
    written = path.read_text(encoding="utf-8")
    for text in texts(yaml.safe_load(written)):
        assert not text.startswith("../"), f"{text} lies outside of the working directory"
        if text.startswith("./data/") and ".json" in text and "/eval/" not in text:
            file = re.escape(text.removeprefix("./"))
            command = rf" -o {file} https://|(python tools/\w+\.py|data answer) .*{file}"
            assert text in MADE or re.search(command, written)
