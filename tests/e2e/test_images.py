"""Runs and evaluations on prompts with images, with real vLLM."""

import json
import re
import subprocess
import sys

import numpy as np
import pandas as pd
import pytest
import torch
from safetensors.torch import load_file
from transformers import AutoModelForImageTextToText, AutoProcessor

from megadistill.commands.verify.small_run import (
    finish,
    kill_when,
    losses,
    start,
    train_command,
    write_run,
)
from megadistill.common.metrics import read_metrics
from megadistill.launch.rundir import RunDir
from megadistill.models.resolve import resolve_model
from tests.helpers.image_models import (
    MAX_TOKENS,
    picture,
    reference_inputs,
    reference_logprobs,
    save_image_model,
    write_chats,
)
from tests.tiers import in_tiers, runs_all

pytestmark = [pytest.mark.vllm, pytest.mark.megatron, pytest.mark.slow, pytest.mark.timeout(1800)]

GREEDY = {"generate": {"temperature": 0}, "loss": {"kind": "forward_kl"}}
BRANCHES = {
    "sampled": {"pool": "rows", "teacher": "domain"},
    "stored": {"pool": "rows", "teacher": "general", "fixed": GREEDY},
}
ALGORITHMS = {
    "mopd": {"kind": "mopd", "branches": BRANCHES},
    "camopd": {
        "kind": "camopd",
        "schedule": {"general": 1, "domain": 1},
        "general": {"pool": "rows", "teacher": "general"},
        "domain": {"pool": "rows", "teacher": "domain"},
    },
    "raft": {"kind": "raft", "pool": "rows", "teacher": "domain", "top_k": 16},
    "sft": {"kind": "sft", "pool": "rows"},
}
CASES = [
    ("gemma3", "mopd", None),
    ("idefics3", "raft", "adapter"),
    ("qwen3_5", "camopd", None),
    ("idefics3", "mopd", None),
    ("qwen3_5", "mopd", "adapter"),
    ("gemma3", "sft", "adapter"),
]


def greedy_answers(directory, family, chats, max_tokens):
    model = AutoModelForImageTextToText.from_pretrained(directory)
    answers = []
    for chat in chats:
        inputs = reference_inputs(directory, family, chat[:1], add_generation_prompt=True)
        output = model.generate(**inputs, max_new_tokens=max_tokens, do_sample=False)
        answers.append(output[0, inputs["input_ids"].size(1) :].tolist())
    return answers


def write_unseen(folder):
    """Write validation rows, whose images are in no training row."""
    for seed in (7, 8, 9):
        picture(40, 30, seed).save(folder / f"{seed}.png")
    rows = ({"prompt": "what?", "image": f"{seed}.png", "answer": "the end"} for seed in (7, 8, 9))
    file = folder / "unseen.jsonl"
    file.write_text("\n".join(map(json.dumps, rows)))
    return file


