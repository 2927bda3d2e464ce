"""A three-step run of each feature on small random models, checked against transformers."""

import json
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import torch

from megadistill.commands.verify.findings import GPU_HEAD_DIM, StageContext, at_least
from megadistill.commands.verify.fp8 import WHOLE_BLOCKS, gpu_supports
from megadistill.commands.verify.hugging_face import read_model
from megadistill.commands.verify.loop import LOOSE
from megadistill.commands.verify.small_run import (
    FIXED_CACHE,
    MEMORY_FRACTION,
    ON_ONE_GPU,
    WORDS,
    Family,
    finish,
    make_model,
    make_models,
    start,
    train_command,
    write_run,
)
from megadistill.common.metrics import read_metrics
from megadistill.config import RunConfig, load
from megadistill.config.schema import Precision
from megadistill.launch.findings import Finding, judge
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.crowding import crowded_file
from tools.accept import qwen3_5 as qwen
from tools.accept.reference import (
    ADVICE,
    Inputs,
    batch_logprobs,
    check_run,
    check_teacher,
    compared_batch,
    distance,
    token_inputs,
)

SHAPE = {**WHOLE_BLOCKS, "head_dim": GPU_HEAD_DIM, "num_hidden_layers": 2}
"""The shape of most jobs' models, which therefore share their compiled kernels."""
STEPS = 3
LIMIT = 0.03
"""The mean log-prob difference that bf16 can explain in these models, in nats."""
ROLLOUT = {
    "placement": "colocated",
    "max_tokens": 16,
    "max_num_seqs": 8,
    "memory_fraction": MEMORY_FRACTION,
    "start_timeout_s": 600,
    "timeout_s": 600,
}
EMA_RATE = 0.5
QWEN_OPTIMIZER = {"lr": 1e-3}


def write_models(folder: Path, family: Family = "qwen3", **changes: Any) -> None:
    """Save the models `general` and `domain`."""
    make_models(folder, partial(make_model, family, **SHAPE | changes))


def write_config(folder: Path, rollout: dict[str, Any] | None = None, **sections: Any) -> Path:
    """Write the config of a colocated CaMOPD run that exports every step."""
    settings = ON_ONE_GPU | {
        "steps": STEPS,
        "rollout": ROLLOUT | (rollout or {}),
        "batch": {"size": 8, "micro_batch_tokens": 256},
        "optimizer": {"lr": 2e-3},
        "checkpoint": {"every": 1, "export_every": 1},
        "checks": LOOSE,
    }
    return write_run(folder, "run", **settings | sections)


def train(file: Path, *overrides: str) -> RunDir:
    """Run a config to its end."""
    finish(start([*train_command(file), *overrides]))
    return RunDir.of(load(RunConfig, file))


def check(run: RunDir, inputs: Inputs = token_inputs, *, teacher: bool = True) -> Iterator[Finding]:
    """Check a run and its general teacher, and that stale weights would have been noticed."""
    yield from check_run(run, LIMIT, inputs)
    rows = compared_batch(run)
    stale_T, current_T = (
        batch_logprobs(read_model(run.step_export(step)), rows, inputs)
        for step in (STEPS - 2, STEPS - 1)
    )
    yield at_least("change of log-probs in a step", distance(stale_T, current_T), 2 * LIMIT, ADVICE)
    if teacher:
        general = Path(run.load_config().teachers["general"].path)
        yield check_teacher(run, "general", general, LIMIT, inputs)


def dense(context: StageContext, **sections: Any) -> Iterator[Finding]:
    """Train and check a dense model, with some sections of the config replaced."""
    write_models(context.folder)
    yield from check(train(write_config(context.folder, **sections)))


sync_files = partial(dense, rollout={"weight_sync": "files"})
sync_stream = partial(dense, rollout={"weight_sync": "broadcast"})


def fp8(precision: Precision, context: StageContext) -> Iterator[Finding]:
    """Train in FP8, if the GPU can."""
    if gpu_supports(precision):
        yield from dense(context, precision=precision)
    else:
        yield Finding(check=precision, verdict="skip", found="needs a newer GPU")


fp8_current = partial(fp8, "fp8_current")
fp8_blockwise = partial(fp8, "fp8_blockwise")


