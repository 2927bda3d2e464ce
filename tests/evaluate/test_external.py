"""LiveBench's own command, here a small stand-in for it, with a system behind a real endpoint."""

import json
import re
import sys
from pathlib import Path

import pytest

from megadistill.config import ConfigError, EvaluateConfig, parse
from megadistill.evaluate import external
from megadistill.evaluate.requirements import check
from megadistill.inference import serving
from tests.evaluate.test_evaluation import World
from tests.helpers.tiny import write_model_config
from tests.inference.scripted import Endpoint, endpoint_tree
from tests.inference.test_serving import stand_in

pytestmark = pytest.mark.integration

COMMAND = """
import json, os, shutil, sys, urllib.error, urllib.request
from pathlib import Path

assert shutil.which("python") == str(Path(sys.executable).with_name("python"))

words = dict(zip(sys.argv[3::2], sys.argv[4::2]))
assert sys.argv[1:3] == ["--resume", "--retry-failures"]
assert words["--livebench-release-option"] == "2024-11-25"
tries = Path("data/tries")
tries.parent.mkdir(exist_ok=True)
tries.write_text(tries.read_text() + "x" if tries.exists() else "x")
if "--break" in words and len(tries.read_text()) == 1:
    sys.exit(3)
for task in ("math/a", "math/b", "language/c"):
    body = {"model": words["--model"], "messages": [{"role": "user", "content": task}]}
    key = os.environ["LIVEBENCH_API_KEY"]
    request = urllib.request.Request(
        words["--api-base"] + "chat/completions",
        json.dumps(body).encode(),
        {"Authorization": f"Bearer {key}", "Content-Type": "application/json"},
    )
    try:
        answer = json.load(urllib.request.urlopen(request))["choices"][0]["message"]["content"]
    except urllib.error.HTTPError:
        answer = "$ERROR$"
    file = Path("data/live_bench") / task / "model_answer" / "sys.jsonl"
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(json.dumps({"question_id": task, "choices": [{"turns": [answer]}]}) + "\\n")
    if answer == "no judgment":
        continue
    category, name = task.split("/")
    score = 0.25 if answer == "$ERROR$" else float(answer)  # such as a guess by chance
    row = {"question_id": task, "category": category, "task": name, "score": score}
    file = Path("data/live_bench") / task / "model_judgment" / "ground_truth_judgment.jsonl"
    file.parent.mkdir(parents=True, exist_ok=True)
    assert not file.exists()
    file.write_text(json.dumps({**row, "model": words["--model-display-name"]}) + "\\n")
"""


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    file = tmp_path / "LiveBench" / external.COMMAND
    file.parent.mkdir(parents=True)
    file.write_text(COMMAND)
    old = file.parent / "data" / "live_bench" / "x" / external.JUDGMENTS
    old.parent.mkdir(parents=True)
    old.write_text("of another model")
    return tmp_path / "LiveBench"


def world_of(tmp_path: Path, checkout: Path, url: str, options: list[str]) -> World:
    tool = {"checkout": str(checkout), "python": sys.executable, "options": options}
    tree = {
        "name": "tiny",
        "runs_dir": str(tmp_path / "runs"),
        "device": "cpu",
        "sandbox": "none",
        "systems": {"sys": endpoint_tree(url)},
        "benchmarks": {},
        "external": {"livebench": tool},
    }
    return World(tmp_path, {}, tree)


def test_external_judgments_appear_in_the_table(tmp_path: Path, checkout: Path) -> None:
    scores = {"math/a": "1.0", "math/b": "0.5", "language/c": "0.25"}
    endpoint = Endpoint(lambda n, body: scores[body["messages"][0]["content"]])
    world = world_of(tmp_path, checkout, endpoint.url, ["--break", "1"])
    with pytest.raises(ValueError, match=r"^external\.livebench: .* code 3\b"):
        world.run()
    table = world.run()  # the second try goes on in the same copy
    assert "LiveBench 2024-11-25 (part) (n=3)" in table
    assert "50.0" in table  # math 75, language 25
    assert [row["value"] for row in world.results("sys", "livebench")] == [0.25, 1.0, 0.5]
    summary = json.loads((tmp_path / "runs/tiny/results/sys/summary.json").read_text())
    assert summary["livebench"]["items"] == 3
    assert endpoint.headers[0]["Authorization"] == "Bearer none"
    world.run()
    assert world.runs == []
    assert not (checkout / "livebench/data/tries").exists()
    endpoint.stop()


def test_a_served_system_is_not_asked_for_more_tokens_than_its_context(
    tmp_path, checkout, monkeypatch
):
    monkeypatch.setattr(serving, "serve_command", stand_in)
    monkeypatch.setattr(serving, "opening_of", lambda _: "")
    (checkout / external.COMMAND).write_text("raise SystemExit(3)")
    model = write_model_config(tmp_path / "model")
    systems = {"sys": {"kind": "serve", "path": str(model), "max_model_len": 4096}}
    with pytest.raises(ValueError, match="--max-tokens 4096 "):
        world_of(tmp_path, checkout, "", []).run(systems=systems)


def test_a_missing_answer_or_judgment_is_recorded_and_retried(
    tmp_path: Path, checkout: Path
) -> None:
    scores = {"math/a": "1.0", "math/b": (400, "no"), "language/c": "no judgment"}
    endpoint = Endpoint(lambda n, body: scores[body["messages"][0]["content"]])
    world = world_of(tmp_path, checkout, endpoint.url, [])
    assert re.search(r"no score\D*2 of 3\D*2 not scored", world.run())
    holes = [row["hole"] for row in world.results("sys", "livebench")]
    assert holes == [None, "not_scored", "not_scored"]
    scores |= {"math/b": "0.5", "language/c": "0.25"}
    table = world.run()
    assert "50.0" in table
    assert "no score" not in table
    assert "livebench" in " ".join(world.runs)
    world.run()
    assert world.runs == []
    endpoint.stop()


def test_paths_may_be_relative(
    tmp_path: Path, checkout: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("python").write_text(
        f'#!/bin/sh\nPATH={Path(sys.executable).parent} exec {sys.executable} "$@"\n'
    )
    Path("python").chmod(0o700)
    endpoint = Endpoint(lambda *_: "1.0")
    world = world_of(tmp_path, checkout, endpoint.url, [])
    world.tree["external"]["livebench"] |= {"checkout": "./LiveBench", "python": "./python"}
    assert "100.0" in world.run()
    endpoint.stop()


def test_an_external_evaluator_requires_disabling_the_sandbox_explicitly(
    tmp_path: Path, checkout: Path
) -> None:
    world = world_of(tmp_path, checkout, "http://localhost:1/v1", [])
    with pytest.raises(ConfigError, match=r"sandbox: .*external"):
        parse(EvaluateConfig, {**world.tree, "sandbox": "bubblewrap"})
    missing = {"checkout": str(tmp_path), "python": sys.executable}
    with pytest.raises(ValueError, match=r"run_livebench\.py.*checkout"):
        check(parse(EvaluateConfig, {**world.tree, "external": {"livebench": missing}}))
