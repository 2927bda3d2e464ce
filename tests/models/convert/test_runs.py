"""Conversion of real training runs and their checkpoints, compared with the runs' own exports."""

import json
import re
import shutil
from contextlib import chdir, closing
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file
from transformers import AutoModelForCausalLM

import megadistill
from megadistill.commands.verify.small_run import WORDS, make_model, save_model
from megadistill.config import RunConfig, parse
from megadistill.launch.rundir import WHOLE, RunDir, drop_checkpoint
from megadistill.models.convert import conversion
from megadistill.models.convert.base_record import BASE_FILE
from megadistill.models.convert.peft_files import merge_adapter
from megadistill.models.convert.student_record import RECORD_FILE
from megadistill.trainer import loop, setup
from tests.helpers.specialists import edit_json
from tests.migrations.support import RELEASES, run_cli, unpack
from tests.models.convert.conftest import assert_same, read_all
from tests.models.convert.test_conversion import run_tool

pytestmark = pytest.mark.megatron

LORA = {"rank": 2, "alpha": 6}
RUNS = {
    "full": {},
    "lora": {"precision": "bf16", "student": {"path": "student", "lora": LORA}},
    "adapter": {
        "precision": "bf16",
        "student": {"path": "student", "lora": LORA | {"export": "adapter"}},
    },
    # The held-out answers contradict the trained ones, so the loss on them rises.
    "best": {
        "checkpoint": {"every": 1, "keep": 1},
        "evaluate": {
            "every": 1,
            "answers": {"other": {"pool": "other", "prompts": None}},
            "best": {"metrics": {"other/nll": 1}, "keep": 1, "patience": None},
        },
    },
}


