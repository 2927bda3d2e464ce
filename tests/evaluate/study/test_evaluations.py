"""A study's benchmarks: real evaluations of scripted models, their saved scores and the report."""

import json
import os
import re
import shutil
from pathlib import Path
from unittest import mock

import pytest
import yaml

from megadistill.evaluate import compare
from megadistill.evaluate.study.work import Study, write_report
from megadistill.launch.workflow.run_stage import Gang
from megadistill.launch.workflow.shards import Worker, run_shard
from tests.evaluate.study.made import finish_run, study_tree
from tests.helpers.chat_templates import chat_tokenizer
from tests.inference.scripted import ScriptedEngine, use_engines

pytestmark = pytest.mark.integration

ITEMS = 20
KNOWN = {
    "base": (16, 2),
    "specialist": (4, 18),
    "mopd-s0": (7, 18),
    "mopd-s1": (9, 18),
    "camopd-s0": (13, 14),
    "camopd-s1": (13, 14),
    "sft-s0": (4, 18),
    "sft-s0-step-2": (10, 6),
    "raft-s0": (12, 12),
}
"""Model -> how many of the general and of the domain questions it answers correctly."""


def write_model(folder, name):
    chat_tokenizer("qwen3").save_pretrained(folder)
    (folder / "config.json").write_text(json.dumps({"model_type": "qwen3", "name": name}))
    (folder / "model.safetensors").write_text(name)


class World:
    """A study whose runs only write exports, and whose models answer as `KNOWN` says."""

    def __init__(self, folder):
        self.folder = folder
        self.events = []
        self.broken = set()
        for name in ("base", "specialist"):
            write_model(folder / name, name)
        benchmarks = {}
        for number, name in enumerate(("general", "domain")):
            rows = [{"prompt": f"{number} {n} ?", "terms": ["7"]} for n in range(ITEMS)]
            (folder / f"{name}.jsonl").write_text("\n".join(map(json.dumps, rows)))
            benchmarks[name] = {"kind": "key_terms", "path": f"./{name}.jsonl"}
        (folder / "eval.yaml").write_text(yaml.safe_dump({"benchmarks": benchmarks}))
        starts = {"mopd": "specialist", "camopd": "specialist", "sft": "base", "raft": "base"}
        tree = study_tree(
            folder,
            runs_dir="runs",
            methods={name: ["run.yaml", f"student.path=./{at}"] for name, at in starts.items()},
            args=["checkpoint.every=2"],
            factors={},
            single_seed=["sft", "raft"],
            results_dir="saved",
            evaluation={
                "config": "eval.yaml",
                "trade": ["general", "domain"],
                "models": {"base": "./base", "specialist": "./specialist"},
                "steps": {"sft": [2]},
            },
        )
        (folder / "study.yaml").write_text(yaml.safe_dump(tree, sort_keys=False))

    def train(self, gang):
        gang.begin()
        self.events.append(f"train {gang.name}")
        finish_run(gang.run, gang.config.seed, 0.3, 0.1)
        write_model(gang.run.export, gang.name)
        if step := gang.config.checkpoint.export_every:
            write_model(gang.run.step_export(step), f"{gang.name}-step-{step}")

    def engine(self, settings):
        name = (settings.model / "model.safetensors").read_text()
        if name in self.broken:
            raise RuntimeError("out of memory")
        if f"score {name}" not in self.events:
            self.events.append(f"score {name}")

        def reply(prompt):
            benchmark, item = map(int, re.search(r"(\d) (\d+) \?", prompt).groups())
            return "7" if item < KNOWN[name][benchmark] else "8"

        return ScriptedEngine(chat_tokenizer("qwen3"), reply)

    def run(self, *overrides):
        self.events.clear()
        return Study.load("study.yaml", overrides).run_here()

    def cells(self, system):
        """Return the cells of the rows of `scores.md` that are about `system`."""
        lines = (self.folder / "runs/small/report/scores.md").read_text().splitlines()
        rows = [line.strip("| ").split(" | ") for line in lines if line.startswith(f"| {system} ")]
        return [cell.split(" [")[0] for row in rows for cell in row[1:]]


