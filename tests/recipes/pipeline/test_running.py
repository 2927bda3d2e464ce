"""`recover` and `specialize` from the command line to their directory, with simulated work."""

import json
import shutil
from pathlib import Path

import pytest

import megadistill
from megadistill.commands.cli.check import problem_of
from megadistill.common.utils import hashing
from megadistill.config import RecoverConfig, kind_of, load, read_tree
from megadistill.launch.workflow.campaign import Campaign
from megadistill.recipes.pipeline import running
from megadistill.recipes.pipeline.inputs import checks
from megadistill.recipes.pipeline.inputs.request import (
    ClusterOptions,
    PipelineRequest,
    pipeline_config,
)
from tests.helpers.planted import assert_planted, plant
from tests.helpers.tiny import make_tokenizer, set_today
from tests.recipes.pipeline.simulation import Simulation

pytestmark = pytest.mark.integration
RECOVER = "recover tuned --base base --domain d.csv --method fit ifeval=0 probes=0"
OUT = Path("runs/recover_tuned")
UNFINISHED = "A stage has not finished"


def change_last_weight(model):
    content = bytearray((model / "model.safetensors").read_bytes())
    content[-2] += 1
    (model / "model.safetensors").write_bytes(content)


@pytest.fixture
def toy(inputs, tmp_path, monkeypatch):
    """Run in a copy of the inputs. By default, the first stage fails."""
    shutil.copytree(inputs / "base", tmp_path / "work" / "base")
    shutil.copytree(inputs / "specialist", tmp_path / "work" / "tuned")
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    rows = (f"question {n},label_{n % 7}\n" for n in range(60))
    Path("d.csv").write_text("text,category\n" + "".join(rows))
    return Simulation(inputs, OUT, failing=("rows",))


@pytest.fixture
def cli(toy, capsys):
    return lambda line: (toy.run(*line.split()), "".join(capsys.readouterr()))


def stored_config(root=OUT):
    return load(RecoverConfig, root / "config.yaml")


def test_a_finished_pipeline_prints_its_result_again_without_running(cli, toy):
    toy.failing = ()
    code, text = cli(RECOVER)
    outcome = megadistill.Outcome.read(OUT)
    assert (code, outcome.summary in text) == (0, True)
    assert "'category'" in text
    assert OUT.stat().st_mode & 0o777 == 0o700
    assert (OUT / "FORMAT").exists()
    assert problem_of(str(OUT), with_models=True) is None
    assert cli(f"{RECOVER} --seed 1")[0] == 2
    settings = {"base": "base", "method": "fit", "overrides": {"ifeval": 0, "probes": 0}}
    with toy.active():
        assert megadistill.recover(Path("tuned"), domain=Path("d.csv"), **settings) == outcome
        shutil.rmtree("tuned")
        OUT.rename("moved")
        assert megadistill.recover("moved").model_dir == Path("moved/model").absolute()
    assert toy.started == []


def test_a_deleted_model_is_restored_or_reported_as_missing(cli, toy):
    toy.failing = ()
    assert cli(f"{RECOVER} --adapter-rank 2")[0] == 0
    model, adapter = OUT / "model", OUT / "adapter"
    before = {file: file.read_bytes() for file in (*model.iterdir(), *adapter.iterdir())}
    shutil.rmtree(model)
    next(adapter.glob("*.safetensors")).unlink()
    assert f"{model} is missing" in cli(f"report {OUT}")[1]
    assert (cli(f"recover {OUT}")[0], toy.started) == (0, [])
    assert {file: file.read_bytes() for file in before} == before
    shutil.rmtree(model)
    shutil.rmtree(OUT / "models")
    code, text = cli(f"recover {OUT}")
    assert (code, f"{model}: " in text, toy.started) == (2, True, [])


def test_the_work_resumes_from_another_directory_on_another_day(cli, toy, monkeypatch):
    toy.failing = ("fit",)
    set_today(monkeypatch, "2025-01-02")
    code, text = cli(f"{RECOVER} --pattern \\b(label_.)")
    first = stored_config()
    assert (code, str(first.date), first.domain.metric.pattern) == (2, "2025-01-02", "\\b(label_.)")
    set_today(monkeypatch, "2025-03-04")
    monkeypatch.chdir("runs")
    again = "recover ../tuned/ --base ../base --domain ../d.csv --output recover_tuned"
    again += " --method fit ifeval=0 probes=0 --pattern \\b(label_.)"
    for line in (again, text.rpartition("run: megadistill ")[2]):
        assert UNFINISHED in cli(line)[1]
        assert toy.started == ["fit"]
        assert stored_config(Path("recover_tuned")) == first


