"""Files, includes, overrides and dumps of configurations, and what is said about wrong ones."""

import json
import os
import re
import resource
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import pytest
import yaml

from megadistill.config import (
    KINDS,
    CampaignConfig,
    ConfigError,
    EvaluateConfig,
    RunConfig,
    StudyConfig,
    cache_dir,
    dump,
    kind_of,
    load,
    parse,
    read_tree,
    resolve_path,
)
from megadistill.config.algorithm import CamopdConfig, MopdConfig
from megadistill.config.data import FileSource, PackagedSource
from megadistill.config.loading import apply_overrides
from megadistill.config.pipelines import RecoverConfig
from megadistill.config.schema import scores_student
from tests.evaluate.study.made import study_tree
from tests.helpers.tiny import Tree, camopd_tree, sft_tree, vanilla_mopd

CONFIGS = Path(__file__).parents[2] / "configs"
RUN_CONFIGS = [
    path
    for path in sorted(CONFIGS.rglob("*.yaml"))
    if {"name", "algorithm"} <= read_tree(path).keys()
]
"""Without a name it is a fragment that others include, without an algorithm no training run."""


def write(file: Path, tree: Tree) -> Path:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(yaml.safe_dump(tree), encoding="utf-8")
    return file


def dataset(path: str, **changes: Any) -> Tree:
    return {"kind": "dataset", "path": path} | changes


def error_lines(tree: Tree) -> list[str]:
    """What `parse` complains about, without the line that counts."""
    with pytest.raises(ConfigError) as caught:
        parse(RunConfig, tree)
    return str(caught.value).splitlines()[1:]


def test_an_unknown_key_is_an_error_that_names_it() -> None:
    (line,) = error_lines(camopd_tree(optimizer={"lr": 1e-6, "learning_rate": 1e-6}))
    assert line.startswith("  optimizer.learning_rate: found 1e-06")


def test_a_wrong_type_is_an_error_with_key_and_value() -> None:
    (line,) = error_lines(camopd_tree(batch={"size": "many"}))
    assert line.startswith('  batch.size: found "many"')
    assert "integer" in line


def test_a_value_out_of_range_is_an_error() -> None:
    (line,) = error_lines(camopd_tree(parallel={"tp": 0}))
    assert line.startswith("  parallel.tp: found 0")


def test_all_errors_are_reported_at_once_with_their_keys() -> None:
    tree = camopd_tree(steps="soon", bogus=1, student={}, precision="int4")
    keys = {line.split(":")[0].strip() for line in error_lines(tree)}
    assert keys == {"steps", "bogus", "student.path", "precision"}


def test_the_count_in_the_message_is_the_number_of_lines() -> None:
    with pytest.raises(ConfigError, match=r"^here: 2 problem\(s\)\n"):
        parse(RunConfig, camopd_tree(steps="soon", bogus=1), source="here")


def test_keys_inside_tagged_unions_are_written_as_in_yaml() -> None:
    tree = camopd_tree()
    tree["algorithm"]["general"]["mass"] = 2
    tree["data"]["pools"]["file"] = {"sources": [{"kind": "file", "path": 3.5, "limit": 0}]}
    keys = {line.split(":")[0].strip() for line in error_lines(tree)}
    assert keys == {
        "algorithm.general.mass",
        "data.pools.file.sources.0.path",
        "data.pools.file.sources.0.limit",
    }


@pytest.mark.parametrize(
    ("kind", "tree", "key"),
    [
        # A key that is called as a member of the union is.
        (RunConfig, {"algorithm": {"kind": "raft", "sft": "perhaps"}}, "algorithm.sft"),
        (RunConfig, {"algorithm": {"kind": "sft", "sft": True}}, "algorithm.sft"),
        # A union without tags, a key that is no name, and a section that is none.
        (EvaluateConfig, {"benchmarks": {"a": {"judge": {}}}}, "benchmarks.a.judge"),
        (EvaluateConfig, {"benchmarks": {"../up": {}}}, "benchmarks.../up"),
        (CampaignConfig, {"stages": {"a": 5}}, "stages.a"),
        # Contradictions of a section that lies in a list.
        (
            RunConfig,
            {"data": {"pools": {"p": {"sources": [dataset("a", split="x[:3]")]}}}},
            "data.pools.p.sources.0.split",
        ),
    ],
)
def test_errors_use_the_key_as_the_user_wrote_it(
    kind: type[RunConfig | EvaluateConfig | CampaignConfig], tree: Tree, key: str
) -> None:
    with pytest.raises(ConfigError) as caught:
        parse(kind, tree)
    _, *lines = str(caught.value).splitlines()
    wrong = {line.split(": ")[0].strip() for line in lines if "Field required" not in line}
    assert wrong == {key}


