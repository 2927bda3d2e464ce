"""The command line: help without heavy imports, one message and code 2 for a user's mistake."""

import errno
import json
import os
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
import typer
import yaml

from megadistill.commands.cli import main
from megadistill.commands.cli.application import Command, app, check_words
from megadistill.commands.verify.small_run import make_model, save_model, write_run
from megadistill.config import RunConfig, parse
from megadistill.launch.rundir import RunDir
from tests.helpers.tiny import (
    Tree,
    camopd_tree,
    make_config,
    raft_tree,
    sft_tree,
    write_model,
    write_model_config,
)

FAMILIES = {
    "campaign": ["submit", "resume"],
    "eval": ["run", "compare"],
    "config": ["show", "check", "schema"],
    "study": ["run", "report"],
    "recipes": ["list", "copy"],
    "convert": ["megatron", "hf", "adapter", "fapm", "merge", "fit"],
}
ROOT_COMMAND = typer.main.get_command(app)
LINES = [[name] for name in ROOT_COMMAND.commands]
LINES += [[name, verb] for name in FAMILIES for verb in FAMILIES[name]]
HIDDEN = {
    "": {"node", "job-config", "check-words", "shard"},
}


def run_cli(*arguments: str) -> int:
    """The exit code of a command run in this process."""
    with pytest.raises(SystemExit) as ended:
        main(arguments)
    assert isinstance(ended.value.code, int)
    return ended.value.code


def write(file: Path, tree: Tree) -> str:
    file.write_text(yaml.safe_dump(tree), encoding="utf-8")
    return str(file)


