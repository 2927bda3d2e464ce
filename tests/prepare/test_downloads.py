"""What `prepare` downloads, and what it says when it cannot, through the real Hub client."""

import json
import shutil
from dataclasses import replace
from functools import partial

import pytest
from huggingface_hub import snapshot_download

from megadistill.config import PrepareConfig, parse
from megadistill.data.readers.hub import download_files, list_files
from megadistill.prepare.pipeline import run_preparation
from tests.prepare import published
from tests.prepare.mock_hub import offline, serve
from tests.prepare.published import Repository, question

COMMIT = "a" * 40


def shard_rows(shard):
    """Thirty rows with ten distinct questions."""
    return [{"question": question(f"{shard}/{n // 3}"), "answer": "a"} for n in range(30)]


SHARDS = {f"data/train-{n:05}-of-00012.parquet": partial(shard_rows, n) for n in range(12)}
SHARDED = Repository("org/sharded", COMMIT, SHARDS)


def part(count=5, **source):
    source = {"hub": "org/sharded", "files": ["data/train-*.parquet"], "shards": 2} | source
    return {"source": source, "row": {"format": "pairs"}, "count": count}


def config_of(directory, parts, **settings):
    tree = {
        "name": "out",
        "output_dir": str(directory),
        "recipe": {"kind": "mixture", "parts": parts},
    }
    return parse(PrepareConfig, tree | settings)


def outputs(directory):
    return {file.name: file.read_bytes() for file in directory.iterdir()}


def test_every_wrong_pattern_is_reported_before_any_download(tmp_path):
    parts = {
        "fine": part(),
        "tool": part(hub=published.NEMOTRON, files=["data/tool_calling-*.parquet"]),
        "r1": part(hub="FreedomIntelligence/Medical-R1-Distill-Data", files=["*[Ee]nglish*.json*"]),
    }
    with (
        serve([SHARDED, *published.data_sets()], tmp_path / "cache") as hub,
        pytest.raises(ValueError, match=r"data/tool_calling-\*\.parquet") as error,
    ):
        run_preparation(config_of(tmp_path / "out", parts))
    assert hub.downloads == []
    assert "data/tool-*-of-00013.parquet (13 files)" in str(error.value)
    assert "*[Ee]nglish*.json*" in str(error.value)
    assert "medical_r1_distill_sft.json" in str(error.value)


def test_the_prompts_do_not_depend_on_the_network_or_on_what_is_cached(tmp_path):
    config = config_of(tmp_path / "out", {"only": part(count=35)})
    with serve([SHARDED], tmp_path / "first") as online:
        run_preparation(config)
    expected = outputs(tmp_path / "out")
    assert len(online.downloads) == 4  # two to start with, and two more to reach 35 questions
    assert len(json.loads(expected["out.card.json"])["sources"]["only"]["files"]) == 4
    shutil.rmtree(tmp_path / "out")

    with serve([SHARDED], tmp_path / "second") as ahead:
        assert len(run_preparation(config, download_only=True).splitlines()) == 4
    assert sorted(ahead.downloads) == sorted(online.downloads)
    assert not (tmp_path / "out").exists()
    with offline(tmp_path / "second"):
        run_preparation(config)
    assert outputs(tmp_path / "out") == expected

    with serve([SHARDED], tmp_path / "second"):
        everything = snapshot_download("org/sharded", repo_type="dataset")
    with offline(tmp_path / "second"):
        run_preparation(config)
    assert outputs(tmp_path / "out") == expected

    copy = part(count=35, hub=None, files=[f"{everything}/data"])
    run_preparation(config_of(tmp_path / "out", {"only": copy}))
    assert outputs(tmp_path / "out")["out.jsonl"] == expected["out.jsonl"]


def test_shards_are_evenly_spaced_whatever_the_seed(tmp_path):
    with serve([SHARDED], tmp_path / "cache") as hub:
        for seed in (0, 1):
            run_preparation(config_of(tmp_path / "out", {"only": part(shards=3)}, seed=seed))
    assert sorted(int(path.split("-")[1]) for _, path in hub.downloads) == [2, 6, 10]


