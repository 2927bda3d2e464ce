"""Benchmarks in their published layouts, read from a mock cache of the Hugging Face Hub."""

import gzip
import json
import shutil
from pathlib import Path

import pytest
from huggingface_hub import constants

from megadistill.commands.cli import main
from megadistill.config import EvaluateConfig, load
from megadistill.evaluate import inputs, requirements
from megadistill.evaluate.benchmarks import (
    get_benchmark,
    locate_files,
    read_items,
    read_questions,
    recorded,
)
from tests.evaluate import published
from tests.evaluate.test_evaluation import World
from tests.evaluate.test_holes import serve, write  # noqa: F401 - a fixture
from tests.inference.scripted import endpoint_tree
from tests.prepare import mock_hub
from tests.prepare.published import Repository

CONFIGS = Path(__file__).parents[2] / "configs" / "eval"
EXPECTED_IDS = {
    "medqa": ["1"],
    "medxpertqa": ["Text-0"],
    "gpqa_diamond": ["recdiamond"],
    "hmmt25": ["1"],
    "zebralogic": ["lgp-test-2x2-0"],
    "livecodebench_v5": [
        "test3_2024-08-10",
        "test4_2024-10-05",
        "test5_2024-09-22",
        "test5_2025-01-04",
    ],
    "livecodebench_v6": ["test6_2025-01-04", "test6_2025-04-06"],
    "livebench": [f"{category}-0" for category in published.LIVEBENCH],
    "coser": ["The Map-7-0"],
}


@pytest.fixture
def cache(tmp_path, monkeypatch):
    directory = tmp_path / "hub"
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(directory))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    published.write_benchmarks(directory, EXPECTED_IDS)
    return directory


def snapshot_of(cache, name):
    [(repository, revision)] = published.repositories(name)
    return cache / f"datasets--{repository.replace('/', '--')}" / "snapshots" / revision


@pytest.mark.parametrize("name", EXPECTED_IDS)
def test_a_benchmark_reads_its_own_split_from_the_hub(cache, name):
    items = list(read_items(name, "hub"))
    assert [item.id for item in items] == EXPECTED_IDS[name]
    questions = [(item.id, item.messages, item.text) for item in read_questions(name, "hub")]
    assert questions == [(item.id, item.messages, item.text) for item in items]


@pytest.mark.parametrize("name", [name for name in EXPECTED_IDS if name != "livebench"])
def test_a_download_of_the_whole_repository_gives_the_same_items(cache, name):
    assert list(read_items(name, str(snapshot_of(cache, name)))) == list(read_items(name, "hub"))


def test_the_answers_of_published_rows_are_found(cache):
    [medqa], [medxpertqa], [gpqa], [scene] = (
        read_items(name, "hub") for name in ("medqa", "medxpertqa", "gpqa_diamond", "coser")
    )
    assert medqa.choices[medqa.reference] == "Iron"
    assert medxpertqa.choices[medxpertqa.reference] == "cause 9"
    assert medxpertqa.messages[0]["content"].count("cause 9") == 1
    assert gpqa.choices[gpqa.reference] == "Argon"
    assert scene.reference["motivations"] == {"Ada": "I need that map."}


def test_medxpertqa_from_github_equals_its_copy_on_the_hub(cache, tmp_path):
    row = published.medxpertqa_row("Text-0")
    row["options"] = [{"letter": key, "content": text} for key, text in row["options"].items()]
    row["label"] = [row["label"]]
    file = write(tmp_path / "medxpertqa_text_input.jsonl", [row])
    assert list(read_items("medxpertqa", file)) == list(read_items("medxpertqa", "hub"))


@pytest.mark.parametrize("file", ["medical.yaml", "roleplay.yaml"])
def test_the_papers_evaluations_need_no_files_but_the_hubs(cache, tmp_path, monkeypatch, file):
    monkeypatch.chdir(tmp_path)
    config = load(EvaluateConfig, CONFIGS / file, ["sandbox=none"])
    found = requirements.check(requirements.without_missing(config))
    assert set(config.benchmarks) - set(found) == {"livecodebench_v5", "livecodebench_v6"}
    testing = tmp_path / "LiveCodeBench/lcb_runner/evaluation/testing_util.py"
    testing.parent.mkdir(parents=True)
    testing.touch()
    assert set(requirements.check(requirements.without_missing(config))) == set(config.benchmarks)


def test_download_only_lists_the_files_and_starts_nothing(cache, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SystemExit, match="0"):
        main(["eval", "run", str(CONFIGS / "medical.yaml"), "--download-only"])
    assert str(snapshot_of(cache, "medxpertqa") / "Text/test.jsonl") in capsys.readouterr().out
    assert not (tmp_path / "runs").exists()


def test_a_missing_file_is_reported(cache):
    (snapshot_of(cache, "livecodebench_v5") / "test4.jsonl").unlink()
    with pytest.raises(ValueError, match=r"test4\.jsonl.*livecodebench/code_generation_lite"):
        locate_files("livecodebench_v5", "hub")
    with pytest.raises(ValueError, match=r"path: found hub.*iic/ms_bench"):
        locate_files("ms_bench", "hub")


