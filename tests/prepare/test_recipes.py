"""The shipped recipes on mock copies of the published repositories, through the real Hub client."""

import json
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml

from megadistill.commands.cli.check import problem_of
from megadistill.common.locate import locate
from megadistill.config import PrepareConfig, RunConfig, load
from megadistill.config.data import PoolConfig
from megadistill.data.sources import read_pool
from megadistill.prepare.mixture import quotas
from megadistill.prepare.pipeline import run_preparation
from tests.prepare import published
from tests.prepare.mock_hub import CONFIGS, README_CONFIGS, fill_cache, offline, serve
from tests.prepare.published import GOLD, NEMOTRON, question

pytestmark = pytest.mark.integration


def prepare(recipe: str, directory: Path, *overrides: str) -> SimpleNamespace:
    config = load(
        PrepareConfig, CONFIGS / f"{recipe}.yaml", [f"output_dir={directory}", *overrides]
    )
    text = run_preparation(config)
    lines = (directory / f"{config.name}.jsonl").read_text().splitlines()
    card = json.loads((directory / f"{config.name}.card.json").read_text())
    return SimpleNamespace(rows=[json.loads(line) for line in lines], card=card, text=text)


@pytest.fixture(scope="module")
def general(tmp_path_factory):
    """The general prompts, prepared online from an empty cache."""
    directory = tmp_path_factory.mktemp("general")
    repositories = [*published.data_sets(), *published.tokenizers()]
    with serve(repositories, directory / "cache") as hub:
        result = prepare("nemotron_10k", directory, "recipe.total=400")
    return SimpleNamespace(**vars(result), hub=hub)


@pytest.fixture(scope="module")
def cache(tmp_path_factory):
    directory = tmp_path_factory.mktemp("cache")
    fill_cache(directory)
    return directory


def test_the_full_recipes_have_the_documented_shares():
    general, medical = (quotas(load(PrepareConfig, file).recipe) for file in README_CONFIGS)
    assert general == {"code": 761, "math": 821, "stem": 8294, "tool": 124}
    assert medical == {"medmcqa": 4000, "medreason": 3000, "medical_r1": 2000, "m23k": 1000}


def test_the_general_prompts_download_less_than_three_gigabytes(general):
    hub = general.hub
    splits = Counter(path.split("-")[0] for name, path in hub.downloads if name == NEMOTRON)
    assert splits == {"data/math": 2, "data/stem": 6, "data/tool": 1}
    assert 2.3e9 < sum(hub.repositories[name].size(path) for name, path in hub.downloads) < 2.5e9


def test_no_general_prompt_is_blank_repeated_or_from_a_benchmark(general):
    prompts = [row["messages"][-1]["content"] for row in general.rows]
    assert len(set(prompts)) == 400
    assert all(prompt.startswith("What is the") for prompt in prompts)
    assert not {question(f"hmmt/{number}") for number in range(10)} & set(prompts)
    assert not {question(f"code/{number}") for number in range(60, 80)} & set(prompts)
    parts = general.card["parts"]
    assert parts["stem"]["unusable_by_reason"]["placeholder"] == parts["stem"]["read"] - 332 > 0
    assert parts["math"]["contaminated"]["hmmt25"] > 0
    assert parts["code"]["prompt_length"] == parts["stem"]["prompt_length"]  # equally many words


def test_tool_calling_prompts_have_their_tools_and_end_before_the_first_call(general):
    rows = [row for row in general.rows if "tools" in row]
    assert [row["part"] for row in rows] == ["tool"] * general.card["parts"]["tool"]["kept"] != []
    for row in rows:
        assert [turn["role"] for turn in row["messages"]] == ["user"]
        assert row["tools"][0]["function"]["name"] == "f"
        assert row["answer_fields"]["tool_calls"][0]["function"]["name"] == "f"


def test_the_card_names_departures_commits_and_unchecked_benchmarks(general):
    assert "LMSYS-Chat-1M" in general.text
    assert f"{NEMOTRON}@74e23eb6f830fef4a9e96a92f6f6262214cbb9a8" in general.text
    assert "contamination.benchmarks.gpqa_diamond=hub" in general.text
    evaluated = load_benchmarks("_paper.yaml") | {"livebench"}
    assert evaluated == {*general.card["benchmarks"], *general.card["unchecked_benchmarks"]}
    assert set(general.card["unchecked_benchmarks"]) == {"gpqa_diamond", "livecodebench_v5"}
    assert all(count["looked_for"] for count in general.card["benchmarks"].values())