def test_shards_without_a_usable_row_stop_the_download(tmp_path):
    code = part(hub=published.NEMOTRON, files=["data/code-*.parquet"]) | {"row": {}}
    with (
        serve([published.nemotron()], tmp_path / "cache") as hub,
        pytest.raises(ValueError, match=r"recipe\.parts\.code: .*placeholder: 180"),
    ):
        run_preparation(config_of(tmp_path / "out", {"code": code}, unusable=10_000))
    assert len(hub.downloads) == 2


def test_download_only_fetches_the_tokenizer_and_benchmarks_but_no_weights(tmp_path):
    settings = {"tokenizer": "Qwen/Qwen3-8B", "contamination": {"benchmarks": {"medqa": "hub"}}}
    config = config_of(tmp_path / "out", {"only": part(shards=None)}, **settings)
    with serve(
        [SHARDED, *published.data_sets(), *published.tokenizers()], tmp_path / "cache"
    ) as hub:
        run_preparation(config, download_only=True)
    assert ("Qwen/Qwen3-8B", "model.safetensors") not in hub.downloads
    with offline(tmp_path / "cache"):
        assert "| medqa | 30 | 0 |" in run_preparation(config)


def test_an_incomplete_cache_is_an_error_and_not_a_smaller_sample(tmp_path):
    with serve([SHARDED], tmp_path / "cache"):
        run_preparation(config_of(tmp_path / "out", {"only": part()}), download_only=True)
    with offline(tmp_path / "cache"):
        for larger in (part(count=25), part(shards=None)):
            with pytest.raises(ValueError, match=r"org/sharded .*--download-only"):
                run_preparation(config_of(tmp_path / "out", {"only": larger}))


def test_shards_are_not_chosen_from_a_cache_without_a_listing(tmp_path):
    file = tmp_path / "datasets--org--sharded" / "snapshots" / COMMIT / min(SHARDS)
    file.parent.mkdir(parents=True)
    file.write_bytes(SHARDED.content(min(SHARDS)))
    with offline(tmp_path), pytest.raises(ValueError, match=r"shards: .*--download-only"):
        run_preparation(config_of(tmp_path / "out", {"only": part(revision=COMMIT)}))


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ({"revision": "v9"}, "no revision 'v9'"),
        ({"hub": "org/sharded@v9"}, "no revision 'v9'"),
        ({"hub": "org/misspelled"}, "'org/misspelled'.*Check the name"),
        ({"hub": "org/gated"}, "'org/gated'.*hf auth login"),
        ({"files": ["*"]}, r"'\*' matches 'README.md'"),
    ],
)
def test_a_source_that_cannot_be_read_is_explained(source, message, tmp_path):
    gated = replace(SHARDED, name="org/gated", is_gated=True)
    with (
        serve([SHARDED, gated], tmp_path / "cache") as hub,
        pytest.raises(ValueError, match=message),
    ):
        run_preparation(config_of(tmp_path / "out", {"only": part(**source)}))
    assert hub.downloads == []


def test_patterns_select_the_same_files_as_on_a_disk(tmp_path):
    paths = ["a.jsonl", "b[1].jsonl", "b1.jsonl", "data/a.jsonl", "data/old/a.jsonl", "x/b.csv"]
    repository = Repository("org/tree", COMMIT, dict.fromkeys(paths, b"{}\n"))
    with serve([repository], tmp_path) as hub:
        (file,) = download_files(list_files("org/tree", ["b[1].jsonl"]))
        assert hub.downloads == [("org/tree", "b[1].jsonl")]
        snapshot_download("org/tree", repo_type="dataset")
    with offline(tmp_path):
        for pattern in ("*.jsonl", "data/*.jsonl", "**/a.jsonl", "*/[ab].*", "data/**/*.jsonl"):
            on_disk = [
                str(one.relative_to(file.parent)) for one in sorted(file.parent.glob(pattern))
            ]
            assert [one.path for one in list_files("org/tree", [pattern])] == on_disk
        assert [one.path for one in list_files("org/tree", ["data/"])] == ["data/a.jsonl"]