def test_undefined_names_are_reported_together() -> None:
    tree = camopd_tree(evaluate={"heldout": {"x": {"pool": "nowhere", "teacher": "nobody"}}})
    tree["algorithm"]["general"]["teacher"] = "nobody"
    assert error_lines(tree) == [
        "  algorithm.general.teacher: found 'nobody', expected one of ['domain', 'general']",
        "  evaluate.heldout.x.pool: found 'nowhere', expected one of ['general', 'medical']",
        "  evaluate.heldout.x.teacher: found 'nobody', expected one of ['domain', 'general']",
    ]


def test_files_among_the_overrides_are_merged_in_their_order(tmp_path: Path) -> None:
    base = write(tmp_path / "base.yaml", sft_tree(seed=1))
    longer = write(tmp_path / "lr=0.5/longer.yaml", {"steps": 7, "optimizer": {"lr": 0.5}})
    inner = write(tmp_path / "inner.yaml", {"seed": 5, "optimizer": {"beta1": 0.5}})
    outer = write(tmp_path / "outer.yaml", {"include": inner.name, "steps": 8})
    config = load(RunConfig, base, [str(longer), "steps=9", str(outer), "optimizer.beta1=0.75"])
    assert (config.seed, config.steps) == (5, 8)
    assert (config.optimizer.lr, config.optimizer.beta1) == (0.5, 0.75)
    with pytest.raises(ConfigError, match="no such file"):
        load(RunConfig, base, [str(tmp_path / "none.yaml")])


def test_an_unknown_kind_lists_the_known_ones() -> None:
    (line,) = error_lines(camopd_tree(algorithm={"kind": "dpo", "pool": "medical"}))
    assert line.startswith("  algorithm:")
    assert "'sft', 'mopd', 'camopd'" in line


def sections_with_a_kind(tree, key=""):
    if isinstance(tree, dict) and isinstance(tree.get("kind"), str):
        yield key[1:], tree
    if isinstance(tree, dict | list):
        for name, child in tree.items() if isinstance(tree, dict) else enumerate(tree):
            yield from sections_with_a_kind(child, f"{key}.{name}")


def test_every_misspelled_kind_in_the_shipped_configs_is_corrected():
    seen = set()
    for path in sorted(CONFIGS.rglob("[!_]*.yaml")):
        tree = read_tree(path)
        for key, section in sections_with_a_kind(tree):
            kind = section["kind"]
            place = (key.rpartition(".")[2], kind)
            # The config does not know the benchmarks, whose kinds `config check` checks.
            if place in seen or re.fullmatch(r"benchmarks\.\w+", key):
                continue
            seen.add(place)
            section["kind"] = kind.upper() + kind[-1]
            with pytest.raises(ConfigError, match=rf"{key}\b.*'{kind}'.*did you mean {kind}\?"):
                parse(KINDS[kind_of(path)], tree)
            section["kind"] = kind
    assert len(seen) > 20


@pytest.mark.parametrize(("found", "meant"), [("f1", "token_f1"), ("maths", "math"), (7, None)])
def test_a_rewards_unknown_kind_gets_a_suggestion_if_one_is_close(found, meant):
    branches = {"task": {"pool": "general", "rewards": {"r": {"kind": found}}}}
    (line,) = error_lines(camopd_tree(algorithm={"kind": "mopd", "branches": branches}))
    assert re.search(rf"task\.rewards\.r: .*{found}.*'numeric'.*'custom'", line)
    assert re.findall(r"did you mean (\w+)", line) == ([meant] if meant else [])


@pytest.mark.parametrize(
    ("override", "meant"),
    [
        ("mixed_use.step=3", "steps"),
        ("cluster.container.imag=a.sif", "image"),
        ("domain.documents.writter=large", "writer"),
        ("domain.source={kind: file, pth: a.csv}", "path"),
    ],
)
def test_a_mistyped_key_gets_a_suggestion_even_if_it_is_alone_in_its_section(override, meant):
    with pytest.raises(ConfigError, match=rf"did you mean {meant}\?"):
        parse(RecoverConfig, apply_overrides({"specialist": "a", "base": "b"}, [override]))


