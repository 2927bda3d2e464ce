"""What the commands say about a run or an evaluation with images, before anything is queued."""

import json
import shutil
from dataclasses import replace

import pytest
from safetensors.torch import load_file, save_file
from transformers import AutoModelForImageTextToText
from typer.testing import CliRunner

from megadistill.commands.cli import app
from megadistill.commands.verify.small_run import make_model, save_model
from megadistill.config import ConfigError, EvaluateConfig, RunConfig, parse
from megadistill.config.core_yaml import read_yaml
from megadistill.evaluate.requirements import check_items
from megadistill.trainer.planning.estimate import step_seconds, trainer_memory
from megadistill.trainer.planning.plan import make_job
from megadistill.trainer.planning.towers import TowerSize
from megadistill.trainer.preflight import model_problems
from tests.helpers.image_models import FAMILIES, picture, save_image_model, write_chats


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("images")
    for family in FAMILIES:
        save_image_model(family, folder / family)
    save_image_model("idefics3", folder / "other", seed=1)
    save_model(make_model(), folder / "text")
    write_chats(folder)
    return folder


def run_tree(folder, **changes):
    rows = {"sources": [{"kind": "file", "path": str(folder / "rows.jsonl")}]}
    data = {"max_prompt_tokens": 256, "max_image_tokens": 32, "heldout_fraction": 0}
    return {
        "name": "run",
        "runs_dir": str(folder),
        "steps": 2,
        "device": "cpu",
        "student": {"path": str(folder / "idefics3")},
        "teachers": {"t": {"path": str(folder / "other")}},
        "algorithm": {"kind": "raft", "pool": "rows", "teacher": "t", "top_k": 8},
        "data": data | {"pools": {"rows": rows}},
        "batch": {"size": 4},
        "rollout": {"max_tokens": 8},
        **changes,
    }


def invoke(*arguments):
    result = CliRunner().invoke(app, list(map(str, arguments)), env={"COLUMNS": "200"})
    assert result.exit_code == 0, result.output
    return result.stdout


def test_data_show_counts_the_image_tokens(folder, tmp_path):
    (tmp_path / "run.yaml").write_text(json.dumps(run_tree(folder)))
    shown = invoke("data", "show", tmp_path / "run.yaml")
    assert "<row_1_col_1>[4 image tokens]" in shown
    (row,) = (line for line in shown.splitlines() if line.startswith("images"))
    assert row.split()[-1] == "32"  # Two tiles and four, each with an overview.


def test_new_sets_the_limit_for_rows_with_images(folder):
    text = invoke(
        "new", "sft", "--student", folder / "idefics3", "--domain-prompts", folder / "rows.jsonl"
    )
    assert read_yaml(text)["data"]["max_image_tokens"] == 256


@pytest.mark.parametrize("family", FAMILIES)
def test_the_towers_size_is_that_of_its_layers_matrices(family, folder):
    model = AutoModelForImageTextToText.from_pretrained(folder / family)
    matrices = [
        parameter.numel()
        for name, parameter in model.named_parameters()
        if "vis" in name and ".0." in name and parameter.ndim == 2
    ]
    patches = 1 if family == "gemma3" else 4
    assert TowerSize.of(folder / family) == TowerSize(sum(matrices), patches)


def test_plan_counts_the_towers_and_their_time(folder):
    config = parse(RunConfig, run_tree(folder, device="cuda", cluster={"gpus_per_node": 2}))
    job = make_job(config, "h100")
    assert job.lengths.image == (32 + 32 + 24 + 0) / 4
    assert trainer_memory(job)["vision towers"] == 2 * 2 * job.tower.parameters
    without = step_seconds(replace(job, tower=TowerSize()))
    assert all(step_seconds(job)[phase] > without[phase] for phase in ("score", "rollout"))


def test_a_run_with_images_is_checked_before_the_queue(folder, tmp_path):
    def problems(**changes):
        found = model_problems(parse(RunConfig, run_tree(folder, **changes)))
        return [problem.split(":")[0] for problem in found if "max_image_tokens" in problem]

    assert problems() == []
    assert problems(parallel={"cp": 2}) == ["parallel.cp"]
    assert problems(teachers={"t": {"path": str(folder / "text")}}) == ["teachers.t.path"]
    assert problems(teachers={"t": {"path": str(folder / "gemma3")}}) == ["teachers.t.path"]
    teacher = shutil.copytree(folder / "other", tmp_path / "teacher")
    settings = json.loads((teacher / "config.json").read_text())
    (teacher / "config.json").write_text(json.dumps(settings | {"scale_factor": 1}))
    assert problems(teachers={"t": {"path": str(teacher)}}) == ["teachers.t.path"]
    (teacher / "config.json").write_text(json.dumps(settings))
    weights = load_file(teacher / "model.safetensors")
    save_file({n: w for n, w in weights.items() if "vis" not in n}, teacher / "model.safetensors")
    assert problems(teachers={"t": {"path": str(teacher)}}) == ["teachers.t.path"]
    raw = run_tree(folder)["algorithm"] | {"teacher_prompt_style": "raw"}
    assert problems(algorithm=raw) == ["algorithm"]


def test_an_evaluation_notices_a_changed_image_and_a_model_without_sight(folder, tmp_path):
    file, _ = write_chats(tmp_path)

    def suffix(model):
        systems = {"one": {"kind": "serve", "path": str(folder / model)}}
        tree = {"name": "e", "systems": systems, "benchmarks": {"token_f1": {"path": str(file)}}}
        return check_items(parse(EvaluateConfig, tree), "token_f1", file)

    before = suffix("gemma3")
    assert suffix("gemma3") == before
    picture(9, 9).save(tmp_path / "tall.png")
    assert suffix("gemma3") != before
    with pytest.raises(ConfigError, match=r"systems\.one: .*llama model"):
        suffix("text")


def test_held_out_metrics_on_images_need_models_that_see(folder, tmp_path):
    tree = {
        "name": "e",
        "runs_dir": str(tmp_path),
        "systems": {"one": {"kind": "serve", "path": str(folder / "text")}},
        "data": run_tree(folder)["data"],
        "heldout_metrics": {"nll": {"kind": "nll", "pool": "rows"}},
        "benchmarks": {},
    }
    (tmp_path / "eval.yaml").write_text(json.dumps(tree))
    result = CliRunner().invoke(app, ["eval", "run", str(tmp_path / "eval.yaml")])
    assert result.exit_code == 2
    assert "systems.one: data has images" in result.output


@pytest.mark.parametrize(
    ("student", "options", "reason"),
    [("idefics3", ["--campaign"], "refinement cannot read"), ("text", [], "only Qwen3.5")],
)
def test_new_says_why_it_cannot_use_the_images(student, options, reason, folder):
    arguments = ["--student", str(folder / student), "--domain-prompts", str(folder / "rows.jsonl")]
    result = CliRunner().invoke(app, ["new", "raft", *arguments, *options])
    assert result.exit_code == 2
    assert reason in result.output