def test_downloading_another_release_does_not_change_the_key_of_a_shard(cache):
    benchmark = get_benchmark("livecodebench_v5")
    snapshot = snapshot_of(cache, "livecodebench_v5")
    with_v6 = inputs.known_items(benchmark, snapshot)
    (snapshot / "test6.jsonl").unlink()
    assert inputs.known_items(benchmark, snapshot) == with_v6
    (snapshot / "test5.jsonl").write_text("")
    assert inputs.known_items(benchmark, snapshot) != with_v6


def test_results_of_a_local_copy_are_reused_for_the_hubs_file(cache, tmp_path, serve):  # noqa: F811
    [file] = locate_files("medqa", "hub")
    tree = {
        "name": "tiny",
        "runs_dir": str(tmp_path / "runs"),
        "device": "cpu",
        "systems": {"sys": endpoint_tree(serve(lambda *_: "Final answer: B").url)},
        "benchmarks": {"medqa": {"path": str(shutil.copy(file, tmp_path / "medqa.jsonl"))}},
    }
    world = World(tmp_path, {}, tree)
    table = world.run()
    assert world.run(benchmarks={"medqa": {"path": "hub"}}) == table
    assert world.runs == []


def test_questions_are_read_without_their_hidden_tests(cache):
    questions = list(read_questions("livecodebench_v6", "hub"))
    assert [item.reference["hidden"] for item in questions] == [None, None]


@pytest.mark.parametrize(
    ("suffix", "encode"),
    [
        (".jsonl", lambda text: text.replace("\n", "\r\n\r\n").encode()),
        (".jsonl", lambda text: text.encode("utf-8-sig")),
        (".jsonl", lambda text: text.encode("utf-16")),
        (".jsonl", lambda text: (text[:-2] + ', "rating": NaN}').encode()),
        (".jsonl.gz", lambda text: gzip.compress(text.encode())),
    ],
)
def test_questions_are_read_from_every_form_that_items_are(tmp_path, suffix, encode):
    rows = [published.livecodebench_row(name, "2025-03-01") for name in "ab"]
    file = tmp_path / f"problems{suffix}"
    file.write_bytes(encode(published.jsonl(rows).decode()))
    assert [item.id for item in read_questions("livecodebench_v6", str(file))] == ["a", "b"]


def test_a_file_of_another_release_is_an_error_and_not_an_empty_benchmark(cache):
    file = snapshot_of(cache, "livecodebench_v6") / "test2.jsonl"
    with pytest.raises(ValueError, match=r"test2\.jsonl: found no items.*test6\.jsonl"):
        list(read_questions("livecodebench_v6", str(file)))


def test_an_incomplete_download_is_reported_by_its_row(tmp_path):
    rows = [published.livecodebench_row(name, "2025-03-01") for name in "ab"]
    file = tmp_path / "test6.jsonl"
    file.write_bytes(published.jsonl(rows)[:-40])
    with pytest.raises(ValueError, match=r"test6\.jsonl: row 2 is not JSON"):
        list(read_questions("livecodebench_v6", str(file)))


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("livecodebench_v5", "--release_version release_v5 --start_date 2024-08-01"),
        ("livecodebench_v6", "--release_version v6"),
    ],
)
def test_the_command_for_recorded_results_selects_the_release(tmp_path, name, options):
    with pytest.raises(ValueError, match=options):
        recorded.read_recorded(name, tmp_path / "missing_eval_all.json")


def test_recorded_results_that_mix_two_releases_are_rejected(tmp_path):
    problem = {"contest_date": "2025-01-04T00:00:00", "graded_list": [True]}
    problems = [{"question_id": str(n), **problem} for n in range(182)]
    file = tmp_path / "eval_all.json"
    file.write_text(json.dumps(problems[:175]))
    assert len(recorded.read_recorded("livecodebench_v6", file).rows) == 175
    file.write_text(json.dumps(problems))
    with pytest.raises(ValueError, match=r"182 .*--release_version v6"):
        recorded.read_recorded("livecodebench_v6", file)


def test_a_livebench_score_of_minus_one_is_a_missing_judgment(tmp_path):
    row = {"question_id": "q", "category": "math", "task": "olympiad", "model": "m", "score": -1}
    found = recorded.read_recorded("livebench", Path(write(tmp_path / "judgments.jsonl", [row])))
    assert [row["hole"] for row in found.rows] == ["not_scored"]


def mock_repositories(name, **settings):
    return [
        Repository(name=repository, commit=revision, files=files, **settings)
        for (repository, revision), files in published.repositories(name).items()
    ]


def test_only_the_files_of_the_benchmark_are_downloaded(tmp_path):
    with mock_hub.serve(mock_repositories("livecodebench_v5"), tmp_path) as hub:
        with pytest.raises(ValueError, match="livecodebench/code_generation_lite"):
            locate_files("livecodebench_v5", "hub", download=False)
        items = list(read_questions("livecodebench_v5", "hub"))
    assert [item.id for item in items] == EXPECTED_IDS["livecodebench_v5"]
    assert sorted(path for _, path in hub.downloads) == [f"test{n}.jsonl" for n in (3, 4, 5)]


def test_a_gated_benchmark_says_how_to_get_access(tmp_path):
    with (
        mock_hub.serve(mock_repositories("gpqa_diamond", is_gated=True), tmp_path),
        pytest.raises(ValueError, match=r"Idavidrein/gpqa.*which is gated.*hf auth login"),
    ):
        locate_files("gpqa_diamond", "hub")