@pytest.fixture
def world(tmp_path, monkeypatch):
    def run_in_process(_, folders):
        for folder in folders:
            with mock.patch.dict(os.environ), mock.patch("sys.argv"):
                try:
                    run_shard(folder.path)
                except RuntimeError, SystemExit:
                    continue

    monkeypatch.chdir(tmp_path)
    made = World(tmp_path)
    monkeypatch.setattr(Worker, "work", run_in_process)
    monkeypatch.setattr(Gang, "train", lambda gang, *_: made.train(gang))
    use_engines(monkeypatch, made.engine)
    monkeypatch.setattr(compare, "draw", lambda table, file: file)
    monkeypatch.setattr("megadistill.evaluate.study.page.page_of", lambda run: run.path.name)
    monkeypatch.setattr("megadistill.evaluate.study.page.save_png", lambda file, *_: file.touch())
    monkeypatch.setattr("megadistill.evaluate.report.page.svg", lambda _: "")
    return made


def test_a_study_scores_each_model_once_and_reports_what_came_back(world):
    world.broken = {"camopd-s1"}
    assert not world.run()
    assert world.events[:5] == [
        *("score base", "score specialist"),
        *("train mopd-s0", "score mopd-s0", "train camopd-s0"),
    ]
    assert not Path("runs/small/runs/camopd-s0/export").exists()
    assert Path("runs/small/runs/camopd-s1/export").exists(), "its evaluation still needs it"
    assert not Path("saved/camopd-s1").exists()
    assert "1 of 2 runs" in Path("runs/small/report/scores.md").read_text()

    world.broken = set()
    assert world.run()
    assert world.events == ["score camopd-s1"]
    # Domain, general and their average; regained (13 - 4) / (16 - 4) and kept (14 - 2) / (18 - 2).
    assert world.cells("camopd") == ["70.0", "65.0", "67.5", "75", "75", "+25.0", "-20.0"]
    assert world.cells("mopd")[3:5] == ["33", "100"]
    # SFT has RAFT's domain score halfway between its two points, where it answers 7 of 20.
    assert world.cells("raft")[3:] == ["+40.0", "-30.0", "35.0", "+25.0"]
    assert Path("runs/small/report/score_curves.png").exists()
    assert "general loss regained" in Path("runs/small/report/study.html").read_text()

    # Another machine has only the saved results, and other engines.
    text = write_report("runs/small")
    for folder in ("runs", "base", "specialist"):
        shutil.rmtree(folder)
    assert world.run("evaluation.serve.engine.threads=2")
    assert world.events == []
    assert write_report("runs/small") == text
    with pytest.raises(ValueError, match=r"saved/scores/eval-base.json: .*different"):
        world.run("evaluation.args=[benchmarks.general.max_tokens=5]")
    rows = Path("domain.jsonl").read_text()
    Path("domain.jsonl").write_text(rows.replace('"7"', '"8"'))
    with pytest.raises(ValueError, match=r"saved/scores/eval-base.json: .*different"):
        world.run()
    Path("domain.jsonl").unlink()
    assert world.run(), "the report does not need the rows"
    Path("domain.jsonl").write_text(rows)
    Path("saved/scores/eval-raft-s0.json").unlink()
    shutil.rmtree("runs")
    with pytest.raises(ValueError, match=r"eval-raft-s0: .*raft-s0/export does not exist"):
        world.run()


@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("evaluation.trade=[general, ifeval]", r"evaluation.trade: found 'ifeval'"),
        ("evaluation.steps.sft=[4]", r"evaluation.steps: found 4, .*sft-s0"),
        ("evaluation.steps.sft=[3]", r"export_every: found 3"),
        ("evaluation.steps.gkd=[2]", r"evaluation.steps: found 'gkd'"),
        ("single_seed=[gkd]", r"single_seed: found 'gkd'"),
        ("evaluation.models.sft=./base", r"evaluation.models: found \['sft'\]"),
        ("evaluation.serve.path=./base", r"serve.path"),
        ("evaluation.serve.max_len=5", r"max_len"),
        ("evaluation.args=[systems.mine.path=./base]", r"evaluation.config: .*\['mine'\]"),
    ],
)
def test_a_bad_evaluation_is_rejected_before_any_work(world, override, message):
    with pytest.raises(ValueError, match=message):
        world.run(override)
    assert world.events == []
