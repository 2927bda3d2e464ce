"""`megadistill report --answers`, with real pools and tokenizers and a scripted engine."""

import json
import shutil
from types import SimpleNamespace

import pytest

from megadistill.commands.api import answers
from megadistill.commands.cli import runs
from megadistill.evaluate.report import writing
from megadistill.evaluate.report.answers import read_answers
from megadistill.inference.requests import BatchResponse
from megadistill.models.tokenizers import load_tokenizer
from megadistill.trainer.pools import read_pools
from tests.evaluate.report.runs import make_run, write_rows
from tests.helpers.tiny import camopd_tree, make_tokenizer, write_model_config
from tests.inference.scripted import use_engines

WORDS = make_tokenizer(["<b>old new"])


def finished_run(tmp_path, **changes):
    student = write_model_config(tmp_path / "student")
    WORDS.save_pretrained(student)
    pools = {}
    for name in ("general", "medical"):
        file = tmp_path / f"{name}.jsonl"
        file.write_text("".join(json.dumps({"prompt": f"{name} {n}?"}) + "\n" for n in range(12)))
        pools[name] = {"sources": [{"kind": "file", "path": str(file)}]}
    data = {"pools": pools, "heldout_fraction": 0.5}
    tree = camopd_tree(student={"path": str(student)}, data=data, **changes)
    run = make_run(tmp_path / "run", tree)
    shutil.copytree(student, run.export)
    write_rows(run, [{"step": 0, "branch": "start"}])
    return run


@pytest.fixture
def started(monkeypatch):
    """The models that were started. Each answers prompt n with n + 1 words, last prompt first."""
    models = []

    def start(settings):
        models.append(settings.model.name)
        is_export = settings.model.name == "export"
        word = WORDS.convert_tokens_to_ids("new" if is_export else "<b>old")

        def generate(requests, sampling):
            assert sampling.temperature == 0
            reason = "length" if is_export else "stop"
            for request in reversed(requests):
                ids = [word] * (request.key + 1)
                yield BatchResponse(key=request.key, token_ids=ids, finish_reason=reason)

        return SimpleNamespace(generate=generate, close=lambda: None)

    def in_process(engines, *arguments):
        return [answers.generate(settings, *arguments) for settings in engines]

    use_engines(monkeypatch, start)
    monkeypatch.setattr(answers, "_generate_apart", in_process)
    return models


def test_the_report_shows_both_answers_to_the_first_heldout_prompts(
    tmp_path, started, capsys, monkeypatch
):
    run = finished_run(tmp_path)
    monkeypatch.setattr(writing, "effect_picture", lambda run, file: file)  # Plotting is slow.
    runs.report([str(run.path)], answers=["medical=1", "2"], answer_tokens=7)

    config = run.load_config()
    pools = read_pools(config, load_tokenizer(config.student.path))
    first = [*pools["general"].heldout[:2], pools["medical"].heldout[0]]
    stored = read_answers(run, config.steps).prompts
    assert [item.prompt for item in stored] == [p.messages[-1]["content"] for p in first]
    assert [(a.text, a.is_truncated) for a in stored[1].answers.values()] == [
        ("<b>old <b>old", False),
        ("new new", True),
    ]
    lines = capsys.readouterr().out.splitlines()
    assert any("<b>old <b>old <b>old" in line and "new new new" in line for line in lines)
    page = (run.report / "report.html").read_text()
    assert "&lt;b&gt;old" in page
    assert "new new new" in page
    assert read_answers(run, config.steps + 1) is None


def test_answers_are_reused_until_the_request_changes(tmp_path, started):
    run = finished_run(tmp_path)
    first = answers.before_and_after(run, ["1"], 7)
    assert answers.before_and_after(run, ["1"], 7) == first
    assert started == ["student", "export"]
    answers.before_and_after(run, ["1"], 8)
    assert len(started) == 4


@pytest.mark.parametrize(
    ("asked", "message"),
    [("0", "'0'"), ("medical=x", "'medical=x'"), ("legal=1", "'legal'.*general, medical")],
)
def test_a_wrong_request_is_rejected(tmp_path, asked, message):
    with pytest.raises(ValueError, match=f"--answers.*{message}"):
        answers.before_and_after(make_run(tmp_path / "run"), [asked], 7)


def test_a_pool_that_needs_tools_is_not_answered_without_them(tmp_path):
    tree = camopd_tree()
    tree["algorithm"]["general"]["tools"] = ["megadistill.environments.examples:add"]
    with pytest.raises(ValueError, match=r"--answers.*'general'.*tools"):
        answers.before_and_after(make_run(tmp_path / "run", tree), ["general=1"], 7)


@pytest.mark.parametrize(("exports", "advice"), [(True, "--watch"), (False, "checkpoint.export")])
def test_a_run_without_an_export_says_what_to_do(tmp_path, exports, advice):
    run = make_run(tmp_path / "run", camopd_tree(checkpoint={"export": exports}))
    with pytest.raises(ValueError, match=f"run/export.*{advice}"):
        answers.before_and_after(run, ["1"], 7)


def test_a_login_node_gets_the_command_for_a_gpu_node(tmp_path, monkeypatch):
    monkeypatch.setattr("torch.cuda.device_count", lambda: 0)
    rollout = {"max_tokens": 16, "tp": 2}
    run = finished_run(tmp_path, device="cuda", cluster={"gpus_per_node": 8}, rollout=rollout)
    with pytest.raises(ValueError, match=r"srun --gpus-per-node=2 .*--answers general=3"):
        answers.before_and_after(run, ["general=3"], 7)
