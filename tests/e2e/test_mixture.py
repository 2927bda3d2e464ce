"""A mixture of experts through a whole run, its experts shared out to two ranks."""

import json
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM, Qwen3MoeConfig, Qwen3MoeForCausalLM

from megadistill.commands.verify.small_run import (
    WORDS,
    finish,
    kill_when,
    losses,
    make_models,
    start,
    train_command,
    word_settings,
    write_run,
)
from megadistill.common.metrics import read_metrics
from megadistill.launch.rundir import RunDir
from tests.tiers import runs_all

pytestmark = [pytest.mark.vllm, pytest.mark.megatron, pytest.mark.multi, pytest.mark.slow]

NUM_EXPERTS = 8


def make_mixture() -> Qwen3MoeForCausalLM:
    config = Qwen3MoeConfig(
        **word_settings(),
        hidden_size=64,
        num_hidden_layers=2,
        num_experts=NUM_EXPERTS,
        num_experts_per_tok=2,
        moe_intermediate_size=64,
        norm_topk_prob=True,
    )
    return Qwen3MoeForCausalLM(config)  # type: ignore[no-untyped-call]


@pytest.mark.timeout(1800)
def test_a_moe_model_is_sampled_trained_and_exported(tmp_path: Path) -> None:
    """`--all` kills the run after steps 4 and 5, which have no checkpoint and must repeat bitwise.

    Rollouts are sampled a step ahead: step 4 trains on those that lie in the checkpoint, step 5 on new ones.
    The run has ample time, and keeps its best step by the KL on a validation file.
    """
    make_models(tmp_path, make_mixture)
    rows = [
        {"prompt": WORDS[n], "teacher": WORDS[n + 9], "answer": " ".join(WORDS[n : 2 * n + 1])}
        for n in range(3)
    ]
    (tmp_path / "validation.jsonl").write_text("\n".join(map(json.dumps, rows)))
    pools = {
        name: {
            "sources": [{"kind": "file", "path": str(tmp_path / f"{name}.jsonl")}],
            "heldout": name == "validation",
        }
        for name in ("general", "medical", "validation")
    }
    same = {"pool": "validation", "prompts": None, "teacher": "domain"}
    other = same | {"teacher": "general", "teacher_context": {"kind": "column", "name": "teacher"}}
    best = {"metrics": {"general/forward_kl": 1}, "patience": None}
    config = write_run(
        tmp_path,
        "mixture",
        steps=6,
        minutes=60,
        data={"max_prompt_tokens": 64, "heldout_fraction": 0.2, "pools": pools},
        precision="bf16",
        parallel={"dp": 2, "ep": 2},
        rollout={"max_tokens": 8, "max_num_seqs": 8, "max_staleness": 1},
        evaluate={"every": 2, "answers": {"general": other, "domain": same}, "best": best},
        checks={"max_mean_log_ratio": 0.2, "max_masked_fraction": 0.2},
        checkpoint={"every": 3},
    )
    run = RunDir(tmp_path / "runs" / "mixture")
    if runs_all():
        kill_when(start(train_command(config)), lambda: len(read_metrics(run.metrics_file)) == 6)
        before = losses(run)
        assert len(before) == 5
    finish(start(train_command(config)))
    if runs_all():
        assert losses(run)[:5] == before
    result = run.read_result()
    assert result is not None
    assert result.ending is not None
    assert (result.ending.reason, result.ending.step) == ("steps", 6)
    first, *_, last = (one.metrics["domain/forward_kl"] for one in result.validations)
    assert abs(first) < 1e-6 < last
    weights = run.best_export(result.kept[0].step) / "model.safetensors"
    assert weights.samefile(run.export / "model.safetensors")
    busiest = [row["experts/busiest"] for row in read_metrics(run.metrics_file)[1:]]
    assert all(1 <= tokens <= NUM_EXPERTS for tokens in busiest)
    student, origin = (
        AutoModelForCausalLM.from_pretrained(folder, dtype="auto").state_dict()
        for folder in (run.export, tmp_path / "domain")
    )
    assert student.keys() == origin.keys()
    experts = [name for name in student if ".experts." in name]
    assert experts
    assert not any(torch.equal(student[name], origin[name]) for name in experts)