def test_once_a_stage_is_done_a_change_is_an_error_that_names_it(cli, toy):
    toy.failing = ("fit",)
    cli(RECOVER)
    stored = (OUT / "config.yaml").read_text()
    assert "thought_tokens: found 5" in cli(f"{RECOVER} thought_tokens=5")[1]
    assert "domain: found null" in cli("recover tuned --base base")[1]
    assert (OUT / "config.yaml").read_text() == stored
    (OUT / "config.yaml").write_text(stored.replace("seed: 0", "seed: 3"))
    assert "seed: found 3" in cli(f"recover {OUT}")[1]
    change_last_weight(Path("tuned"))
    Path("d.csv").write_text("text,category\nother,c\n")
    code, text = cli(RECOVER)
    assert (code, "specialist: " in text, "domain.source: " in text) == (2, True, True)
    assert toy.started == []


def test_work_with_sampled_hashes_resumes_and_then_notices_any_edit(cli, toy, monkeypatch):
    monkeypatch.setattr(hashing, "WHOLE_BYTES", 0)
    monkeypatch.setattr(hashing, "BLOCK_BYTES", 1)
    toy.failing = ("fit",)
    with hashing.sampled_fingerprints():
        cli(RECOVER)
    (OUT / "FORMAT").write_text("3")
    assert UNFINISHED in cli(RECOVER)[1]
    Path("d.csv").write_text(
        Path("d.csv").read_text().replace("question 1,label_1", "question 1,label_2")
    )
    assert "domain.source: " in cli(RECOVER)[1]
    assert toy.started == []


def test_before_anything_is_done_a_change_starts_over(cli):
    cli(RECOVER)
    cli(RECOVER.replace("--method fit", "--seed 1"))
    assert read_tree(OUT / "configs/rows.yaml")["seed"] == 1
    assert (OUT / "configs/conversations.yaml").exists()
    assert not (OUT / "configs/fit.yaml").exists()


def test_starting_over_loses_none_of_the_users_files(cli):
    cli(RECOVER)
    names = ["data/fixed.jsonl", "models/.fit.work/a", "recover/stages/notes.txt", "runs/a"]
    plant(OUT, "notes.txt", *names)
    assert str(OUT / "earlier-1") in cli(f"{RECOVER} --seed 1")[1]
    cli(f"recover {OUT}/config.yaml --seed 2")
    assert_planted(OUT, "notes.txt")
    assert_planted(OUT / "earlier-1", *names)
    assert [stored_config(OUT / name).seed for name in ("earlier-1", "earlier-2", "")] == [0, 1, 2]
    assert not (OUT / "models").exists()


@pytest.mark.parametrize("name", ["data", "models", "stages"])
def test_starting_over_does_not_follow_a_link(cli, name):
    cli(RECOVER)
    shutil.rmtree(OUT / name, ignore_errors=True)
    plant(Path("scratch"), "a.txt", "folder/b.txt")
    (OUT / name).symlink_to("../../scratch")
    text = cli(f"{RECOVER} --seed 1")[1]
    assert (UNFINISHED in text, "../../scratch" in text) == (True, True)
    assert_planted(Path("scratch"), "a.txt", "folder/b.txt")
    assert (OUT / "earlier-1" / name).samefile("scratch")


@pytest.mark.parametrize("target", ["base", "nowhere"])
def test_a_directory_that_holds_a_link_is_not_empty(cli, target):
    OUT.mkdir(parents=True)
    (OUT / "models").symlink_to(Path(target).absolute())
    assert "did not write it" in cli(RECOVER)[1]
    assert list(OUT.iterdir()) == [OUT / "models"]


@pytest.mark.parametrize(
    ("arguments", "flag"),
    [
        (f"tuned --domain {OUT}/data/fixed.csv", "--domain"),
        (f"tuned --domain {OUT}/*/fixed.csv", "--domain"),
        ("tuned --domain link.csv", "--domain"),
        (f"tuned --domain d.csv --domain-test {OUT}/linked/d.csv", "--domain-test"),
        (f"{OUT}/models/tuned", "SPECIALIST"),
    ],
)
def test_an_input_inside_the_output_directory_is_rejected(cli, arguments, flag):
    cli(RECOVER)
    shutil.copy("d.csv", OUT / "data/fixed.csv")
    shutil.copytree("tuned", OUT / "models/tuned")
    Path("link.csv").symlink_to(OUT / "data/fixed.csv")
    Path("scratch").mkdir()
    shutil.copy("d.csv", "scratch")
    (OUT / "linked").symlink_to("../../scratch")
    before = sorted(OUT.rglob("*"))
    code, text = cli(f"recover {arguments} --base base --output {OUT}")
    assert (code, f"{flag}: " in text, "inside the output" in text) == (2, True, True)
    assert sorted(OUT.rglob("*")) == before


@pytest.mark.parametrize("stage", ["rows", "fit"])
def test_work_that_0_3_began_with_an_input_inside_it_resumes(cli, toy, monkeypatch, stage):
    cli(RECOVER)
    shutil.copy("d.csv", OUT)
    toy.failing = (stage,)
    with monkeypatch.context() as patch:
        patch.setattr(running, "reject_inputs_inside", lambda _: None)  # 0.3 had no such check.
        cli(RECOVER.replace("d.csv", f"{OUT}/d.csv"))
    assert UNFINISHED in cli(f"recover {OUT}/config.yaml")[1]
    assert toy.started == [stage]
    assert stored_config().domain.source.path == str(OUT.absolute() / "d.csv")


