"""`recover` and `specialize` from the command line to their directory, with a toy program."""

import json
import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

import megadistill
from megadistill.commands.api import pipelines
from megadistill.commands.cli import main
from megadistill.commands.cli.check import problem_of
from megadistill.common.utils import hashing
from megadistill.config import RecoverConfig, kind_of, load
from megadistill.launch.workflow.shards import OUTPUT
from megadistill.recipes.pipeline import running
from megadistill.recipes.pipeline.inputs import checks
from megadistill.recipes.pipeline.inputs import request as inputs
from megadistill.recipes.pipeline.report import delivery
from megadistill.recipes.scheduler.phases import Phase
from tests.helpers.planted import assert_planted, plant
from tests.helpers.tiny import make_tokenizer, set_today, write_model
from tests.recipes.pipeline.findings import recovery, specialization

RECOVER = "recover tuned --base base --domain d.csv"
OUT = Path("runs/recover_tuned")


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    folder = tmp_path_factory.mktemp("inputs")
    write_model(folder / "base", eos_token_id=1)
    shutil.copytree(folder / "base", folder / "tuned")
    change_last_weight(folder / "tuned")
    (folder / "d.csv").write_text("text,category\n" + "".join(f"t{n},c\n" for n in range(40)))
    return folder


def change_last_weight(model):
    content = bytearray((model / "model.safetensors").read_bytes())
    content[-2] += 1
    (model / "model.safetensors").write_bytes(content)


@pytest.fixture
def toy(models, tmp_path, monkeypatch):
    """Run in a copy of the inputs, with a program that fails after `fails_after` phases."""
    shutil.copytree(models, tmp_path / "work")
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    state = SimpleNamespace(calls=[], fails_after=None, changes={})

    def program(workspace, driver):
        state.calls.append((workspace.config, driver))
        workspace.data.mkdir(exist_ok=True)
        (workspace.data / f"seed-{workspace.config.seed}").touch()
        for number in range(2):
            if number == state.fails_after:
                raise ValueError("the toy failed")
            yield Phase(f"Phase {number}", [], seconds=1, later_seconds=1)
        if isinstance(workspace.config, RecoverConfig):
            return recovery(tmp_path, **state.changes)
        return specialization(tmp_path)

    monkeypatch.setattr(pipelines, "_recover_program", program)
    monkeypatch.setattr(pipelines, "_specialize_program", program)
    monkeypatch.setattr(delivery, "results_page", lambda *_: "The page is slow to draw.")
    return state


@pytest.fixture
def cli(toy, capsys):
    def run(line):
        with pytest.raises(SystemExit) as ended:
            main(line.split())
        return ended.value.code, "".join(capsys.readouterr())

    return run


def test_a_finished_pipeline_prints_its_result_again_without_running(cli, toy):
    code, text = cli(RECOVER)
    outcome = megadistill.Outcome.read(OUT)
    assert (code, outcome.summary in text) == (0, True)
    assert "'category'" in text
    assert OUT.stat().st_mode & 0o777 == 0o700
    assert (OUT / "FORMAT").exists()
    assert problem_of(str(OUT), with_models=True) is None
    assert megadistill.recover(Path("tuned"), base="base", domain=Path("d.csv")) == outcome
    assert cli(f"{RECOVER} --seed 1")[0] == 2
    shutil.rmtree("tuned")
    OUT.rename("moved")
    assert megadistill.recover("moved").model_dir == Path("moved/model").absolute()
    assert len(toy.calls) == 1


def test_the_job_rejects_data_that_changed_while_it_was_queued(cli, toy, monkeypatch):
    toy.fails_after = 0
    cli(RECOVER)
    own = OUT.absolute() / "stages/allocation/shards/key/output"
    own.mkdir(parents=True)
    monkeypatch.setenv(OUTPUT, str(own))
    assert "the toy failed" in cli(f"recover {OUT}")[1]
    Path("d.csv").write_text(Path("d.csv").read_text() + "another,c\n")
    code, text = cli(f"recover {OUT}")
    assert (code, "other inputs" in text) == (2, True)
    assert own.exists()