def test_on_policy_runs_need_rollout_engines() -> None:
    tree = camopd_tree()
    del tree["rollout"]
    (line,) = error_lines(tree)
    assert line.startswith("  rollout: ")
    assert "camopd" in line


def test_sft_rejects_unused_rollout_engines() -> None:
    (line,) = error_lines(sft_tree(rollout={}))
    assert line.startswith("  rollout: ")
    assert "sft" in line


def test_heldout_measurements_need_rollout_engines() -> None:
    heldout = {"every": 1, "heldout": {"x": {"pool": "medical", "teacher": "domain"}}}
    tree = sft_tree(evaluate=heldout, teachers={"domain": {"path": "cache:domain"}})
    (line,) = error_lines(tree)
    assert line.startswith("  evaluate.heldout: ")
    assert parse(RunConfig, tree | {"rollout": {"max_tokens": 8}}).rollout is not None


def test_heldout_answers_need_a_known_pool_and_a_unique_name() -> None:
    heldout = {"x": {"pool": "medical", "teacher": "domain"}}
    tree = camopd_tree(evaluate={"heldout": heldout, "answers": {"y": {"pool": "nowhere"}}})
    (line,) = error_lines(tree)
    assert line.startswith("  evaluate.answers.y.pool: found 'nowhere'")
    tree = camopd_tree(evaluate={"heldout": heldout, "answers": {"x": {"pool": "medical"}}})
    (line,) = error_lines(tree)
    assert line.startswith("  evaluate.answers: found ['x']")


def test_sequence_parallel_needs_tensor_parallel() -> None:
    (line,) = error_lines(camopd_tree(parallel={"sequence_parallel": True}))
    assert line.startswith("  parallel.sequence_parallel: found true")
    parse(RunConfig, camopd_tree(parallel={"sequence_parallel": True, "tp": 2}))


def test_including_files_merge_key_by_key_and_override_what_they_include(tmp_path: Path) -> None:
    write(tmp_path / "base" / "all.yaml", camopd_tree(optimizer={"lr": 1e-3, "beta1": 0.8}))
    top = write(
        tmp_path / "run.yaml", {"include": "base/all.yaml", "name": "mine", "optimizer": {"lr": 1}}
    )
    config = load(RunConfig, top)
    assert (config.name, config.optimizer.lr, config.optimizer.beta1) == ("mine", 1.0, 0.8)
    assert config.batch.size == 4


@pytest.mark.parametrize(("levels", "repeats"), [(30, 2), (2000, 1)])
def test_too_many_includes_are_refused(tmp_path: Path, levels: int, repeats: int) -> None:
    file = write(tmp_path / "0.yaml", camopd_tree())
    for level in range(1, levels):
        file = write(tmp_path / f"{level}.yaml", {"include": [file.name] * repeats})
    with pytest.raises(ConfigError, match=f"{file.name}: includes more than 100"):
        load(RunConfig, file)


@pytest.mark.parametrize("key", [".".join("a" * 2000), "a" + "[0]" * 2000], ids=["keys", "indexes"])
def test_a_deeply_nested_override_is_refused_in_one_short_line(key: str) -> None:
    with pytest.raises(ConfigError, match=r"^.{1,120}$"):
        apply_overrides({}, [f"{key}=1"])


@pytest.mark.parametrize(("found", "meant"), [("learning_rate", "lr"), ("wd", "weight_decay")])
def test_an_abbreviation_and_its_long_form_suggest_each_other(found: str, meant: str) -> None:
    (line,) = error_lines(camopd_tree(optimizer={"lr": 1e-6, found: 0.1}))
    assert line.endswith(f"did you mean {meant}?")


def test_later_includes_win_over_earlier_ones(tmp_path: Path) -> None:
    write(tmp_path / "a.yaml", camopd_tree(seed=1, optimizer={"lr": 1e-3, "eps": 1e-6}))
    write(tmp_path / "b.yaml", {"seed": 2, "optimizer": {"lr": 1e-4}})
    config = load(RunConfig, write(tmp_path / "run.yaml", {"include": ["a.yaml", "b.yaml"]}))
    assert (config.seed, config.optimizer.lr, config.optimizer.eps) == (2, 1e-4, 1e-6)


