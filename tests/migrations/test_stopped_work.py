"""Jobs that were interrupted with Ctrl-C in 0.7 or 0.8 resume and keep their finished results."""

import shutil
import subprocess
import sys

import pytest

from megadistill.common.metrics import read_metrics
from megadistill.config import RunConfig, load
from megadistill.launch.rundir import RunDir
from megadistill.migrations.files.stored_reading import source_as_begun
from tests.migrations.support import STOPPED_RUNS, ScriptedEndpoint, run_cli
from tests.migrations.test_directories import evaluate, refine, results
from tests.tiers import in_tiers

pytestmark = pytest.mark.integration
only_0_7 = pytest.mark.parametrize("version", ["0.7"])


@pytest.fixture(params=["0.7", "0.8"])
def version(request):
    return request.param


def test_a_refinement_fuses_only_its_remaining_row(work, started):
    with ScriptedEndpoint() as endpoint:
        assert refine(endpoint, "name=stopped_refine diagnose=null") == 0
    assert len(endpoint.prompts) == 2  # One request fuses and one judges.
    resumed, whole = (
        work / "runs" / name / "refined.jsonl" for name in ("stopped_refine", "refine")
    )
    assert resumed.read_text() == whole.read_text()


def test_an_evaluation_asks_only_its_unanswered_questions(work, started):
    root = work / "runs"
    expected = {file.relative_to(root / "eval"): rows for file, rows in results(work).items()}
    (root / "eval").rename(root / "whole")
    (root / "stopped_eval").rename(root / "eval")
    with ScriptedEndpoint() as endpoint:
        assert evaluate(endpoint, "heldout_metrics={}") == 0
    assert len([prompt for prompt in endpoint.prompts if "<decision>" not in prompt]) == 8 - 3
    actual = {file.relative_to(root / "eval"): rows for file, rows in results(work).items()}
    assert len(actual) == 4
    assert actual.items() <= expected.items()


WORKFLOWS = [
    (version, *workflow)
    for version in ("0.7", "0.8")
    for workflow in (("study", "stopped_study/runs/sft-s0"), ("campaign", "stopped_stage"))
]


@pytest.mark.megatron
@pytest.mark.parametrize(
    ("version", "command", "name"),
    in_tiers(WORKFLOWS, extended=WORKFLOWS[:-1]),
)
def test_a_workflow_continues_its_run_from_the_checkpoint(work, command, name):
    run = RunDir(work / "runs" / name)
    first_rows = read_metrics(run.metrics_file)
    assert 0 < run.read_progress().step < run.load_config().steps
    words = [command, f"stopped_{command}.yaml", "--local"]
    subprocess.run([sys.executable, "-m", "megadistill", *words], check=True)
    assert run.read_progress().done
    assert read_metrics(run.metrics_file)[: len(first_rows)] == first_rows


@only_0_7
def test_a_run_keeps_its_old_defaults_once_its_format_is_raised(work):
    def defaults(config):
        return config.data.pools["words"].turns, config.checks.fp8_scores

    old = ("last_unless_weighted", True)
    _, file, *overrides = STOPPED_RUNS["0.7"]
    config = load(RunConfig, file, overrides)
    run = RunDir.of(config)
    for _ in range(2):
        assert defaults(run.load_config()) == old
        run.create(config)
    assert defaults(run.load_config()) == old

    run.create(load(RunConfig, file, [*overrides, "checks.fp8_scores=false"]))
    assert not run.load_config().checks.fp8_scores
    with pytest.raises(ValueError, match=r"data\.pools\.words\.turns"):
        run.create(load(RunConfig, file, [*overrides, "data.pools.words.turns=all"]))

    new = load(RunConfig, file, [*overrides, "name=new"])
    RunDir.of(new).create(new)
    assert defaults(RunDir.of(new).load_config()) == (None, False)


@only_0_7
def test_a_run_that_failed_before_its_first_step_gets_todays_defaults(work):
    _, file, *overrides = STOPPED_RUNS["0.7"]
    config = load(RunConfig, file, overrides)
    run = RunDir.of(config)
    shutil.rmtree(run.path / "checkpoints")
    run.write_progress({"step": 0})
    run.metrics_file.write_text('{"step": 0}\n')
    run.create(config)
    stored = run.load_config()
    assert (stored.checks, stored.data.pools) == (config.checks, config.data.pools)
    assert not run.data_file.exists()
    assert not source_as_begun(config.data.pools["words"].sources[0], run.path).all_splits


@pytest.mark.parametrize(("name", "text"), [("refine", "3 fused"), ("eval", "MedQA")])
def test_finished_work_is_reported_after_it_has_moved(work, capsys, name, text):
    (work / "runs" / name).rename(work / "moved")
    (work / f"runs/stopped_{name}").rename(work / "unfinished")
    assert run_cli("report moved") == 0
    assert text in capsys.readouterr().out
    assert run_cli("report unfinished") == 2