def test_a_change_of_probes_resumes_a_finished_pipeline(cli, toy):
    cli(RECOVER)
    for value in ("0", "0", "null"):
        assert cli(f"recover {OUT} probes={value}")[0] == 0
    assert [config.probes for config, _ in toy.calls] == [None, 0, None]


def test_a_finished_pipeline_resumes_after_a_change_of_ifeval_or_of_a_config(cli, toy):
    toy.changes = {"returned": None, "verdict": "No model qualifies."}
    code, text = cli(RECOVER)
    assert (code, "No model qualifies." in text) == (1, True)
    assert cli(f"recover {OUT} ifeval=7")[0] == 1
    assert [config.ifeval for config, _ in toy.calls] == [None, 7]
    (OUT / "configs").mkdir()
    (OUT / "configs" / "benchmarks.yaml").touch()
    os.utime(OUT / "results.json", (0, 0))
    assert cli(f"recover {OUT}")[0] == 1
    assert len(toy.calls) == 3
    cli(f"recover {OUT} --max-domain-drop 0.1")
    assert [config.max_domain_drop for config, _ in toy.calls[2:]] == [0.03, 0.1]


def test_the_work_resumes_from_another_directory_on_another_day(cli, toy, monkeypatch):
    toy.fails_after = 1
    set_today(monkeypatch, "2025-01-02")
    assert cli(f"{RECOVER} --pattern \\b(c)")[0] == 2
    set_today(monkeypatch, "2025-03-04")
    monkeypatch.chdir("runs")
    again = "recover ../tuned/ --base ../base --domain ../d.csv --output recover_tuned"
    for line in (f"{again} --pattern \\b(c)", " ".join(toy.calls[0][1].command)):
        assert "the toy failed" in cli(line)[1]
    first, *others = (config for config, _ in toy.calls)
    assert others == [first, first] == [load(RecoverConfig, "recover_tuned/config.yaml")] * 2
    assert (str(first.date), first.domain.metric.pattern) == ("2025-01-02", "\\b(c)")


def test_once_a_phase_is_done_a_change_is_an_error_that_names_it(cli, toy):
    toy.fails_after = 1
    cli(RECOVER)
    stored = (OUT / "config.yaml").read_text()
    assert "minutes: found 5.0" in cli(f"{RECOVER} --minutes 5")[1]
    assert "domain: found null" in cli("recover tuned --base base")[1]
    assert (OUT / "config.yaml").read_text() == stored
    (OUT / "config.yaml").write_text(stored.replace("seed: 0", "seed: 3"))
    assert "seed: found 3" in cli(f"recover {OUT}")[1]
    change_last_weight(Path("tuned"))
    Path("d.csv").write_text("text,category\nother,c\n")
    code, text = cli(RECOVER)
    assert (code, "specialist: " in text, "domain.source: " in text) == (2, True, True)
    assert len(toy.calls) == 1


def test_work_with_sampled_hashes_resumes_and_then_notices_any_edit(cli, toy, monkeypatch):
    monkeypatch.setattr(hashing, "WHOLE_BYTES", 0)
    monkeypatch.setattr(hashing, "BLOCK_BYTES", 1)
    toy.fails_after = 1
    with hashing.sampled_fingerprints():
        cli(RECOVER)
    (OUT / "FORMAT").write_text("3")
    assert "the toy failed" in cli(RECOVER)[1]
    Path("d.csv").write_text(Path("d.csv").read_text().replace("t0,c", "t0,d"))
    assert "domain.source: " in cli(RECOVER)[1]
    assert len(toy.calls) == 2


def test_before_anything_is_done_a_change_starts_over(cli, toy):
    toy.fails_after = 0
    cli(RECOVER)
    cli(f"{RECOVER} --seed 1")
    assert [file.name for file in (OUT / "data").iterdir()] == ["seed-1"]