@pytest.mark.parametrize("verb", LINES, ids=" ".join)
def test_every_command_has_help_with_an_example_that_parses(
    verb: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_cli(*verb, "--help") == 0
    text = capsys.readouterr().out
    assert text.startswith(f"Usage: megadistill {' '.join(verb)} ")
    examples = re.findall(r"^  megadistill (.*)", text.split("\nExample")[1], re.M)
    assert examples
    for example in map(str.split, examples):
        assert example[: len(verb)] == verb
        check_words("example", example)
    for parameter in command_at(verb).params:
        assert parameter.hidden or parameter.help, parameter.name


def command_at(words):
    command = ROOT_COMMAND
    for word in words:
        command = command.commands[word]
    return command


@pytest.mark.parametrize("columns", [20, 60, 80, 200])
@pytest.mark.parametrize("family", ["", *FAMILIES])
def test_help_lists_every_public_command_with_its_whole_summary(
    family, columns, capsys, monkeypatch
):
    monkeypatch.setenv("COLUMNS", str(columns))
    assert run_cli(*family.split(), "--help") == 0
    text = capsys.readouterr().out
    commands = command_at(family.split()).commands
    listed = re.findall(r"^  ([a-z][a-z-]*)  ", text, re.M)
    assert sorted(listed) == sorted(commands.keys() - HIDDEN.get(family, set()))
    for name in listed:
        summary = commands[name].help.split("\n\n")[0]
        assert "".join([name, *summary.split()]) in "".join(text.split())


def test_top_level_help_is_grouped_by_task(capsys):
    assert run_cli("-h") == 0
    sections = dict(re.findall(r"^(\w.*):\n((?:  .*\n)+)", capsys.readouterr().out, re.M))
    names = re.findall(r"^  (\w+)  ", "".join(sections.values()), re.M)
    path = ["verify", "refine", "submit", "convert", "recover"]  # the order of the manual
    assert [name for name in names if name in path] == path
    assert "  recover  " in sections["Recipes (experimental)"]


def test_the_help_of_recover_names_the_settings_that_size_its_checks(capsys):
    assert run_cli("recover", "--help") == 0
    assert {"probes=N", "ifeval=N"} <= set(capsys.readouterr().out.split())


def test_help_names_the_stages_of_verify(capsys):
    from megadistill.commands.verify.stages import STAGES

    assert run_cli("verify", "--help") == 0
    assert ", ".join(STAGES) in " ".join(capsys.readouterr().out.split())


@pytest.mark.parametrize(
    ("short", "full"),
    [
        ("campaign CONFIG --local k=v", "campaign submit CONFIG --local k=v"),
        ("campaign --local CONFIG", "campaign submit --local CONFIG"),
        ("eval CONFIG k=v", "eval run CONFIG k=v"),
        ("convert fit A B --domain D rounds=1", "fit A B --domain D rounds=1"),
        ("campaign --local resume DIR", "campaign resume DIR --local"),
        ("convert --model hf fapm A B", "convert fapm A B --model hf"),
    ],
)
def test_both_forms_of_a_command_line_are_equivalent(
    short: str, full: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    called = []
    monkeypatch.setattr(
        Command,
        "invoke",
        lambda _, ctx: called.append((ctx.command.callback.__wrapped__, ctx.params)),
    )
    for line in (short, full):
        assert run_cli(*line.split()) == 0
    assert called[0] == called[1]


def test_a_command_line_is_validated_without_running_it() -> None:
    check_words("key", ["train", "nowhere.yaml", "steps=3"])
    check_words("key", ["eval", "compare", "a"])
    for words, said in {
        ("train",): "Missing argument 'CONFIG'",
        ("trian", "a"): "No such command 'trian'. Did you mean 'train'?",
        ("gradients", "a", "--samples", "few"): "Invalid value for '--samples'",
        ("report", "a", "--page"): "'--page' requires an argument",
    }.items():
        with pytest.raises(ValueError, match=r"^key: ") as caught:
            check_words("key", words)
        assert said in str(caught.value)


def test_shell_completion_offers_commands_and_config_kinds(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("_MEGADISTILL_COMPLETE", "complete_bash")
    for line, word, expected in (
        ("megadistill campaign ", "2", "submit\nresume"),
        ("megadistill config schema --kind re", "4", "refine\nrecover\nrecipe_eval"),
    ):
        monkeypatch.setenv("COMP_WORDS", line)
        monkeypatch.setenv("COMP_CWORD", word)
        assert run_cli() == 0
        assert capsys.readouterr().out.strip() == expected


@pytest.mark.integration
def test_help_needs_no_machine_learning_library() -> None:
    code = (
        "import sys\n"
        "from megadistill.commands.cli import main\n"
        "try: main(['train', '--help'])\n"
        "except SystemExit: pass\n"
        "heavy = {'torch', 'transformers', 'megatron', 'vllm', 'pandas'} & set(sys.modules)\n"
        "sys.exit(f'imported {heavy}' if heavy else 0)\n"
    )
    subprocess.run([sys.executable, "-c", code], check=True, stdout=subprocess.DEVNULL)


@pytest.mark.integration
def test_the_installed_command_reads_a_tokenizer_without_torch(tmp_path: Path) -> None:
    model = save_model(make_model(), tmp_path / "domain")
    save_model(make_model(seed=1), tmp_path / "general")
    config = write_run(tmp_path, "run")
    gpus = ["device=cuda", "cluster.gpus_per_node=2"]
    new = ["new", "camopd", "--student", model, "--general", tmp_path / "general", "--gpus", "2"]
    for arguments in (
        ["data", "show", config],
        ["plan", config, *gpus],
        [*new, "--domain-prompts", tmp_path / "medical.jsonl"],
    ):
        script = Path(sys.executable).with_name("megadistill")
        command = [sys.executable, "-X", "importtime", script, *arguments]
        result = subprocess.run(command, check=True, capture_output=True, text=True)
        imported = {line.split()[-1] for line in result.stderr.splitlines() if line}
        assert "tokenizers" in imported
        assert "torch.nn" not in imported
        assert "PyTorch" not in result.stderr


@pytest.mark.integration
def test_the_module_runs_as_a_command() -> None:
    done = subprocess.run(
        [sys.executable, "-m", "megadistill", "status", "nowhere"], capture_output=True, text=True
    )
    assert done.returncode == 2
    assert done.stdout == ""
    assert re.fullmatch(r"megadistill: nowhere: .*config\.yaml.*run directory.*\n", done.stderr)


@pytest.mark.parametrize("verb", [["train"], ["config", "show"], ["submit"]], ids=" ".join)
def test_an_invalid_config_prints_one_message_and_exits_with_code_2(
    verb: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config = write(tmp_path / "run.yaml", camopd_tree(steps="soon", bogus=1))
    assert run_cli(*verb, config) == 2
    printed = capsys.readouterr()
    assert printed.out == ""
    lines = printed.err.splitlines()
    assert lines[0] == f"megadistill: {config}: {len(lines) - 1} problem(s)"
    assert [line.split(":")[0].strip() for line in lines[1:3]] == ["steps", "bogus"]


@pytest.mark.parametrize("verb", [["train"], ["submit"]], ids=" ".join)
def test_missing_models_are_found_before_anything_starts(
    verb: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config = write(tmp_path / "run.yaml", camopd_tree(runs_dir=str(tmp_path / "runs")))
    assert run_cli(*verb, config) == 2
    lines = capsys.readouterr().err.splitlines()
    assert lines[0] == f"megadistill: {config}: 3 problem(s)"
    assert all("not exist" in line for line in lines[1:])
    assert not (tmp_path / "runs").exists()


@pytest.mark.integration
def test_an_invalid_on_export_command_is_reported_before_anything_starts(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    tree = camopd_tree(checkpoint={"on_export": {"command": "evaluate", "config": "eval.yaml"}})
    assert run_cli("train", write(tmp_path / "run.yaml", tree)) == 2
    assert "\n  checkpoint.on_export: " in capsys.readouterr().err


@pytest.mark.parametrize(
    "arguments", [[], ["dance"], ["train"], ["submit"], ["convert", "jax", "a", "b"]]
)
def test_an_invalid_command_line_prints_usage_and_exits_with_code_2(
    arguments: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_cli(*arguments) == 2
    said = capsys.readouterr().err
    assert "Usage: megadistill" in said
    assert not re.search("[\u2500-\u257f]|Traceback", said)  # no boxes drawn


def test_config_show_prints_the_resolved_config(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config = write(tmp_path / "run.yaml", camopd_tree())
    assert run_cli("config", "show", config, "steps=9", "optimizer.lr=1e-5") == 0
    shown = parse(RunConfig, yaml.safe_load(capsys.readouterr().out))
    assert shown == parse(RunConfig, camopd_tree(steps=9, optimizer={"lr": 1e-5}))


def test_config_check_counts_valid_files(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    good = write(tmp_path / "good.yaml", camopd_tree())
    assert run_cli("config", "check", good, good) == 0
    assert capsys.readouterr().out == "2 of 2 files are valid\n"


def test_config_check_reports_every_problem_of_every_file(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    good = write(tmp_path / "good.yaml", camopd_tree())
    bad = write(tmp_path / "bad.yaml", camopd_tree(steps=0, seed="x"))
    assert run_cli("config", "check", bad, good, str(tmp_path / "gone.yaml")) == 1
    printed = capsys.readouterr()
    assert printed.out == "1 of 3 files are valid\n"
    assert f"{bad}: 2 problem(s)" in printed.err
    assert "  steps: found 0" in printed.err
    assert '  seed: found "x"' in printed.err
    assert "gone.yaml: no such file" in printed.err


def test_config_check_finds_an_impossible_layout(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    tree = camopd_tree(parallel={"tp": 3}, device="auto", cluster={"nodes": 2, "gpus_per_node": 8})
    tree["rollout"] = {"max_tokens": 16, "placement": "dedicated"}
    tree["cluster"]["rollout_nodes"] = 1
    file = tmp_path / "uneven.yaml"
    file.write_text(yaml.safe_dump(tree))
    assert run_cli("config", "check", str(file)) == 1
    said = capsys.readouterr().err
    assert f"{file}: 1 problem(s)\n  parallel: found tp 3 x pp 1 x cp 1 = 3" in said


def keys_of(said: str) -> list[str]:
    """The dotted keys of a report, each once, after its line that counts."""
    count, *lines = said.splitlines()
    assert count.endswith(f": {len(lines)} problem(s)")
    return list(dict.fromkeys(line.split(": ")[0].strip() for line in lines))


@pytest.mark.integration  # The checks ask nvidia-smi for the size of the GPUs.
def test_schema_errors_are_reported_before_preflight_errors_in_one_message(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    model = {"path": str(write_model(tmp_path / "model"))}
    nowhere = {"path": str(tmp_path / "nowhere")}
    tree = camopd_tree(
        student=model,
        teachers={"general": model, "domain": nowhere},
        batch={"sise": 3},
        device="auto",
        parallel={"tp": 3, "dp": 9},
        evaluate={"every": "ten"},
        checkpoint={"every": 2, "export_every": 3},
        steps="many",
    )
    tree["rollout"]["max_tokens"] = "12k"
    file = write(tmp_path / "run.yaml", tree)
    assert run_cli("train", file) == 2
    assert keys_of(capsys.readouterr().err) == [
        *("steps", "batch.sise", "rollout.max_tokens", "evaluate.every"),
        "checkpoint.export_every",
    ]
    tree |= {"steps": 4, "batch": {"size": 3}, "rollout": {"max_tokens": 16}}
    tree |= {"evaluate": {}, "checkpoint": {}, "cluster": {"gpus_per_node": 8}}
    assert run_cli("train", write(tmp_path / "run.yaml", tree)) == 2
    keys = keys_of(capsys.readouterr().err)
    assert keys == ["parallel", "teachers.domain.path", "parallel.tp"]


@pytest.mark.parametrize(
    ("changes", "keys"),
    [
        ({"student": {}}, ["student.path"]),
        (
            {"data": {"pools": {"a": {"sources": [{"kind": "file"}]}}}},
            ["data.pools.a.sources.0.path"],
        ),
        ({"algorithm": {"kind": "magic"}, "sed": 1}, ["algorithm", "sed"]),
        # What would be wrong with the defaults that take the place of wrong values.
        ({"teachers": {"domain": 5}}, ["teachers.domain"]),
        ({"rollout": 5}, ["rollout"]),
    ],
)
def test_cascading_errors_are_not_reported(
    changes: Tree, keys: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "run.yaml"
    file.write_text(yaml.safe_dump(camopd_tree(**changes)))
    assert run_cli("train", str(file)) == 2
    _, *lines = capsys.readouterr().err.splitlines()
    assert [line.split(": ")[0].strip() for line in lines] == keys


@pytest.mark.parametrize(
    ("changes", "keys"),
    [
        ({"checkpoint": {"every": "x", "export_every": 15}}, ["checkpoint.every"]),
        ({"parallel": {"tp": "two", "sequence_parallel": True}}, ["parallel.tp"]),
        ({"cluster": {"nodes": "four", "rollout_nodes": 2}}, ["cluster.nodes"]),
    ],
)
def test_config_check_reports_all_root_causes(
    changes: Tree, keys: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "run.yaml"
    file.write_text(yaml.safe_dump(camopd_tree(**{"device": "auto"} | changes)))
    assert run_cli("config", "check", str(file)) == 1
    _, *lines = capsys.readouterr().err.splitlines()
    assert [line.split(": ")[0].strip() for line in lines] == keys


def test_config_check_inspects_models_only_on_request(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = {"path": str(write_model_config(tmp_path / "model", model_type="mamba"))}
    tree = camopd_tree(student=path, teachers={"general": path, "domain": path})
    config = write(tmp_path / "run.yaml", tree)
    assert run_cli("config", "check", config) == 0
    assert run_cli("config", "check", "--models", config) == 1
    assert "student.path" in capsys.readouterr().err


def test_config_check_reads_the_pools_of_a_run(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Malformed rows would otherwise stop the trainer minutes later."""
    model = {"path": str(write_model(tmp_path / "model"))}
    rows = tmp_path / "rows.jsonl"
    pools = {
        "general": {"sources": [{"kind": "file", "path": str(rows)}]},
        "medical": {"sources": [{"kind": "packaged", "name": "medical"}]},
    }
    tree = camopd_tree(student=model, teachers={"general": model, "domain": model})
    tree |= {"data": {"pools": pools, "max_prompt_tokens": 64}, "runs_dir": str(tmp_path / "runs")}
    config = write(tmp_path / "run.yaml", tree)
    problems = {
        '{"prompt": "a"}\n{"prompt": "b", "kto_tag": 7}\n': "row 2 .*'kto_tag'",
        '{"prompt": "a"}\n{"words": "b"}\n': f"{re.escape(str(rows))}: row 2 .*field 'prompt'",
        '{"prompt": "a"}\n{"prompt"\n': f"{re.escape(str(rows))}: row 2 is not JSON",
    }
    for text, problem in problems.items():
        rows.write_text(text)
        assert run_cli("config", "check", config) == 0
        assert run_cli("config", "check", "--models", config) == 1
        assert re.search(problem, capsys.readouterr().err)
        assert run_cli("train", config) == 2
        assert re.search(problem, capsys.readouterr().err)
    rows.write_text('{"prompt": "a"}\n{"prompt": "b"}\n')
    assert run_cli("config", "check", "--models", config) == 0
    capsys.readouterr()
    template = Path(model["path"]) / "chat_template.jinja"
    template.write_text("{{ raise_exception('only verse') }}")
    assert run_cli("config", "check", "--models", config) == 1
    assert re.search("chat template.*only verse", capsys.readouterr().err)


@pytest.mark.parametrize("make", [sft_tree, raft_tree])
def test_config_check_requires_an_answer_for_every_sft_prompt(
    make: Callable[..., Tree], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    model = {"path": str(write_model(tmp_path / "model"))}
    rows = tmp_path / "rows.csv"
    rows.write_text("id,prompt,answer\nx,a,b\ny,b,\n")
    source = {"kind": "file", "path": str(rows), "answer": "answer"}
    tree = make(student=model, runs_dir=str(tmp_path / "runs"))
    tree["teachers"] = dict.fromkeys(tree.get("teachers", {}), model)
    pools = {tree["algorithm"]["pool"]: {"sources": [source]}}
    tree["data"] = {"pools": pools, "max_prompt_tokens": 64, "heldout_fraction": 0}
    config = write(tmp_path / "run.yaml", tree)
    assert run_cli("config", "check", "--models", config) == 1
    assert "record 'y' has no answer" in capsys.readouterr().err
    rows.write_text("id,prompt,answer\nx,a,b\n")
    assert run_cli("config", "check", "--models", config) == 0
    tree["evaluate"] = {"answers": {"own": {"pool": tree["algorithm"]["pool"], "prompts": 9}}}
    assert run_cli("config", "check", "--models", write(tmp_path / "run.yaml", tree)) == 1
    said = "evaluate.answers.own.prompts: found 9, but pool"
    assert said in capsys.readouterr().err


def test_config_check_reads_the_files_of_campaigns_and_studies(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run = write(tmp_path / "run.yaml", camopd_tree())
    stage = {"command": "train", "config": run, "args": ["steps=none"]}
    stages = {"right": stage | {"args": []}, "wrong": stage, "gone": stage | {"config": "no.yaml"}}
    campaign = write(tmp_path / "campaign.yaml", {"name": "a", "stages": stages})
    methods = {"right": [run], "wrong": [run, "steps=none"]}
    study = write(tmp_path / "study.yaml", {"name": "b", "methods": methods, "seeds": [4, 5]})
    assert run_cli("config", "check", campaign, study) == 1
    said = capsys.readouterr().err
    assert f"{campaign}: 2 problem(s)\n  stages.gone: no.yaml: no such file\n" in said
    assert f"  stages.wrong: {run}: 1 problem(s)" in said
    assert f"{study}: 1 problem(s)\n  stages.wrong-s4: {run}: 1 problem(s)" in said


def test_config_check_reads_a_sweep_as_its_first_run(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run, more = write(tmp_path / "run.yaml", camopd_tree()), tmp_path / "more.yml"
    more.write_text("steps: 3")
    args = ["name=sweep-{shard}", "seed={shard}", str(more)]
    sweep = {"command": "train", "config": run, "args": args, "array": 2}
    campaign = write(tmp_path / "campaign.yaml", {"name": "a", "stages": {"sweep": sweep}})
    assert run_cli("config", "check", campaign) == 0
    more.write_text("steps: none")
    assert run_cli("config", "check", campaign) == 1
    assert 'steps: found "none"' in capsys.readouterr().err


def test_config_check_takes_overrides_for_all_its_files(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    files = [write(tmp_path / f"{name}.yaml", camopd_tree()) for name in "ab"]
    assert run_cli("config", "check", *files, "steps=7") == 0
    assert run_cli("config", "check", files[0], "steps=none", files[1]) == 1
    said = capsys.readouterr()
    assert said.out.endswith("0 of 2 files are valid\n")
    assert said.err.count("steps: found") == 2
    assert run_cli("config", "check", "steps=7") == 2
    assert "a file" in capsys.readouterr().err


@pytest.mark.parametrize("kind", ["eval", "refine", "prepare"])
def test_config_check_opens_the_inputs_of_other_config_kinds(
    kind: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    model, rows = write_model(tmp_path / "model"), tmp_path / "rows.jsonl"
    rows.write_text('{"question": "a", "answer": "b"}\n')
    served = {"kind": "serve", "path": str(model)}
    trees: dict[str, Tree] = {
        "eval": {
            "systems": {"mine": served},
            "benchmarks": {
                "medical_heldout": {},
                "medqa": {"path": str(tmp_path / "none.jsonl"), "optional": True},
            },
        },
        "refine": {
            "input": {"path": str(rows)},
            "rewrite": {"model": str(model)},
            "filter": {"checker": None},
        },
        "prepare": {
            "recipe": {"kind": "mixture", "parts": {"a": {"source": {"files": [str(rows)]}}}},
            "tokenizer": str(model),
        },
    }
    key = {"eval": "systems.mine.path", "refine": "rewrite.model", "prepare": "tokenizer"}[kind]
    config = write(tmp_path / "config.yaml", trees[kind] | {"name": "tiny"})
    assert run_cli("config", "check", "--models", config) == 0
    (model / "tokenizer.json").write_text("version https://git-lfs.github.com/spec/v1\n")
    assert run_cli("config", "check", config) == 0
    assert run_cli("config", "check", "--models", config) == 1
    said = capsys.readouterr().err
    tokenizer = re.escape(f"{key}: {model / 'tokenizer.json'}")
    assert re.search(f"{tokenizer}: .*LFS pointer.*JSON", said)
    if kind != "eval":
        rows.unlink()
        assert run_cli("config", "check", "--models", config) == 1
        assert re.search(f"'{re.escape(str(rows))}'.*not exist", capsys.readouterr().err)


@pytest.mark.parametrize(("kind", "key"), [("run", "steps"), ("campaign", "stages")])
def test_config_schema_prints_json(
    kind: str, key: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_cli("config", "schema", "--kind", kind) == 0
    printed = capsys.readouterr().out
    assert key in json.loads(printed)["properties"]
    assert run_cli("config", "schema", "--write", str(tmp_path)) == 0
    assert (tmp_path / f"{kind}.json").read_text() == printed


@pytest.fixture
def run(tmp_path: Path) -> RunDir:
    """A run that took one step and is done."""
    run = RunDir(tmp_path / "tiny")
    run.create(make_config())
    run.metrics_file.write_text('{"step": 0, "branch": "start"}\n')
    run.write_progress({"step": 1, "steps": 1, "phase": "done", "done": True})
    return run


@pytest.mark.parametrize("options", [[], ["--watch"]])
def test_status_of_a_run(
    run: RunDir, options: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_cli("status", str(run.path), *options) == 0
    assert "done" in capsys.readouterr().out


def test_watching_a_run_that_never_starts_exits_with_code_2(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    arguments = ["status", str(tmp_path / "later"), "--watch", "--give-up", "0"]
    assert run_cli(*arguments) == 2
    assert "nothing was written" in capsys.readouterr().err


def test_report_writes_the_plot_to_the_given_path(
    run: RunDir, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_cli("report", str(run.path)) == 0
    assert (run.report / "effect.png").exists()
    assert run_cli("report", str(run.path), "--plot", str(tmp_path / "mine.png")) == 0
    assert (tmp_path / "mine.png").exists()
    assert str(tmp_path / "mine.png") in capsys.readouterr().out


@pytest.mark.integration
def test_a_non_utf8_locale_does_not_crash_a_command() -> None:
    command = [sys.executable, "-m", "megadistill", "recipes", "list"]
    old = os.environ | {"PYTHONIOENCODING": "ascii", "COLUMNS": "80"}
    assert b"?" in subprocess.run(command, env=old, capture_output=True, check=True).stdout


def test_ctrl_c_ends_a_command_with_one_line(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def interrupted(*_: object, **__: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("megadistill.commands.cli.check.check_run", interrupted)
    with pytest.raises(SystemExit) as ended:
        main(["config", "check", "configs/embedded/sft_medical.yaml"])
    assert ended.value.code == 130
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("megadistill: interrupted")


def test_an_os_error_gives_a_one_line_message(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "file").touch()
    tree = {"name": "small", "stages": {"one": {"command": "config", "args": ["schema"]}}}
    config = tmp_path / "campaign.yaml"
    config.write_text(yaml.safe_dump(tree))
    below_a_file = ["campaign", str(config), "--local", f"runs_dir={tmp_path}/file"]
    assert run_cli(*below_a_file) == 2
    (said,) = capsys.readouterr().err.splitlines()
    assert said.startswith(f"megadistill: {tmp_path}/file/small: Not a directory")

    for number, advice in (
        (errno.ENOSPC, "Free some space"),
        (errno.EROFS, "runs_dir"),
        (errno.EACCES, "runs_dir"),
    ):

        def refuse(*_: object, number: int = number, **__: object) -> None:
            raise OSError(number, os.strerror(number), str(tmp_path / "runs"))

        monkeypatch.setattr("megadistill.launch.workflow.campaign.write_atomic", refuse)
        assert run_cli("campaign", str(config), "--local", f"runs_dir={tmp_path}") == 2
        (said,) = capsys.readouterr().err.splitlines()
        assert said.startswith(f"megadistill: {tmp_path}/runs: {os.strerror(number)}")
        assert advice in said


@pytest.mark.parametrize("is_full", [True, False])
@pytest.mark.integration
def test_an_unwritable_stdout_gives_no_traceback(is_full: bool) -> None:
    command = [sys.executable, "-m", "megadistill", "config", "show", "configs/sft/roleplay.yaml"]
    as_users_have_it = os.environ | {"PYTHONUNBUFFERED": ""}
    reader, output = os.pipe()
    os.close(reader)
    if is_full:
        os.close(output)
        output = os.open("/dev/full", os.O_WRONLY)
    done = subprocess.run(
        command, env=as_users_have_it, stdout=output, stderr=subprocess.PIPE, text=True, check=False
    )
    os.close(output)
    expected = "megadistill: standard output: No space left on device.*\n" if is_full else ""
    assert done.returncode == (2 if is_full else 1)
    assert re.fullmatch(expected, done.stderr)


def test_config_check_takes_settings_longer_than_a_file_name(
    capsys: pytest.CaptureFixture[str],
) -> None:
    change = f"cluster.setup=[{'x' * 300}]"
    assert run_cli("config", "check", "configs/sft/roleplay.yaml", change) == 0
    assert capsys.readouterr().out == "1 of 1 files are valid\n"
