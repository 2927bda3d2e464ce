"""One rule for variables: which settings have them, and how paths and arguments expand."""

import logging
import os
import re
import sys
from pathlib import Path

import pytest

from megadistill.commands.api.checks import check_run
from megadistill.common.locate import local, locate
from megadistill.config import (
    CampaignConfig,
    ConfigError,
    RunConfig,
    parse,
    read_tree,
    resolve_path,
)
from megadistill.config.data import FileSource
from megadistill.config.notices import label_warnings, warn_once
from megadistill.config.variables import expand_argument
from megadistill.data.readers.paths import files_of
from megadistill.evaluate.requirements import place_of
from megadistill.launch.workflow import commands
from megadistill.launch.workflow.campaign import Campaign
from tests.config.text_settings import IN_JOB_SCRIPT, settings, text_settings
from tests.helpers.tiny import sft_tree

PATHS = settings("""
    BenchmarkConfig checkout path; CampaignConfig runs_dir; CheckpointConfig export_dir;
    ContaminationConfig benchmarks; CustomProbe path; DataFilesConfig files; DatasetSource path;
    DiagnosisConfig base model output prompt_format; DocumentSettings checker;
    DocumentsConfig writer; EvaluateConfig recorded; ExternalConfig checkout python;
    FileSource path; FilterConfig checker encoder; FitConfig base prompt_format target;
    FusionConfig judge_template template; HeldoutEvalConfig texts; InputConfig path;
    MixedUseConfig rewriter; ModelConfig path; PipelineConfig base output;
    PrepareConfig output_dir tokenizer; PromptContaminationConfig benchmarks;
    QuestionsConfig answer_template question_template; RecipeEvalConfig benchmarks recipe;
    RecoverConfig prompt_format specialist;
    RewriteConfig model template; RunConfig runs_dir; ServedConfig path;
    SidecarConfig image_root; SpecialistConfig path;
    SpecializeConfig fuser judges rewriter; SpeculativeConfig path; StageConfig inputs;
    StagedConfig runs_dir; StudyConfig methods results_dir runs_dir;
    StudyEvaluationConfig config models; WorkConfig config
""")
"""Opened through `resolve_path`, by one of the `READERS` or as a config file."""
ARGUMENTS = settings("""
    ClusterConfig sbatch_options; CpuJobsConfig sbatch_options; ExternalConfig options;
    ServedConfig options; StudyConfig args factors; StudyEvaluationConfig args serve;
    WorkConfig args
""")
"""Passed through `expand_argument`, or overrides of other settings."""
SLURM_NAMES = settings("""
    ClusterConfig account constraint gpu_type partition qos;
    CpuJobsConfig account constraint partition qos; ResourcesConfig account constraint partition qos
""")
"""Passed through `expand_name` when a job is submitted."""
NOT_EXPANDED = settings("""
    AdvantageConfig reference; AnswersConfig pool teacher; BenchmarkConfig judge kind kwargs pool;
    BestConfig keep_by; BranchConfig pool teacher;
    ClusterConfig setup; ColumnContext name;
    ContaminationConfig unchecked; ConversationsConfig id messages;
    CustomConfig kwargs; CycleSchedule order;
    DataFilesConfig hub licence revision; DatasetSource revision split subset;
    DiagnosisConfig system_prompt; DocumentSettings column encoding; DomainConfig paraphrase;
    EndpointConfig api_key_env base_url extra_body model; EnvironmentConfig kwargs;
    EvaluateConfig baseline; FitConfig system_prompts; FusionConfig judges model;
    HeldoutConfig pool teacher; InputConfig id; Intent persona; LogConfig project;
    LongTailConfig vllm_options; MatchConfig kwargs; MatchOptions fields ignore_words pattern;
    PipelineConfig system_prompt wandb_project; PrepareConfig departures;
    ProbesConfig abilities; RaftConfig pool teacher; ReasoningGymSource kwargs tasks;
    RecipeEvalConfig caveats;
    RewriteConfig reject_openings reject_phrases;
    RowConfig answer id instruction instruction_input messages options output question;
    RowFilterConfig exclude where; RowsSource answer options prompt where; RunConfig auto_layout;
    SelectiveBranchConfig pool teacher; ServedConfig extra_body; SftConfig pool;
    SidecarConfig context ignore images input_separator placeholders system_prompt text_format
    tools unlabeled; HeldoutMetricConfig pool teacher; StageConfig needs; StudyConfig tuned without;
    TeacherEndpointConfig api_key_env base_url model; TeacherServerConfig vllm_options;
    TemplateContext text
""")
"""Names, prose, and values that are handed to other code as they are."""

READERS = {
    "folder": lambda path: parse(RunConfig, sft_tree(runs_dir=path)).runs_dir,
    "model": lambda path: local("model", path),
    "template": lambda path: local("template", f"{path}/rows.jsonl").parent,
    "data": lambda path: files_of(FileSource(path=f"{path}/*.jsonl").location, key="k")[0].parent,
    "checkout": place_of,
}
SPELLINGS = [
    "~/store/a",
    "$STORE/a",
    "${STORE}/$PART",
    "./store/$PART",
    "store/${PART}",
    "${NO_SUCH:-$STORE}/a",
    "cache:$PART",
]


