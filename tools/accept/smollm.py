"""The jobs with real weights: the quickstart on a GPU, and the rounding of each precision.

Shape legend: R response tokens, T the response tokens of all prompts.
"""

import json
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors.torch import load_file

from megadistill.commands.verify import engines, fp8, loop
from megadistill.commands.verify.findings import StageContext, at_most, figure, guarded, prefixed
from megadistill.commands.verify.hugging_face import read_model, scored, token_logprobs
from megadistill.commands.verify.small_run import (
    finish,
    start,
    train_command,
)
from megadistill.common.locate import locate
from megadistill.common.metrics import read_metrics
from megadistill.config import RunConfig, load
from megadistill.config.core_yaml import write_yaml
from megadistill.config.distillation import ImportanceConfig
from megadistill.config.schema import BatchConfig, ChecksConfig, Precision
from megadistill.inference.rollout.pool.client import EnginePool
from megadistill.launch.findings import Finding, judge
from megadistill.launch.rundir import RunDir
from megadistill.models.resolve import resolve_model
from megadistill.models.tokenizers import load_tokenizer
from megadistill.trainer.startup import BF16_LIMITS
from megadistill.types import FloatArray, Prompt, Rollout, Sample
from tools.accept.reference import ADVICE, check_run, distance

CONFIGS = Path(__file__).parents[2] / "configs" / "quickstart"
SPECIALIST: dict[str, Any] = {"include": str(CONFIGS / "specialist_gpu.yaml")}
CAMOPD: dict[str, Any] = {"include": str(CONFIGS / "camopd_gpu.yaml")}
LIMIT = BF16_LIMITS["max_mean_log_ratio"]
NUM_PROMPTS = 48
MAX_TOKENS = 128
TUNING_STEPS = 24
TUNING_BATCH = 8


def base_model() -> Path:
    """Find SmolLM2 in the Hugging Face cache. Raises `ValueError` if it is missing."""
    return resolve_model(load(RunConfig, SPECIALIST["include"]).student.path)


def write_config(folder: Path, name: str, tree: dict[str, Any]) -> tuple[Path, RunConfig]:
    """Write and load the config of a run in `folder`."""
    file = folder / f"{name}.yaml"
    file.write_text(write_yaml(tree | {"runs_dir": str(folder / "runs")}), encoding="utf-8")
    return file, load(RunConfig, file)