def test_a_directory_that_holds_something_else_is_left_alone(cli):
    cli("specialize base --data d.csv --rewriter tuned")
    assert read_tree("runs/specialize_d/config.yaml")["rewriter"] == str(Path("tuned").absolute())
    assert kind_of("runs/specialize_d/config.yaml") == "specialize"
    assert "megadistill specialize" in cli("recover runs/specialize_d")[1]
    before = sorted(Path().rglob("*"))
    for output in ("base", "d.csv", "runs", "runs/specialize_d"):
        code, text = cli(f"{RECOVER} --output {output}")
        assert (code, f"--output: {Path(output).absolute()}" in text) == (2, True)
    assert sorted(Path().rglob("*")) == before


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("recover nothing --base base --domain no.csv", ["SPECIALIST: ", "--domain: ", "no.csv"]),
        ("recover tuned", ["--base"]),
        ("recover base --base base", ["--base: ", "same weights"]),
        ("recover tuned --base other", ["--base: ", "tokenizer"]),
        ("recover tuned --base plain", ["--base: ", "chat template"]),
        ("recover tuned --base base --metric numeric", ["--domain: "]),
        (f"{RECOVER} --max-domain-drop 3", ["write 0.03"]),
        (f"{RECOVER} --minutes 0", ["minutes: found 0"]),
        (f"{RECOVER} --metric regex", ["pattern"]),
        (f"{RECOVER} --gpus 2", ["--gpus: found 2"]),
        (f"{RECOVER} --nodes 2", ["sbatch", "--local"]),
        (f"{RECOVER} --domain-test de.jsonl", ["--domain-test: ", "domain.test.prompt=FIELD"]),
        (f"{RECOVER} --output /elsewhere", ["--output: found /elsewhere"]),
        ("specialize base", ["--data"]),
        ("specialize base --data de.jsonl domain.source.prompt=de", ["domain.source.answer="]),
    ],
)
def test_bad_input_is_named_by_its_flag_before_anything_is_written(
    cli, monkeypatch, line, expected
):
    monkeypatch.setenv("PATH", "")
    monkeypatch.setenv("MEGADISTILL_ROOTS", str(Path.cwd()))
    Path("de.jsonl").write_text(json.dumps({"de": "Satz"}))
    if "other" in line:
        make_tokenizer(["x y z"]).save_pretrained(shutil.copytree("base", "other"))
    if "plain" in line:
        Path(shutil.copytree("base", "plain"), "chat_template.jinja").unlink()
    code, text = cli(line)
    assert code == 2
    assert all(part in text for part in expected), text
    assert not Path("runs").exists()


def test_a_missing_extra_is_reported_unless_it_is_not_needed(cli, monkeypatch):
    monkeypatch.setattr(checks, "IFEVAL_MODULES", ("no_such_module",))
    assert "ifeval=0" in cli(f"{RECOVER} ifeval=null")[1]
    assert UNFINISHED in cli(RECOVER)[1]


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, (False, 1, 4)),
        ({"gpus": 0}, (False, 1, 0)),
        ({"nodes": 1, "gpus": 8}, (True, 1, 8)),
        ({"profile": "site.yaml"}, (True, 2, 1)),
        ({"profile": "site.yaml", "local": True}, (False, 1, 4)),
        ({"overrides": ["site.yaml", "cluster.gpus_per_node=8"]}, (True, 2, 8)),
        ({"overrides": ["cluster.gpus_per_node=2"]}, (False, 1, 2)),
    ],
)
def test_nodes_or_a_site_profile_ask_for_slurm(toy, monkeypatch, options, expected):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1,2,3")
    Path("site.yaml").write_text("cluster: {nodes: 2, gpu_type: h100}")
    placement = ClusterOptions(**{k: v for k, v in options.items() if k != "overrides"})
    request = PipelineRequest(
        target="tuned",
        settings={"base": "base"},
        placement=placement,
        overrides=options.get("overrides", ()),
    )
    config = pipeline_config(RecoverConfig, request)
    assert (config.slurm, config.cluster.nodes, config.cluster.gpus_per_node) == expected


def test_the_stored_placement_holds_until_an_option_changes_it(cli, toy, monkeypatch):
    submitted = []

    def submit(campaign):
        submitted.append(campaign.config.cluster)

    monkeypatch.setattr(checks.shutil, "which", lambda name: name)
    monkeypatch.setattr(Campaign, "submit", submit)
    for line in (f"{RECOVER} --nodes 2 --gpus 8 cluster.partition=big", f"recover {OUT}"):
        code, text = cli(line)
        assert (code, "megadistill status" in text, toy.started) == (0, True, [])
    for line in (f"recover {OUT} --local", f"recover {OUT}/config.yaml"):
        assert (cli(line)[0], toy.started) == (2, ["rows"])
    assert [(one.partition, one.gpus_per_node) for one in submitted] == [("big", 8)] * 2
