"""The GPU benchmarks give every side the same work, and run on an emulated GPU."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from tests.emulator.environment import emulated_environment
from tools.bench.random_run import FINAL_NORM, with_template, write_run
from tools.bench.step import report
from tools.bench.step.cases import CASES

ROOT = Path(__file__).parents[2]


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    return write_run(tmp_path_factory.mktemp("models"), "tiny", gpu=False).parent


def test_transformers_loads_two_models_that_differ_only_in_the_final_norm(models):
    weights = []
    for name in ("student", "teacher"):
        model, info = AutoModelForCausalLM.from_pretrained(models / name, output_loading_info=True)
        assert not any(info.values())
        weights.append(model.state_dict())
    student, teacher = weights
    assert [name for name in student if not torch.equal(student[name], teacher[name])] == [
        FINAL_NORM
    ]
    assert student["lm_head.weight"].float().std() == pytest.approx(0.01, rel=0.05)


def test_the_written_prompts_tokenize_to_those_of_bare_vllm(models, tmp_path):
    case = CASES["tiny"]
    case.write_prompts(tmp_path / "prompts.jsonl", steps=1)
    rows = map(json.loads, (tmp_path / "prompts.jsonl").read_text().splitlines())
    chats = [[{"role": "user", "content": row["prompt"]}] for row in rows]
    tokenizer = AutoTokenizer.from_pretrained(models / "student")
    prompts = tokenizer.apply_chat_template(chats, add_generation_prompt=True)["input_ids"]
    assert prompts == [with_template(ids) for step in range(3) for ids in case.prompts(step)]
    assert {len(ids) for ids in prompts} == {case.prompt_tokens}
    assert sorted(ids[1] for ids in prompts[case.responses : 2 * case.responses]) == case.lengths


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_a_case_reaches_its_limit_and_needs_no_padding_in_trl(case):
    assert max(case.lengths) == case.max_tokens
    assert not any(length % case.prompt_tokens for length in case.lengths)
    assert not any(case.responses % memory.micro_batch for memory in case.trl)


def test_results_of_separate_invocations_are_merged_and_a_failure_removes_its_side(tmp_path):
    file = tmp_path / "step.json"
    ours = dict(zip(report.PHASES, (4.0, 1.0, 2.0, 0.3, 0.1, 0.6), strict=True))
    report.record(file, "case", "ours", {"phases_s": ours, "training_share_of_peak": None})
    entry = report.record(file, "case", "trl", {"phases_s": {"sampling": 4.0, "rest": 16.0}})
    assert list(entry["ratios"].values()) == pytest.approx([0.4, 0.25, 0.05])
    entry = report.record(file, "case", "trl", {"error": "out of memory"})
    assert json.loads(file.read_text()) == {"case": entry}
    assert list(entry["ratios"].values()) == pytest.approx([0.05])
    assert "trl: failed" in report.table(entry)


def run_emulated(tmp_path, *arguments):
    environment = os.environ | emulated_environment(tmp_path / "gpus", 1)
    command = [sys.executable, "-m", "tools.bench", *arguments]
    return subprocess.run(command, cwd=ROOT, env=environment, timeout=800, check=False).returncode


@pytest.mark.emulated
@pytest.mark.integration
@pytest.mark.extended
def test_the_trainer_benchmark_goes_on_after_a_variant_fails(tmp_path):
    variants = [
        "tiny,2x32,profile",
        "tiny,parallel.tp=2",
        "tiny,1x64,lora,algorithm.loss.kind=reverse_kl",
    ]
    output = tmp_path / "trainer.jsonl"
    assert (
        run_emulated(tmp_path, "trainer", *variants, "--folder", tmp_path, "--output", output) == 1
    )
    results = [json.loads(line) for line in output.read_text().splitlines()]
    assert [result["variant"] for result in results] == variants[::2]
    assert all(result["train"]["share_of_peak"] > 0 for result in results)


@pytest.mark.emulated
@pytest.mark.integration
@pytest.mark.extended
def test_the_head_is_swept(tmp_path):
    sizes = ["--widths", "32", "--tokens", "16", "--vocabulary", "512"]
    assert not run_emulated(tmp_path, "head_sweep", *sizes, "--chunks", "64", "--blocks", "128x4")


@pytest.mark.emulated
@pytest.mark.vllm
@pytest.mark.integration
@pytest.mark.extended
def test_every_side_but_trl_is_measured(tmp_path):
    # TRL needs vLLM's CUDA build. The sides themselves check how many tokens they sampled.
    sides = ["ours", "resume", "convert", "matmuls", "vllm", "eval"]
    output = tmp_path / "step.json"
    options = ["--sides", ",".join(sides), "--folder", tmp_path, "--output", output]
    lora = ["student.lora.rank=8", "student.lora.alpha=16"]
    assert not run_emulated(tmp_path, "step", "--gpu", "tiny", *options, *lora)
    results = json.loads(output.read_text())["tiny"]["sides"]
    assert results.keys() == {*sides, "versions"}
    ours = results["ours"]
    assert sum(ours["phases_s"].values()) == pytest.approx(ours["steps_s"][0])
    assert min(ours["phases_s"]["sampling"], ours["startup_s"], ours["save_s"]) > 0