def test_another_kind_replaces_the_included_section(tmp_path: Path) -> None:
    write(tmp_path / "base.yaml", camopd_tree(algorithm=camopd_tree()["algorithm"] | SCHEDULE))
    branch = camopd_tree()["algorithm"]["domain"]
    mopd = vanilla_mopd(**branch)
    top = write(tmp_path / "run.yaml", {"include": "base.yaml", "algorithm": mopd})
    assert isinstance(load(RunConfig, top).algorithm, MopdConfig)


def test_the_same_kind_keeps_the_rest_of_the_included_section(tmp_path: Path) -> None:
    write(tmp_path / "base.yaml", camopd_tree(algorithm=camopd_tree()["algorithm"] | SCHEDULE))
    change = {"kind": "camopd", "general": {"scale": 3.0}}
    top = write(tmp_path / "run.yaml", {"include": "base.yaml", "algorithm": change})
    algorithm = load(RunConfig, top).algorithm
    assert isinstance(algorithm, CamopdConfig)
    assert (algorithm.schedule.general, algorithm.general.scale) == (5, 3.0)
    assert algorithm.general.teacher == "general"


def test_lists_replace_lists(tmp_path: Path) -> None:
    write(tmp_path / "base.yaml", camopd_tree())
    sources = [{"kind": "file", "path": "mine.jsonl"}]
    change = {"include": "base.yaml", "data": {"pools": {"general": {"sources": sources}}}}
    config = load(RunConfig, write(tmp_path / "run.yaml", change))
    assert config.data.pools["general"].sources == [FileSource(path="mine.jsonl")]
    assert config.data.pools["medical"].sources == [PackagedSource(name="medical")]


def test_an_include_cycle_is_an_error(tmp_path: Path) -> None:
    write(tmp_path / "a.yaml", {"include": "b.yaml"})
    write(tmp_path / "b.yaml", {"include": "a.yaml"})
    with pytest.raises(ConfigError, match=r"a\.yaml: includes itself"):
        load(RunConfig, tmp_path / "a.yaml")


def test_diamond_includes_are_allowed(tmp_path: Path) -> None:
    write(tmp_path / "base.yaml", camopd_tree())
    write(tmp_path / "left.yaml", {"include": "base.yaml", "seed": 3})
    write(tmp_path / "right.yaml", {"include": "base.yaml", "name": "right"})
    top = write(tmp_path / "run.yaml", {"include": ["left.yaml", "right.yaml"]})
    assert load(RunConfig, top).name == "right"


def test_a_missing_include_is_an_error_that_names_it(tmp_path: Path) -> None:
    top = write(tmp_path / "run.yaml", {"include": "gone.yaml"})
    with pytest.raises(ConfigError, match=r"gone\.yaml: no such file"):
        load(RunConfig, top)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (
            "a: [1",
            r"bad\.yaml: not valid YAML: while parsing a flow sequence \(line 1, column 4\): .*",
        ),
        ("a: \t- x\n@", r"bad\.yaml: not valid YAML: .*\(line 1, column .*\)"),
        ("- 1\n- 2", r"\[1, 2\].*mapping.*"),
        ("", "nothing.*mapping.*"),
        ("words", '"words".*mapping.*'),
    ],
)
def test_a_file_that_is_not_a_mapping_is_an_error(tmp_path: Path, text: str, message: str) -> None:
    file = tmp_path / "bad.yaml"
    file.write_text(text, encoding="utf-8")
    with pytest.raises(ConfigError, match=f"{message}$") as caught:
        load(RunConfig, file)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    ("change", "key"),
    [
        ("data.pools=3", "data.pools"),
        ("teachers.general=null", "teachers.general"),
        ("data=7", "data"),
    ],
)
def test_a_section_that_is_not_a_mapping_is_reported_by_key(
    tmp_path: Path, change: str, key: str
) -> None:
    file = tmp_path / "run.yaml"
    file.write_text(yaml.safe_dump(camopd_tree()))
    with pytest.raises(ConfigError, match=f"{key}: .*mapping"):
        load(RunConfig, file, [change])


def test_a_symlink_loop_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "run.yaml").symlink_to("run.yaml")
    with pytest.raises(ConfigError, match=r"run\.yaml: cannot be read: Too many levels"):
        load(RunConfig, tmp_path / "run.yaml")


def test_a_config_can_be_detected_and_loaded_from_a_pipe(tmp_path: Path) -> None:
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    text = yaml.safe_dump(camopd_tree())
    writer = threading.Thread(target=pipe.write_text, args=(text,))
    writer.start()
    assert kind_of(pipe) == "run"
    assert load(RunConfig, pipe) == parse(RunConfig, camopd_tree())
    writer.join()