def load_benchmarks(name: str) -> set[str]:
    return set(yaml.safe_load((CONFIGS.parent / "eval" / name).read_text())["benchmarks"])


def test_the_readme_commands_write_the_pools_of_the_medical_run(
    general, cache, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    with offline(cache):
        for recipe in README_CONFIGS:
            run_preparation(load(PrepareConfig, recipe, ["recipe.total=400"]))
            assert not problem_of(str(recipe), [], with_models=True)
    pools = load(RunConfig, CONFIGS.parent / "camopd" / "medical.yaml").data.pools
    records = {name: list(read_pool(pool)) for name, pool in pools.items()}
    assert [record.id for record in records["general"]] == [row["id"] for row in general.rows]
    assert len(records["medical"]) == 400
    assert not any(GOLD in str(record.messages) for pool in records.values() for record in pool)


def test_no_medical_prompt_comes_from_an_evaluation_set(cache, tmp_path):
    counts = {"medmcqa": 1, "medreason": 180, "medical_r1": 1, "m23k": 60}  # all that may be used
    overrides = [f"recipe.parts.{part}.count={count}" for part, count in counts.items()]
    with offline(cache):
        result = prepare("medical_10k", tmp_path, *overrides)
    origins = ("medxpertqa", "mmlu", "lasthumanity", "medqa/test")
    forbidden = {question(f"{origin}/{number}") for origin in origins for number in range(30)}
    assert not forbidden & {row["question"].splitlines()[0] for row in result.rows}
    options = {row["question"]: row["options"] for row in result.rows}
    assert options[question("pubmedqa/0")] == {"A": "Yes", "B": "No"}
    assert options[question("medmcqa/0")] == published.options("medreason/0")
    assert options[question("huatuo/0")] is None
    assert options[question("m23k/40")] == published.options("medqa/40")
    assert result.card["parts"]["medreason"]["unusable"] == 0
    assert "| medreason | dataset_name contains 'MedXpert' |" in result.text
    assert result.card["sources"]["m23k"]["from"].endswith(f"@{published.UNKNOWN_COMMIT}")


def test_next_speaker_samples_are_neither_prompts_nor_examples(tmp_path):
    with serve(published.data_sets(), tmp_path / "cache"):
        result = prepare("coser", tmp_path, "recipe.reserve=3", "tokenizer=null")
    systems = [row["messages"][0]["content"] for row in result.rows]
    assert systems == [f"Play Ada in scene {scene}." for scene in (7, 8, 9)]
    examples = [
        json.loads(line) for line in (tmp_path / "coser_sft.jsonl").read_text().splitlines()
    ]
    assert [row["answer"][:4] for row in examples] == ["Ada:"] * 5
    assert sum(result.card["parts"]["sft"]["excluded"].values()) == 8


@pytest.mark.parametrize(
    ("recipe", "overrides", "expected"),
    [
        ("raft_qa", ["recipe.parts.medquad.count=9"], {"medquad": 9}),
        ("medical_small", ["recipe.total=38"], {"medmcqa": 30, "medqa": 8}),
    ],
)
def test_the_small_recipes_read_their_published_files(recipe, overrides, expected, tmp_path):
    with serve(published.data_sets(), tmp_path / "cache"):
        result = prepare(recipe, tmp_path, *overrides)
    assert Counter(row["part"] for row in result.rows) == expected
    assert all(row["question"] and row["answer"] for row in result.rows)
    assert all(bool(row["options"]) == (recipe == "medical_small") for row in result.rows)


def test_the_larger_embedded_run_reads_only_the_training_split_of_gsm8k(tmp_path, monkeypatch):
    monkeypatch.setattr("datasets.config.HF_DATASETS_CACHE", tmp_path / "datasets")
    run = load(RunConfig, CONFIGS.parent / "embedded" / "camopd_medical_large.yaml")
    sources = [source for source in run.data.pools["general"].sources if source.kind == "dataset"]
    with serve([published.gsm8k()], tmp_path / "cache"):
        locate("dataset", sources[0].path, revision=sources[0].revision)
    with offline(tmp_path / "cache"):
        (record,) = read_pool(PoolConfig(sources=sources))
    assert record.question == question("gsm8k/main/train")