def train(name, changes):
    pools = {
        pool: {"sources": [{"kind": "file", "path": f"{pool}.jsonl", "answer": "answer"}]}
        for pool in ("words", "other")
    }
    pools["other"]["heldout"] = True
    tree = {
        "name": name,
        "device": "cpu",
        "precision": "fp32",
        "steps": 3,
        "student": {"path": "student"},
        "algorithm": {"kind": "sft", "pool": "words"},
        "data": {"max_prompt_tokens": 32, "pools": pools},
        "batch": {"size": 2, "micro_batch_tokens": 64},
        "optimizer": {"lr": 0.01},
        "checkpoint": {"every": 1, "keep": 2, "export_every": 2},
        "log": {"wandb": "off"},
    }
    config = parse(RunConfig, tree | changes)
    run = RunDir.of(config)
    run.create(config)
    run.begin_attempt()
    parts, state = setup.assemble(run)
    with closing(parts):
        loop.train(parts, state)


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    """A project whose configs name their model by a relative path, with the finished `RUNS`."""
    folder = tmp_path_factory.mktemp("original")
    save_model(make_model(num_hidden_layers=2), folder / "student")
    for pool, words, answer in (("words", WORDS[:6], "word7"), ("other", WORDS[6:9], "word9")):
        rows = [{"prompt": word, "answer": " ".join([answer] * 12)} for word in words]
        (folder / f"{pool}.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    with chdir(folder):
        for name, changes in RUNS.items():
            train(name, changes)
    return folder


@pytest.fixture
def runs(original, tmp_path, monkeypatch):
    """Copies of the runs. The working directory is neither theirs nor the model's."""
    monkeypatch.chdir(tmp_path)
    return shutil.copytree(original / "runs", tmp_path / "copies")


@pytest.fixture
def without_student(original):
    moved = (original / "student").rename(original / "moved")
    yield moved
    shutil.rmtree(original / "student", ignore_errors=True)
    moved.rename(original / "student")


@pytest.fixture
def convert(capsys):
    """Convert with the command, check that the result equals an export, and return the output."""

    def call(source, export, options=""):
        assert run_cli(f"convert hf {source} out {options}") == 0, capsys.readouterr().err
        assert_same(read_all(Path("out")), read_all(export))
        for file in export.iterdir():
            if file.suffix in (".json", ".jinja"):
                assert Path("out", file.name).read_text() == file.read_text(), file.name
        shutil.rmtree("out")
        return capsys.readouterr().out

    return call


@pytest.fixture
def refused(capsys):
    """Return the error of a conversion, after checking that every path it suggests converts."""

    def call(source, options=""):
        assert run_cli(f"convert hf {source} out {options}") == 2
        assert not Path("out").exists()
        error = capsys.readouterr().err
        advice = re.search(r"Pass (?:one of these instead: (.+)|(\S+) instead)\.$", error)
        for path in (advice[1] or advice[2]).split(", ") if advice else ():
            assert run_cli(f"convert hf {path} out") == 0, path
            shutil.rmtree("out")
        return error

    return call


def unfinish(run):
    """Leave a run as it is while it writes the checkpoint of step 3, and without exports."""
    RunDir(run).write_progress({"step": 3, "steps": 3, "done": False})
    for name in (WHOLE, ".metadata"):
        (run / "checkpoints/step-000003" / name).unlink()
    for name in ("export", "exports"):
        shutil.rmtree(run / name)


@pytest.mark.parametrize("name", ["full", "lora"])
def test_a_run_and_each_of_its_checkpoints_equal_its_exports(original, runs, convert, name):
    run = runs / name
    last, earlier = (original / "runs" / name / end for end in ("export", "exports/step-000002"))
    assert not torch.equal(
        *(read_all(one)["model.layers.0.mlp.up_proj.weight"] for one in (last, earlier))
    )
    assert "step 3 (the run's last step) from " in (output := convert(run, last))
    assert "checkpoints/step-000003" in output
    assert "step 3 " in convert(f"copies/{name}/checkpoints/", last)
    Path("link").symlink_to(run / "checkpoints/step-000002")
    for source in (run / "checkpoints/step-000002", "link/", run / "exports/step-000002"):
        assert "step 2 " in convert(source, earlier)
    unfinish(run)
    assert "step 2 (the latest complete checkpoint of an unfinished run" in convert(run, earlier)


def test_a_run_that_exports_an_adapter_gives_the_merged_model(original, runs, convert):
    merged = original / "runs/lora/export"
    assert (runs / "adapter/export" / BASE_FILE).is_file()
    convert(runs / "adapter", merged)
    shutil.rmtree(runs / "adapter/checkpoints")
    assert "adapter/export" in convert(runs / "adapter", merged)


def test_the_best_step_is_converted_although_its_checkpoint_is_gone(runs, convert):
    run = RunDir(runs / "best")
    best = run.read_result().export_step
    assert best < 3
    assert f"step {best} (the run's best step)" in convert(run.path, run.export)
    assert megadistill.megatron_to_hf(megadistill.Run(run.path), "api") == Path("api").absolute()
    assert Path("api/README.md").read_text() == (run.export / "README.md").read_text()
    megadistill.megatron_to_hf(run.checkpoint(3), "last")
    assert "Step 3 " in Path("last/README.md").read_text()
    run.write_progress({"step": 3, "steps": 4, "done": False})
    assert str(run.best_export(best)) in convert(run.path, Path("last"))


@pytest.mark.parametrize("name", ["full", "lora"])
def test_a_checkpoint_converts_away_from_its_run(original, runs, convert, refused, name):
    export = original / "runs" / name / "export"
    folder = (runs / name / "checkpoints").rename("saved")
    assert "step 3 " in convert(folder, export)
    (runs / name / "checkpoints").symlink_to(folder.absolute())
    for checkpoint in folder.iterdir():  # Earlier releases wrote no record.
        (checkpoint / RECORD_FILE).rename(f"{checkpoint.name}.json")
    with chdir(original):
        megadistill.megatron_to_hf(runs / name / "checkpoints/step-000003", runs / "linked")
    assert_same(read_all(runs / "linked"), read_all(export))
    renamed = (folder / "step-000003").rename("renamed")
    if name == "full":
        assert "--model" in refused(renamed)
        convert(renamed, export, f"--model {original}/student")
    else:
        assert "config.yaml" in refused(renamed, f"--model {original}/student")
    Path("step-000003.json").rename(renamed / RECORD_FILE)
    assert "step 3 " in convert(renamed, export)


@pytest.mark.parametrize("name", ["full", "lora"])
def test_a_model_that_has_moved_or_changed_is_asked_for(
    original, runs, without_student, convert, refused, name
):
    run, earlier = runs / name, original / "runs" / name / "exports/step-000002"
    convert(run, run / "export")  # The run's exports have all that is needed.
    unfinish(run)
    assert re.search("'student' cannot be found.*--model", refused(run))
    save_model(make_model(num_hidden_layers=2, seed=1), original / "student")
    assert re.search("'student' has changed.*--model", refused(run))
    convert(run, earlier, f"--model {without_student}")
    other = save_model(make_model(num_hidden_layers=2, hidden_size=32), Path("other"))
    assert "--model" in refused(run, f"--model {other}")


def resaved(model, target, dtype):
    """Save a model again with transformers, in another dtype and in many shards."""
    shutil.copytree(model, target, ignore=shutil.ignore_patterns("model*"))
    loaded = AutoModelForCausalLM.from_pretrained(model, dtype=dtype)
    loaded.save_pretrained(target, max_shard_size="8KB")
    return target


def forget_base(run):
    """Leave a run as release 0.7 wrote it."""
    for file in run.rglob(BASE_FILE):
        file.unlink()
    for file in run.glob(f"checkpoints/*/{WHOLE}"):
        marker = json.loads(file.read_text())
        for listing in marker.values():
            if isinstance(listing, dict):
                listing.pop(BASE_FILE, None)
        file.write_text(json.dumps(marker))


@pytest.mark.parametrize("is_recorded", [True, False])
@pytest.mark.parametrize("name", ["lora", "adapter"])
def test_adapters_are_merged_into_other_weights_only_with_force(
    original, runs, convert, refused, name, is_recorded
):
    run = runs / name
    if not is_recorded:
        forget_base(run)
    if name == "adapter":
        shutil.rmtree(run / "checkpoints")
    copy = resaved(original / "student", Path("copy"), torch.float32)
    convert(run, original / "runs/lora/export", f"--model {copy}")
    other = shutil.copytree(original / "student", Path("other"))
    tensors = read_all(other)
    tensors["model.layers.1.mlp.up_proj.weight"] *= 1.01
    save_file(tensors, other / "model.safetensors")
    assert re.search("other base weights.*--force", refused(run, f"--model {other}"))
    assert run_cli(f"convert hf {run} out --model {other} --force") == 0


def test_a_resaved_base_is_recognized_after_the_original_is_gone(
    original, runs, without_student, refused
):
    run = runs / "adapter"
    expected = read_all(original / "runs/lora/export")
    copy = resaved(without_student, Path("copy"), torch.bfloat16)
    assert_same(read_all(megadistill.megatron_to_hf(run, "named", model=copy)), expected)
    shutil.copytree(copy, original / "student")
    assert_same(read_all(megadistill.megatron_to_hf(run, "found")), expected)
    merge_adapter(run / "export", "merged")
    shutil.rmtree(original / "student")
    save_model(make_model(num_hidden_layers=2, seed=1), original / "student")
    with pytest.raises(ValueError, match="other base weights"):
        merge_adapter(run / "export", "wrong")
    forget_base(run)
    assert re.search("cannot be compared.*--force", refused(run, f"--model {copy}"))


@pytest.mark.parametrize("is_recorded", [True, False])
@pytest.mark.parametrize("name", ["full", "lora"])
def test_a_model_with_other_settings_is_refused(original, runs, refused, name, is_recorded):
    if not is_recorded:
        forget_base(runs / name)
    other = shutil.copytree(original / "student", Path("other"))
    edit_json(other / "config.json", rms_norm_eps=0.25)
    for source in (runs / name, runs / name / "exports/step-000002"):
        assert re.search("rms_norm_eps.*0.25", refused(source, f"--model {other}"))


def test_a_checkpoint_that_training_deletes_gives_way_to_a_newer_one(runs, convert, monkeypatch):
    run = RunDir(runs / "full")
    run.write_progress({"step": 3, "steps": 4, "done": False})
    later = run.checkpoint(3).rename("later")
    write = conversion.write_text_model

    def write_during_a_save(*arguments):
        if later.exists():
            later.rename(run.checkpoint(3))
            drop_checkpoint(run.checkpoint(2))
        write(*arguments)

    monkeypatch.setattr(conversion, "write_text_model", write_during_a_save)
    assert "step 3 " in convert(run.path, run.export)


def test_errors_suggest_only_paths_that_convert(original, runs, refused):
    run = RunDir(runs / "full")
    for source in ("checkpoints/step-000001", "config.yaml"):
        assert str(run.checkpoint(3)) in refused(run.path / source)
    for other in set(RUNS) - {"full"}:
        shutil.rmtree(runs / other)
    for source in ("copies", "copies/ful"):
        assert "copies/full" in refused(source)
    assert "no such directory" in refused("nothing/here")
    assert "convert megatron" in refused(original / "student")
    megadistill.hf_to_megatron(original / "student", "theirs/iter_0000007")
    assert "theirs/iter_0000007" in refused("theirs")

    file = run.checkpoint(3) / "__0_0.distcp"
    content = bytearray(file.read_bytes())
    content[len(content) // 2] ^= 1
    file.write_bytes(content)
    assert re.search(rf"{file.name} is missing or damaged.*{run.export}", refused(run.path))
    unfinish(run.path)
    assert re.search(rf"incomplete.*{run.checkpoint(2)}", refused(run.checkpoint(3)))
    drop_checkpoint(run.checkpoint(2))
    assert "no complete checkpoint" in refused(run.path)


@pytest.mark.parametrize("version", RELEASES)
def test_the_script_converts_a_run_of_every_release(version, tmp_path, monkeypatch):
    unpack(f"{version}-directories", tmp_path)
    monkeypatch.chdir(tmp_path)
    export = Path("runs/camopd/export").rename("expected")
    assert run_tool("megatron_to_hf.py", "runs/camopd", "out", monkeypatch=monkeypatch) == 0
    assert_same(read_all(Path("out")), read_all(export))