def test_a_directory_instead_of_a_file_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="cannot be read"):
        load(RunConfig, tmp_path)


@pytest.mark.parametrize(
    ("override", "expected"),
    [
        ("steps=7", lambda config: config.steps == 7),
        ("optimizer.lr=3e-5", lambda config: config.optimizer.lr == 3e-5),
        ("algorithm.general.scale=3", lambda config: config.algorithm.general.scale == 3),
        ("parallel.tp=2", lambda config: config.parallel.tp == 2),
        ("cluster.setup=[a, b]", lambda config: config.cluster.setup == ["a", "b"]),
        ("rollout.max_model_len=null", lambda config: config.rollout.max_model_len is None),
        ("student.path=/x=y", lambda config: config.student.path == "/x=y"),
        ('log.wandb="off"', lambda config: config.log.wandb == "off"),
    ],
)
def test_overrides_reach_any_depth(tmp_path: Path, override: str, expected: Any) -> None:
    tree = camopd_tree(rollout={"max_model_len": 512}, log={"wandb": "offline"})
    assert expected(load(RunConfig, write(tmp_path / "run.yaml", tree), [override]))


def test_overrides_reach_names_with_dots(tmp_path: Path) -> None:
    factors = {"size": {"Qwen2": ["steps=1"], "Qwen2.5": ["steps=2"]}}
    file = write(
        tmp_path / "study.yaml", {"name": "a", "methods": {"b": ["c"]}, "factors": factors}
    )
    changes = ["factors.size.Qwen2.5=[steps=3]", "factors.size.Qwen2=[]", "factors.lr={'1.5': []}"]
    found = load(StudyConfig, file, [*changes, "factors.lr.1.5=[optimizer.lr=1.5]"]).factors
    assert found["size"] == {"Qwen2": [], "Qwen2.5": ["steps=3"]}
    assert found["lr"] == {"1.5": ["optimizer.lr=1.5"]}


def test_the_last_of_two_overrides_wins(tmp_path: Path) -> None:
    file = write(tmp_path / "run.yaml", camopd_tree())
    assert load(RunConfig, file, ["steps=5", "steps=6"]).steps == 6


@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("steps", "expected key.path=value"),
        ("=3", "expected key.path=value"),
        ("steps.more=3", "'steps'.*section"),
        ("steps=[1", "not valid YAML"),
        ("steps=!!bool few", "steps=.*not valid YAML"),
        (
            "runs_dir=$NO_SUCH/runs",
            r'runs_dir: found "\$NO_SUCH/runs", .*\$NO_SUCH',
        ),
        ("runs_dir=~nobody_here/runs", "runs_dir: found .* ~nobody_here"),
        ("nosuch.key=3", "nosuch"),
        ("~optimizer.lr", "optimizer.lr=null"),
        ("~optimizer.lr=1e-5", "optimizer.lr=null"),
        ("++optimizer.lr=1e-5", "Write optimizer.lr=1e-5"),
        ("runs_dir=${oc.env:SCRATCH,/tmp}/runs", r"runs_dir: .*\$\{SCRATCH:-/tmp\}"),
        ("steps=${batch.size}", "steps: .*Only paths"),
    ],
)
def test_a_bad_override_is_an_error(tmp_path: Path, override: str, message: str) -> None:
    file = write(tmp_path / "run.yaml", camopd_tree())
    with pytest.raises(ConfigError, match=message):
        load(RunConfig, file, [override])


@pytest.mark.parametrize("tree", [camopd_tree(), sft_tree()], ids=["camopd", "sft"])
def test_a_config_round_trips_through_dump_and_load(tmp_path: Path, tree: Tree) -> None:
    tree = tree | {"optimizer": {"lr": 1.25e-7}, "runs_dir": "läufe"}
    config = parse(RunConfig, tree)
    file = tmp_path / "dumped.yaml"
    file.write_text(dump(config), encoding="utf-8")
    assert load(RunConfig, file) == config
    assert dump(load(RunConfig, file)) == dump(config)


