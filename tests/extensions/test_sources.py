"""Custom data sources, compared with the same rows in a file."""

import json
from pathlib import Path

import pytest

from megadistill.config import parse
from megadistill.config.data import DataConfig, PoolConfig
from megadistill.data.manifest import manifest
from megadistill.data.pools import make_pools
from megadistill.data.sources import check_pool, pool_fingerprints, read_pool
from tests.extensions.helpers import custom, write_module
from tests.helpers.tiny import make_tokenizer

pytestmark = pytest.mark.usefixtures("project")

ROWS = [
    {"id": "a", "prompt": "first", "gold": "one", "split": "train"},
    {"id": "b", "prompt": [{"role": "user", "content": "second"}], "gold": "two", "split": "test"},
    {"id": "c", "prompt": "third", "gold": "three", "split": "train"},
]


def pool(*sources):
    return parse(PoolConfig, {"sources": list(sources)})


@pytest.mark.parametrize(
    "settings", [{}, {"answer": "gold", "limit": 2}, {"where": {"split": "train"}}]
)
def test_rows_are_read_like_those_of_a_file(settings):
    write_module("mine", "def echo(rows):\n    return rows")
    Path("rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in ROWS))
    expected = list(read_pool(pool({"kind": "file", "path": "rows.jsonl"} | settings)))
    assert len(expected) >= 2
    assert list(read_pool(pool(custom("mine:echo", rows=ROWS) | settings))) == expected


def test_one_endless_function_can_feed_a_pool_twice():
    source = """
        from itertools import count

        def numbers(word):
            return ({"prompt": f"{word} {number}"} for number in count())
    """
    write_module("mine", source)
    sources = [custom("mine:numbers", word=word) | {"limit": 150} for word in ("add", "halve")]
    texts = [record.messages[0]["content"] for record in read_pool(pool(*sources))]
    assert texts == [f"{word} {number}" for word in ("add", "halve") for number in range(150)]


@pytest.mark.parametrize(
    ("body", "pattern"),
    [
        ("return 3", r"sources\[0\]\.import_path: .* int"),
        ("yield {'prompt': 'a'}; 1 / 0", r"\.import_path: .*ZeroDivisionError.*mine\.py, line 3"),
        ("yield {'prompt': str(next(calls))}", r"sources\[0\]\.import_path: .*deterministic"),
        ("yield {'prompt': 'a'}; yield {'words': 'b'}", r"mine:rows: row 2 .*'prompt'"),
        ("yield 'text'", r"mine:rows: row 1 "),
        ("return []", r"data\.pools\.p: "),
    ],
)
def test_a_mistake_names_the_source_or_the_row(body, pattern):
    write_module("mine", f"calls = iter(range(9))\ndef rows():\n    {body}")
    with pytest.raises(ValueError, match=pattern):
        check_pool(pool(custom("mine:rows")), "p")


def test_a_function_that_modifies_its_kwargs_leaves_the_config_alone():
    write_module("mine", "def drain(rows):\n    while rows:\n        yield rows.pop()")
    config = pool(custom("mine:drain", rows=ROWS))
    assert [record.id for record in read_pool(config)] == ["c", "a"]  # "b" is a test row.
    assert config.sources[0].kwargs == {"rows": ROWS}


def test_editing_the_function_changes_the_manifest_and_the_fingerprints():
    tokenizer = make_tokenizer(["a b"])
    data = DataConfig(pools={"p": pool(custom("mine:rows"))}, heldout_fraction=0)

    def hashes(word):
        write_module("mine", f"def rows():\n    yield {{'prompt': {word!r}}}")
        pools = make_pools(data, tokenizer, 0, ["p"])
        return manifest(data, tokenizer, pools), pool_fingerprints(data.pools["p"], "p")

    first = hashes("a")
    assert hashes("a") == first
    assert all(new != old for new, old in zip(hashes("b"), first, strict=True))