@pytest.mark.parametrize(("family", "method", "lora"), in_tiers(CASES, extended=CASES[3:]))
def test_a_run_samples_trains_and_exports(family, method, lora, tmp_path):
    """The general teacher has another tower, which the engine takes and gives back."""
    source = save_image_model(family, tmp_path / "domain")
    save_image_model(family, tmp_path / "general", seed=1, tower_seed=1)
    file, chats = write_chats(tmp_path)
    rows = {"sources": [{"kind": "file", "path": str(file)}]}
    unseen = {"sources": [{"kind": "file", "path": str(write_unseen(tmp_path))}], "heldout": True}
    data = {
        "max_prompt_tokens": 192,
        "max_image_tokens": MAX_TOKENS,
        "heldout_fraction": 0,
        "pools": {"rows": rows, "heldout": unseen},
    }
    evaluate = {"every": 2, "answers": {"nll": {"pool": "heldout", "prompts": 3}}}
    changes = {"data": data, "algorithm": ALGORITHMS[method], "evaluate": evaluate}
    if method == "sft":
        changes |= {"rollout": None, "teachers": {}}
    else:
        kl = {"pool": "heldout", "teacher": "general", "prompts": 3, "max_tokens": 4}
        evaluate["heldout"] = {"kl": kl}
    if lora:
        changes["student"] = {
            "path": str(source),
            "lora": {"rank": 8, "alpha": 16, "weight_sync": lora},
        }
    batch = {"size": 4, "micro_batch_tokens": 512, "share_prefixes": True}
    config = write_run(tmp_path, "run", checkpoint={"every": 2}, batch=batch, **changes)
    run = RunDir(tmp_path / "runs" / "run")
    if runs_all():
        kill_when(start(train_command(config)), lambda: len(read_metrics(run.metrics_file)) >= 4)
        before = losses(run)
    finish(start(train_command(config)))
    if runs_all():
        assert losses(run)[: len(before)] == before

    metrics = read_metrics(run.metrics_file)
    errors = [value for row in metrics for key, value in row.items() if "log_ratio_absolute" in key]
    assert len(errors) == (0 if method == "sft" else 4)
    assert max(errors, default=0) < (0.03 if family == "qwen3_5" else 1e-4)  # It samples in bf16.
    if method == "mopd" and family != "qwen3_5":
        logged = pd.concat([pd.read_parquet(run.rollout_file(step)) for step in (1, 2)])
        stored = logged[logged.branch == "stored"]
        expected = greedy_answers(tmp_path / "general", family, chats, 8)
        assert len(stored) == 4
        for name, ids in zip(stored.prompt_id, stored.response_ids, strict=True):
            assert ids.tolist() == expected[int(name.removeprefix("rows-")) - 1]
    check_export(run.export, source, family, chats)


def check_export(export, source, family, chats):
    old, new = (
        load_file(model / "model.safetensors") for model in (resolve_model(str(source)), export)
    )
    changed = [name for name in old if not torch.equal(old[name], new[name])]
    assert changed
    assert not [name for name in changed if any(p in name for p in ("vis", "modal"))]
    assert type(AutoProcessor.from_pretrained(export)) is type(
        AutoProcessor.from_pretrained(source)
    )
    card = (export / "README.md").read_text()
    assert re.search(r"max\\?_image\\?_tokens \| 32 ", card)
    assert "neither trained nor measured" not in card
    assert all(greedy_answers(export, family, chats, 2))


def test_an_evaluation_shows_the_images_to_the_model(tmp_path):
    model = save_image_model("idefics3", tmp_path / "model")
    file, chats = write_chats(tmp_path)
    system = {"kind": "serve", "path": str(model), "precision": "fp32", "max_model_len": 256}
    tree = {
        "name": "seen",
        "runs_dir": str(tmp_path),
        "device": "cpu",
        "systems": {"tiny": system | {"max_image_tokens": MAX_TOKENS}},
        "benchmarks": {"token_f1": {"path": str(file), "max_tokens": 6}},
        "data": {
            "max_image_tokens": MAX_TOKENS,
            "pools": {"rows": {"sources": [{"kind": "file", "path": str(file)}], "heldout": True}},
        },
        "heldout_metrics": {"nll": {"kind": "nll", "pool": "rows"}},
        "shards": {"count": 1},
    }
    (tmp_path / "eval.yaml").write_text(json.dumps(tree))
    command = [sys.executable, "-m", "megadistill", "eval", "run", str(tmp_path / "eval.yaml")]
    subprocess.run(command, check=True)
    tables = map(pd.read_parquet, (tmp_path / "seen").rglob("*.parquet"))
    answers = next(table for table in tables if "finish_reason" in table).sort_values("item")
    decode = AutoProcessor.from_pretrained(model).decode
    expected = [
        decode(ids, skip_special_tokens=True) for ids in greedy_answers(model, "idefics3", chats, 6)
    ]
    assert len(np.unique(expected)) > 1
    assert answers.written.tolist() == expected

    measured = pd.read_parquet(next((tmp_path / "seen" / "stages").rglob("nll.parquet")))
    reference = AutoModelForImageTextToText.from_pretrained(model)
    for chat, value in zip(chats, measured.value, strict=True):
        asked = reference_inputs(model, "idefics3", chat[:1], add_generation_prompt=True)
        whole = reference_inputs(model, "idefics3", chat)["input_ids"][0].tolist()
        answer = whole[asked["input_ids"].size(1) : -1]  # A line break follows the turn.
        assert value == pytest.approx(-reference_logprobs(reference, asked, answer).mean().item())