def quickstart(context: StageContext) -> Iterator[Finding]:
    """Run the configs of `tools/quickstart.sh --gpu`, and kill and resume the second."""
    folder = context.folder
    base = {"path": str(base_model())}
    file, config = write_config(folder, "specialist", SPECIALIST | {"student": base})
    finish(start(train_command(file)))
    run = RunDir.of(config)
    losses = [row["loss"] for row in read_metrics(run.metrics_file) if row["step"]]
    yield at_most("specialist: final / initial loss", losses[-1] / losses[0], 1.0, ADVICE)

    specialist = {"path": str(run.export)}
    tree = CAMOPD | {"student": specialist, "teachers": {"general": base, "domain": specialist}}
    steps = write_config(folder, "camopd", tree)[1].steps
    tree["checkpoint"] = {"every": steps // 2, "keep": 2, "export_every": steps // 2}
    file, config = write_config(folder, "camopd", tree)
    yield from loop.run_once(file, "CaMOPD")
    run = RunDir.of(config)
    yield from guarded("CaMOPD: transformers", prefixed("CaMOPD: ", check_run(run, LIMIT)))
    target = folder / "converted"
    finish(
        start([sys.executable, "-m", "megadistill", "convert", "hf", str(run.path), str(target)])
    )
    converted, exported = (load_file(path / "model.safetensors") for path in (target, run.export))
    is_same = converted.keys() == exported.keys() and all(
        torch.equal(tensor, exported[name]) for name, tensor in converted.items()
    )
    yield judge("converted checkpoint equals the export", is_same, str(is_same).lower(), ADVICE)


def precision(context: StageContext) -> Iterator[Finding]:
    """Score vLLM's samples in each precision, and report what the limits in `checks` bound.

    SmolLM2 is the student. Its teacher is a specialist, so that the gaps have a realistic size.
    """
    base = base_model()
    (context.folder / "domain").symlink_to(base)
    write_specialist(base, context.folder / "general")
    rollouts = sample(context, base)
    engine_T = np.concatenate([rollout.logprobs_R for rollout in rollouts])
    exact_T = transformers_logprobs(base, rollouts, torch.float32)
    yield figure("sampled tokens", len(exact_T))
    yield from errors("vLLM against fp32", engine_T, exact_T, LIMIT)
    rounded_T = transformers_logprobs(base, rollouts, torch.bfloat16)
    yield from errors("transformers in bf16 against fp32", rounded_T, exact_T)
    samples = [
        Sample(span=one.span, weights_R=np.full_like(one.logprobs_R, 1 / len(exact_T)))
        for one in rollouts
    ]
    passes: dict[Precision, fp8.Passes] = {}

    def measure(name: Precision) -> Iterator[Finding]:
        batch = BatchConfig(micro_batch_tokens=2048)
        passes[name] = fp8.run_passes(context, name, samples, batch=batch)
        trainer_T = np.concatenate(passes[name].logprobs)
        limit = LIMIT if name == "bf16" else None  # An FP8 run scores in bf16 by default.
        yield from errors("against fp32", trainer_T, exact_T, limit)
        yield from errors("against vLLM (max_mean_log_ratio)", trainer_T, engine_T, limit)
        low, high = ImportanceConfig().bounds
        ratios_T = np.exp(trainer_T - engine_T)
        masked = float(np.mean((ratios_T < low) | (ratios_T > high)))
        yield figure("masked tokens (max_masked_fraction)", masked)
        if name != "bf16":
            yield from fp8.judged(passes[name], passes["bf16"], ChecksConfig())

    for name in ("bf16", *filter(fp8.gpu_supports, fp8.PRECISIONS["cuda"])):
        yield from prefixed(f"{name}: ", guarded("trainer", measure(name)))


def errors(
    check: str, found_T: FloatArray, expected_T: FloatArray, limit: float | None = None
) -> Iterator[Finding]:
    """Report the mean difference of two sets of log-probs, and its 99th percentile."""
    mean = distance(found_T, expected_T)
    name = f"{check}, mean"
    yield figure(name, mean) if limit is None else at_most(name, mean, limit, ADVICE)
    yield figure(f"{check}, p99", float(np.quantile(np.abs(found_T - expected_T), 0.99)))


def packaged_chats(name: str) -> list[list[dict[str, str]]]:
    """Read a packaged data file's rows as chats."""
    chats = []
    for line in locate("data", f"packaged:{name}").read_text(encoding="utf-8").splitlines():
        row = json.loads(line)
        turns = {"user": row.get("prompt"), "assistant": row.get("answer")}
        own = [{"role": role, "content": text} for role, text in turns.items() if text]
        chats.append(row.get("messages", own))
    return chats


def write_specialist(base: Path, directory: Path) -> None:
    """Fine-tune the model on the quickstart's health answers, with transformers on the GPU."""
    tokenizer: Any = load_tokenizer(str(base))
    model: Any = read_model(base, device="cuda")
    optimizer = torch.optim.Adam(model.parameters(), lr=1e-4)
    chats = packaged_chats("health_training")
    for indices in np.random.default_rng(0).integers(len(chats), size=(TUNING_STEPS, TUNING_BATCH)):
        texts = [tokenizer.apply_chat_template(chats[index], tokenize=False) for index in indices]
        batch = tokenizer(texts, padding=True, return_tensors="pt").to("cuda")
        labels = batch["input_ids"].masked_fill(batch["attention_mask"] == 0, -100)
        model(**batch, labels=labels).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    model.to("cpu", torch.bfloat16).save_pretrained(directory)
    tokenizer.save_pretrained(directory)


def sample(context: StageContext, base: Path) -> list[Rollout]:
    """Sample responses to general prompts from a rollout engine."""
    tokenizer: Any = load_tokenizer(str(base))
    prompts = []
    for index, chat in enumerate(packaged_chats("calibration_prompts")[:NUM_PROMPTS]):
        token_ids = tokenizer.apply_chat_template(chat, add_generation_prompt=True)["input_ids"]
        prompts.append(
            Prompt(id=str(index), pool="general", messages=(), token_ids=tuple(token_ids))
        )
    run = engines.make_run(
        context,
        engines.EngineGpus(name="", gpus=(0,)),
        max_tokens=MAX_TOKENS,
        max_model_len=MAX_TOKENS + max(64, *(len(prompt.token_ids) for prompt in prompts)),
    )
    rollout = run.load_config().rollout
    assert rollout is not None
    with engines.serving(run, "engine", (0,)):
        pool = EnginePool.connect(run, rollout)
        return pool.generate(prompts, range(len(prompts)), expected_version=0)


@torch.no_grad()
def transformers_logprobs(
    directory: Path, rollouts: Sequence[Rollout], dtype: torch.dtype
) -> FloatArray:
    """Score each response by itself with transformers on the GPU."""
    model = read_model(directory, dtype, "cuda")
    scores = [scored(token_logprobs(model, one.span), one.span) for one in rollouts]
    return torch.cat(scores).cpu().numpy()