def test_runs_dir_expands_home_and_environment_variables(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("SCRATCH", str(tmp_path))
    for named, expected in (("~/runs", Path.home() / "runs"), ("$SCRATCH/runs", tmp_path / "runs")):
        assert parse(RunConfig, camopd_tree() | {"runs_dir": named}).runs_dir == str(expected)


@pytest.mark.parametrize("path", RUN_CONFIGS, ids=lambda path: str(path.relative_to(CONFIGS)))
def test_every_shipped_configuration_loads(path: Path) -> None:
    assert load(RunConfig, path).steps >= 1


def test_shipped_configurations_are_found() -> None:
    assert {"camopd_medical.yaml", "sft_medical.yaml"} <= {path.name for path in RUN_CONFIGS}


def test_shipped_runs_do_not_share_a_run_directory() -> None:
    configs = [load(RunConfig, path) for path in RUN_CONFIGS]
    places = [(config.runs_dir, config.name) for config in configs]
    assert sorted(set(places)) == sorted(places)


def test_the_schema_is_json_and_describes_fields() -> None:
    schema = json.loads(json.dumps(RunConfig.model_json_schema()))
    assert schema["properties"]["steps"]["minimum"] == 1
    assert "learning rate" in schema["$defs"]["OptimizerConfig"]["properties"]["lr"]["description"]


@pytest.mark.integration
def test_importing_the_config_is_fast_and_does_not_import_torch() -> None:
    code = (
        "import sys, megadistill.config;"
        "heavy = {'torch', 'transformers', 'megatron', 'vllm', 'datasets'} & set(sys.modules);"
        "sys.exit(f'imported {heavy}' if heavy else 0)"
    )

    def used_s() -> float:
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        subprocess.run([sys.executable, "-c", code], check=True)
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime

    # Processor time, and up to three tries, because other processes may hold the machine up.
    assert any(used_s() < 2.0 for _ in range(3))


def test_cache_paths_resolve_inside_the_cache_directory(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("MEGADISTILL_CACHE", str(tmp_path))
    assert resolve_path("cache:model") == str(tmp_path / "model")


def test_the_cache_defaults_to_the_home_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("MEGADISTILL_CACHE")
    monkeypatch.setenv("HOME", "/somewhere")
    assert cache_dir() == Path("/somewhere/.cache/megadistill")


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("~/models/a", "/somewhere/models/a"),
        ("$STORE/a", "/store/a"),
        ("/abs/$STORE", "/abs//store"),
        ("Qwen/Qwen3-8B", "Qwen/Qwen3-8B"),
    ],
)
def test_paths_are_expanded_and_hub_names_are_not(
    monkeypatch: pytest.MonkeyPatch, path: str, expected: str
) -> None:
    monkeypatch.setenv("HOME", "/somewhere")
    monkeypatch.setenv("STORE", "/store")
    assert resolve_path(path) == expected


SCHEDULE = {"schedule": {"general": 5, "domain": 1}}


def test_overriding_one_yaml_alias_does_not_change_the_other(tmp_path: Path) -> None:
    file = tmp_path / "run.yaml"
    file.write_text("one: &shared {path: a}\ntwo: *shared\n")
    assert read_tree(file, ["one.path=b"]) == {"one": {"path": "b"}, "two": {"path": "a"}}


@pytest.mark.parametrize("include", ["", "3", "[1]"])
def test_an_include_that_is_not_a_file_name_is_rejected(include: str, tmp_path: Path) -> None:
    file = tmp_path / "run.yaml"
    file.write_text(f"include: {include}\n")
    with pytest.raises(ConfigError, match=r"run\.yaml: include: found .*, expected a file"):
        read_tree(file)


@pytest.mark.parametrize("override", [".batch=3", "batch..size=3", "=3"])
def test_an_override_without_a_key_is_rejected(override: str, tmp_path: Path) -> None:
    file = tmp_path / "run.yaml"
    file.write_text("batch: {size: 1}\n")
    with pytest.raises(ConfigError, match=r"expected key\.path=value"):
        read_tree(file, [override])


BRANCHES: dict[str, Tree] = {
    "general": {"pool": "general", "teacher": "general"},
    "medical": {"pool": "medical", "teacher": "domain", "role": "preserve", "mass": 0.5},
}


def family_tree(**settings: Any) -> Tree:
    algorithm = {"kind": "mopd", "branches": BRANCHES, **settings}
    return camopd_tree(algorithm=algorithm, batch={"size": 8})


@pytest.mark.parametrize("seed", [-1, 2**32])
def test_an_out_of_range_seed_is_rejected(seed: int) -> None:
    (line,) = error_lines(family_tree() | {"seed": seed})
    assert line.startswith(f"  seed: found {seed}, expected")