@pytest.fixture(autouse=True)
def store(tmp_path, monkeypatch):
    """The directory that all `SPELLINGS` name."""
    warn_once.cache_clear()
    monkeypatch.chdir(tmp_path)
    for name in ("STORE", "MEGADISTILL_CACHE"):
        monkeypatch.setenv(name, str(tmp_path / "store"))
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("PART", "a")
    (tmp_path / "store/a").mkdir(parents=True)
    (tmp_path / "store/a/rows.jsonl").write_text('{"prompt": "hi"}\n')
    (tmp_path / "store/a/part.yaml").write_text("steps: 7\n")
    return tmp_path / "store/a"


def test_every_text_setting_has_a_rule_for_variables():
    """A new setting fails here until it is listed. A path must also go through `resolve_path`."""
    assert sorted(text_settings()) == sorted(
        [*PATHS, *ARGUMENTS, *SLURM_NAMES, *IN_JOB_SCRIPT, *NOT_EXPANDED]
    )


@pytest.mark.parametrize("reader", READERS)
def test_every_reader_of_paths_expands_them_alike(reader, store):
    for path in SPELLINGS:
        assert Path(READERS[reader](path)).absolute() == store, path
    for path in ("$NO_SUCH/a", "store/$NO_SUCH"):
        with pytest.raises(ValueError, match=r"\$NO_SUCH"):
            READERS[reader](path)


@pytest.mark.parametrize("folder", SPELLINGS)
def test_config_files_includes_and_stage_inputs_are_paths_too(folder, store):
    file = f"{folder}/part.yaml"
    Path("top.yaml").write_text(f"include: '{file}'\n")
    Path("empty.yaml").write_text("{}\n")
    assert (
        read_tree(file) == read_tree("top.yaml") == read_tree("empty.yaml", [file]) == {"steps": 7}
    )

    def digest(path):
        stages = {"one": {"command": "eval", "config": path, "inputs": [path]}}
        return (
            Campaign.of(parse(CampaignConfig, {"name": "c", "stages": stages})).plans["one"].digest
        )

    assert digest(file) == digest(str(store / "part.yaml"))


def test_an_undefined_variable_in_an_include_is_named():
    Path("top.yaml").write_text("include: $NO_SUCH/site.yaml\n")
    with pytest.raises(ConfigError, match=r"\$NO_SUCH is not defined"):
        read_tree("top.yaml")


@pytest.mark.parametrize("path", ["Qwen/Qwen3-8B", "a/$(id)", "a/b$", "a/$1", "a/$$PART"])
def test_anything_but_a_variable_stays_as_written(path):
    assert resolve_path(path) == path


def test_a_backslash_keeps_a_dollar_sign():
    assert resolve_path(r"/a/\$PART/$PART") == "/a/$PART/a"


def test_a_directory_that_a_release_created_under_the_unexpanded_name_is_still_used(caplog):
    Path("runs/$PART").mkdir(parents=True)
    assert resolve_path("runs/$PART/export") == "runs/$PART/export"
    assert "runs/$PART" in caplog.text


def test_a_stage_expands_its_arguments_where_it_runs(store, monkeypatch):
    monkeypatch.setattr(commands.runpy, "run_module", lambda *_, **__: None)
    monkeypatch.setattr(sys, "argv", [])
    kept = ["persona=$PART", "Pay $PART now", '--schema={"$PART":1}', "$(id)"]
    shard = commands.command_shard(["convert", "$STORE/a", "--out=~/store/$PART", *kept])
    commands.run_command(store, shard.arguments)
    assert sys.argv[1:] == ["convert", str(store), f"--out={store}", *kept]


def test_an_undefined_variable_in_an_argument_stays_with_a_warning(caplog):
    assert expand_argument("--out=$NO_SUCH/a") == "--out=$NO_SUCH/a"
    assert "$NO_SUCH" in caplog.text


def test_a_path_that_only_the_job_can_expand_is_left_to_it(caplog):
    assert "SLURM_TMPDIR" not in os.environ
    check_run(parse(RunConfig, sft_tree(student={"path": "$SLURM_TMPDIR/model"})))
    assert "$SLURM_TMPDIR" in caplog.text
    with pytest.raises(ConfigError, match=r"\$NO_SUCH"):
        check_run(parse(RunConfig, sft_tree(student={"path": "$NO_SUCH/model"})))


@pytest.mark.parametrize(
    ("path", "advice"),
    [("${oc.env:HOME}/base", "${HOME}"), ("runs/${student.name}/export", "YAML anchor")],
)
def test_hydras_interpolation_names_the_form_that_works_unless_the_path_exists(path, advice):
    with pytest.raises(ValueError, match=rf"student\.path: .*{re.escape(advice)}"):
        locate("model", path, key="student.path")
    Path(path).parent.mkdir(parents=True)
    assert resolve_path(path) == path


def test_hydras_deletion_is_recognized_in_the_place_of_a_file():
    with pytest.raises(ConfigError, match=r"optimizer\.lr=null"):
        read_tree("~optimizer.lr")


def test_a_notice_is_labeled_once(monkeypatch, capsys):
    monkeypatch.setattr(logging.root, "handlers", [])
    label_warnings()
    warn_once("first")
    logging.getLogger("megadistill").warning("second")
    assert capsys.readouterr().err == "warning: first\nwarning: second\n"