def test_starting_over_loses_none_of_the_users_files(cli, toy):
    toy.fails_after = 0
    cli(RECOVER)
    names = ["data/fixed.jsonl", "data/seed-1", "models/.fit.work/a", "stages/notes.txt"]
    plant(OUT, "notes.txt", *names)
    assert str(OUT / "earlier-1") in cli(f"{RECOVER} --seed 1")[1]
    cli(f"recover {OUT}/config.yaml --seed 2")
    assert [config.seed for config, _ in toy.calls] == [0, 1, 2]
    assert_planted(OUT, "notes.txt")
    assert_planted(OUT / "earlier-1", *names)
    assert load(RecoverConfig, OUT / "earlier-2/config.yaml").seed == 1
    assert not (OUT / "models").exists()


def test_starting_over_clears_the_files_of_an_unfinished_fit(cli, toy):
    toy.fails_after = 0
    cli(RECOVER)
    names = ["data/calibration-0123abcd.json", "models/fit-1-0123abcd/a", "stages/calibration/a"]
    plant(OUT, *names)
    cli(f"{RECOVER} --seed 1")
    assert [name for name in names if (OUT / name).exists()] == []
    assert_planted(OUT / "earlier-1", *names)


@pytest.mark.parametrize("name", ["data", "models", "stages"])
def test_starting_over_does_not_follow_a_link(cli, toy, name):
    toy.fails_after = 0
    cli(RECOVER)
    shutil.rmtree(OUT / name, ignore_errors=True)
    plant(Path("scratch"), "a.txt", "folder/b.txt")
    (OUT / name).symlink_to("../../scratch")
    text = cli(f"{RECOVER} --seed 1")[1]
    assert ("the toy failed" in text, "../../scratch" in text) == (True, True)
    assert_planted(Path("scratch"), "a.txt", "folder/b.txt")
    assert (OUT / "earlier-1" / name).samefile("scratch")


@pytest.mark.parametrize("target", ["base", "nowhere"])
def test_a_directory_that_holds_a_link_is_not_empty(cli, toy, target):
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
def test_an_input_inside_the_output_directory_is_rejected(cli, toy, arguments, flag):
    toy.fails_after = 0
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


@pytest.mark.parametrize("phases_done", [0, 1])
def test_work_that_0_3_began_with_an_input_inside_it_resumes(cli, toy, monkeypatch, phases_done):
    toy.fails_after = 0
    cli(RECOVER)
    shutil.copy("d.csv", OUT)
    toy.fails_after = phases_done
    with monkeypatch.context() as patch:
        patch.setattr(running, "reject_inputs_inside", lambda _: None)  # 0.3 had no such check.
        cli(f"recover tuned --base base --domain {OUT}/d.csv")
    toy.fails_after = None
    assert cli(f"recover {OUT}/config.yaml")[0] == 0
    assert toy.calls[-1][0].domain.source.path == str(OUT.absolute() / "d.csv")


def test_a_directory_that_holds_something_else_is_left_alone(cli, toy):
    toy.fails_after = 0
    cli("specialize base --data d.csv --rewriter tuned")
    assert toy.calls[0][0].rewriter == str(Path("tuned").absolute())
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
    assert "ifeval=0" in cli(RECOVER)[1]
    assert "ifeval" not in cli(f"{RECOVER} ifeval=0")[1]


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
    placement = inputs.ClusterOptions(**{k: v for k, v in options.items() if k != "overrides"})
    request = inputs.PipelineRequest(
        target="tuned",
        settings={"base": "base"},
        placement=placement,
        overrides=options.get("overrides", ()),
    )
    config = inputs.pipeline_config(RecoverConfig, request)
    assert (config.slurm, config.cluster.nodes, config.cluster.gpus_per_node) == expected


def test_the_stored_placement_holds_until_an_option_changes_it(cli, toy, monkeypatch):
    toy.fails_after = 1
    monkeypatch.setattr(shutil, "which", lambda name: name)
    cli(f"{RECOVER} --nodes 2 --gpus 8 cluster.partition=big")
    cli(f"recover {OUT}/config.yaml")
    cli(f"recover {OUT} --local")
    cli(f"recover {OUT}")
    clusters = [driver.cluster for _, driver in toy.calls]
    assert [one and (one.nodes, one.gpus_per_node) for one in clusters] == [(2, 8)] * 2 + [None] * 2