def test_a_mixed_batch_needs_at_least_one_prompt_per_branch() -> None:
    for schedule in ({"kind": "mixed"}, {"kind": "gap"}, {"kind": "velocity"}):
        tree = family_tree(schedule=schedule) | {"batch": {"size": 1}}
        with pytest.raises(ConfigError, match=r"batch\.size: found 1"):
            parse(RunConfig, tree)
    turns = {"kind": "cycle", "order": ["general", "medical"]}
    whole = {name: branch | {"mass": 1.0} for name, branch in BRANCHES.items()}
    alone = family_tree(schedule=turns, branches=whole) | {"batch": {"size": 1}}
    assert parse(RunConfig, alone).batch.size == 1


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"loss": {"kind": "top_k", "size": 1}}, "loss.size: found 1 without tail"),
        ({"importance": {"kind": "mis", "veto": 1.0}}, "importance.veto: found 1.0"),
        (
            {"schedule": {"kind": "cycle", "order": ["general"]}},
            r"schedule: no step.*\['medical'\]",
        ),
        (
            {"schedule": {"kind": "mixed", "shares": {"general": 1.0, "medical": 0.0}}},
            r"schedule: no step.*\['medical'\]",
        ),
        (
            {"schedule": {"kind": "cycle", "order": ["general", "medical", "law"]}},
            r"schedule: .*\['law'\]",
        ),
        (
            {
                "schedule": {"kind": "counteraction"},
                "branches": BRANCHES | {"general": BRANCHES["medical"]},
            },
            "schedule: found counteraction",
        ),
        (
            {"advantage": {"reference": "base"}},
            r"advantage.reference: .*'base'.*\['domain', 'general'\]",
        ),
        (
            {"advantage": {"floor": 0.3}, "loss": {"kind": "reverse_kl"}},
            "advantage: found floor with loss.kind reverse_kl",
        ),
        ({"tokens": {"kind": "entropy", "explore": 0.5}}, "tokens.explore: needs advantage.floor"),
        ({"importance": {"low": 1.5}}, "importance.low, high: found 1.5 and 2.0"),
        (
            {"branches": BRANCHES | {"law": {"pool": "law", "teacher": "general"}}},
            r"branches.law.pool: .*'law'.*\['general', 'medical'\]",
        ),
        (
            {"schedule": {"kind": "mixed", "shares": {"general": 0.0}}},
            "schedule.shares: found {'general': 0.0}",
        ),
        ({"loss": {"kind": "top_k", "size": 0}}, "loss.size: found 0"),
        (
            {"importance": {"veto": 0.1}},
            r"importance.veto: \D*0\.1 .*mask",
        ),
        (
            {"importance": {"kind": "none", "high": 2.0}},
            r"importance.low, high: \D*0\.0\D*2\.0 .*none",
        ),
        (
            {"importance": {"kind": "truncate"}, "loss": {"kind": "jsd"}},
            "importance: .*kind .*loss.kind jsd",
        ),
        (
            {"importance": {"kind": "none"}, "loss": {"kind": "jsd", "importance": True}},
            "loss.importance: .*true .*importance.kind none",
        ),
        (
            {
                "normalise": "share",
                "schedule": {"kind": "cycle", "order": ["general", "medical"]},
            },
            "normalise: found share",
        ),
        (
            {"selection": "rollout", "importance": {"kind": "mis"}},
            "selection: found rollout",
        ),
        (
            {"selection": "rollout", "branches": {"general": BRANCHES["general"]}},
            "selection: found rollout, but no branch",
        ),
        (
            {"branches": {"general": BRANCHES["general"]}, "schedule": {"kind": "velocity"}},
            "schedule: found velocity",
        ),
        (
            {"schedule": {"kind": "mixed", "shares": {"general": 7, "medical": 1}}},
            "branches.medical.mass: found 0.5",
        ),
        (
            {"schedule": {"kind": "gap", "shares": {"general": 99, "medical": 1}}},
            "schedule.shares: found {'general': 0.99, 'medical': 0.01}",
        ),
    ],
)
def test_incompatible_algorithm_settings_give_a_one_line_error(
    settings: Tree, expected: str
) -> None:
    (line,) = error_lines(family_tree(**settings))
    assert re.match(f"  algorithm.{expected}", line), line


def test_an_unused_raft_weight_is_rejected() -> None:
    raft = {"kind": "raft", "pool": "medical", "teacher": "general", "weight": 0.5}
    (line,) = error_lines(camopd_tree(algorithm=raft | {"balance": "ema"}))
    assert line.startswith("  algorithm.weight: found 0.5")