def lora(weight_sync: str, context: StageContext) -> Iterator[Finding]:
    """Train an adapter, and export it merged."""
    adapter = {"rank": 16, "alpha": 32, "weight_sync": weight_sync}
    student = {"path": str(context.folder / "domain"), "lora": adapter}
    yield from dense(context, student=student, optimizer={"lr": 5e-3})


lora_adapter = partial(lora, "adapter")
lora_merged = partial(lora, "merged")


def turns(context: StageContext) -> Iterator[Finding]:
    """Train as after running out of memory, when the models take turns on the GPU."""
    write_models(context.folder)
    file = write_config(context.folder, rollout={"vllm_options": FIXED_CACHE})
    config = load(RunConfig, file)
    run = RunDir.of(config)
    run.create(config)
    crowded_file(run).touch()
    yield from check(train(file))
    copied_gib = sum(row.get("switch/general/gib", 0) for row in read_metrics(run.metrics_file))
    yield judge("teacher offloaded", copied_gib > 0, f"{copied_gib:.3g} GiB copied", ADVICE)


def moe(context: StageContext) -> Iterator[Finding]:
    """Train a mixture of experts."""
    write_models(context.folder, "qwen3_moe", moe_intermediate_size=128)
    yield from check(train(write_config(context.folder)))


def raft(context: StageContext) -> Iterator[Finding]:
    """Train with RAFT, whose teacher sees the answers."""
    write_models(context.folder)
    algorithm = {"kind": "raft", "pool": "medical", "teacher": "domain", "top_k": 32}
    file = write_config(context.folder, algorithm=algorithm)
    write_answers(context.folder / "medical.jsonl")
    run = train(file)
    yield from check(run, teacher=False)
    last = read_metrics(run.metrics_file)[-1]
    found = f"SFT {last['raft/sft']:.3g}, KL {last['raft/kl']:.3g}"
    yield judge("both losses", last["raft/sft"] > 0 and last["raft/kl"] > 0, found, ADVICE)


def write_answers(file: Path, count: int = 30) -> list[dict[str, str]]:
    """Write prompts with reference answers, and return the rows."""
    rows = [
        {"prompt": " ".join(WORDS[n : n + 8]), "answer": " ".join(WORDS[3 * n : 3 * n + 4])}
        for n in range(count)
    ]
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return rows


def moving_teacher(context: StageContext) -> Iterator[Finding]:
    """Train with a teacher that follows the student, and rebuild that teacher from the exports."""
    folder = context.folder
    write_models(folder)
    teachers = {
        "general": {"path": str(folder / "general")},
        "domain": {"path": str(folder / "domain"), "ema_rate": EMA_RATE},
    }
    branches = {
        "general": {"pool": "general", "teacher": "general"},
        "moving": {"pool": "medical", "teacher": "domain"},
    }
    algorithm = {"kind": "mopd", "branches": branches}
    run = train(write_config(folder, teachers=teachers, algorithm=algorithm))
    yield from check(run)
    average = read_model(folder / "domain")
    with torch.no_grad():
        for step in range(1, STEPS):
            student = read_model(run.step_export(step))
            for own, target in zip(average.parameters(), student.parameters(), strict=True):
                own.lerp_(target, EMA_RATE)
    yield check_teacher(run, "moving", average, LIMIT, token_inputs)


def qwen3_5(context: StageContext) -> Iterator[Finding]:
    """Train Qwen3.5 on text."""
    qwen.write_models(context.folder)
    file = write_config(context.folder, optimizer=QWEN_OPTIMIZER)
    yield from check(train(file, "data.max_prompt_tokens=96"))


def images(context: StageContext) -> Iterator[Finding]:
    """Train Qwen3.5 on prompts with images. Its general teacher has another vision tower."""
    processor = qwen.write_models(context.folder)
    file = write_config(context.folder, optimizer=QWEN_OPTIMIZER)
    chats: dict[str, list[dict[str, Any]]] = {}
    for pool in ("general", "medical"):
        chats |= qwen.write_image_prompts(context.folder / f"{pool}.jsonl")
    run = train(file, f"data.max_image_tokens={qwen.MAX_IMAGE_TOKENS}")
    yield from check(run, lambda row: qwen.image_inputs(processor, chats[row["prompt_id"]]))