def test_the_student_gets_a_separate_scoring_pass_only_when_needed() -> None:
    branches = {name: {"pool": name, "teacher": "general"} for name in ("general", "medical")}
    vanilla: Tree = {"kind": "mopd", "branches": branches}
    dropout = {"path": "student", "lora": {"rank": 8, "alpha": 16, "dropout": 0.1}}
    camopd = camopd_tree()["algorithm"]
    for expected, changes in (
        (True, {}),
        (False, {"algorithm": camopd | {"selection": "rollout"}}),
        (False, {"algorithm": vanilla}),
        (True, {"algorithm": vanilla, "student": dropout}),
        (True, {"algorithm": vanilla, "precision": "fp8_current"}),
        (True, {"algorithm": vanilla | {"advantage": {"future": True}}}),
        (False, {"algorithm": vanilla | {"loss": {"kind": "jsd"}}}),
        (True, {"algorithm": vanilla | {"loss": {"kind": "jsd", "importance": True}}}),
        (True, {"algorithm": vanilla | {"loss": {"kind": "top_k"}}}),
        (True, {"algorithm": camopd | {"loss": {"kind": "jsd"}}}),
    ):
        assert scores_student(parse(RunConfig, camopd_tree(**changes))) == expected


def test_a_gradient_measurement_needs_branches() -> None:
    (line,) = error_lines(sft_tree(evaluate={"gradients": {"every": 5}}))
    assert line.startswith("  evaluate.gradients: sft")


def test_multiple_responses_require_an_on_policy_algorithm() -> None:
    assert parse(RunConfig, family_tree() | {"batch": {"responses": 4}}).batch.responses == 4
    (line,) = error_lines(sft_tree(batch={"responses": 2}))
    assert line.startswith("  batch.responses: found 2")


def test_a_misspelled_key_suggests_the_closest_key_in_its_section() -> None:
    tree = camopd_tree(bach={"size": 8}, optimizer={"lr": 1e-6, "zzz": 1})
    tree["data"]["heldout_fracton"] = 0.1
    with pytest.raises(ConfigError) as caught:
        parse(RunConfig, tree)
    fraction, unlike_any, batch = caught.value.problems
    assert fraction.startswith("data.heldout_fracton: found 0.1")
    assert fraction.endswith("heldout_fraction?")
    assert unlike_any.startswith("optimizer.zzz: found 1")
    assert "?" not in unlike_any
    assert batch.startswith("bach: ")
    assert batch.endswith("batch?")


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"targets": "everything"}, "targets: found \"everything\", expected 'all', 'att"),
        ({"targets": ["q_proj", "c_proj"]}, 'targets.1: found "c_proj", expected '),
        ({"targets": []}, "targets: .*none.*at least"),
        ({"experts": True}, "experts: .*true.*false"),
    ],
)
def test_invalid_lora_settings_give_a_one_line_error(settings: Tree, expected: str) -> None:
    lora = {"rank": 8, "alpha": 16} | settings
    (line,) = error_lines(camopd_tree(student={"path": "student", "lora": lora}))
    assert re.match(f"  student.lora.{expected}", line), line


def test_a_config_of_the_wrong_kind_gives_a_one_line_error() -> None:
    with pytest.raises(ConfigError, match=r"^config: .*another kind"):
        parse(StudyConfig, camopd_tree())


def test_a_pair_with_only_one_value_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"\n  trade\.1: expected another value$"):
        parse(StudyConfig, study_tree(tmp_path, trade=["general/forward_kl"]))


def test_lora_targets_accept_groups_and_module_names() -> None:
    lora = {"rank": 8, "alpha": 16, "targets": ["q_proj", "attention"]}
    student = parse(RunConfig, camopd_tree(student={"path": "student", "lora": lora})).student
    assert student.lora is not None
    assert student.lora.modules == ("q_proj", "k_proj", "v_proj", "o_proj")


@pytest.mark.parametrize("overrides", [{"batch.size": 40}, "batch.size=40", ["batch.size=40"]])
def test_load_takes_overrides_in_every_form_that_submit_does(tmp_path, overrides) -> None:
    file = tmp_path / "run.yaml"
    file.write_text(yaml.safe_dump(camopd_tree()))
    assert load(RunConfig, file, overrides).batch.size == 40
