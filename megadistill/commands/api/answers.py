"""`megadistill report RUN --answers`: answers held-out prompts before and after training."""

import multiprocessing
import os
import sys
from collections.abc import Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from itertools import repeat
from pathlib import Path

from megadistill.commands.api.run import Run
from megadistill.common.utils.escaping import shell_word
from megadistill.config import RunConfig
from megadistill.config.inference import EngineConfig
from megadistill.data.tokens.thoughts import response_text
from megadistill.evaluate.report.answers import (
    AnsweredPrompt,
    ShownAnswer,
    SideBySide,
    read_answers,
    write_answers,
)
from megadistill.evaluate.report.samples import prompt_text
from megadistill.inference.backend.model_files import read_model_config
from megadistill.inference.backend.vllm_arguments import EngineSettings
from megadistill.inference.offline_model import OfflineModel
from megadistill.inference.requests import BatchRequest, BatchResponse, SamplingParams
from megadistill.launch.rundir import RunDir
from megadistill.models.resolve import resolve_model
from megadistill.models.tokenizers import load_tokenizer
from megadistill.trainer.pools import read_pools

MAX_SEQUENCES = 64


def before_and_after(run: RunDir, requests: Sequence[str], max_tokens: int) -> SideBySide:
    """Answer held-out prompts with a run's starting student and its export, or reuse the answers.

    Each of `requests` is `N`, for the first N prompts of every pool that the run trains on, or
    `POOL=N`. Raises `ValueError` if there is no export, or if this machine lacks the run's GPUs.
    """
    config = run.look_at_config()
    counts = _counts(config, requests)
    steps = run.exported_step(config.steps)
    stored = read_answers(run, steps)
    if stored is not None and (stored.counts, stored.max_tokens) == (counts, max_tokens):
        return stored
    export = _export(run, config)
    _check_gpus(run, config, requests, max_tokens)
    student = resolve_model(config.student.path, key="student.path")
    tokenizer = load_tokenizer(student)
    pools = read_pools(config, tokenizer, counts)
    prompts = [prompt for name, count in counts.items() for prompt in pools[name].heldout[:count]]
    if not prompts:
        raise ValueError(
            f"--answers: {run.path} holds out no prompt of {', '.join(counts)}. Train with a "
            f"data.heldout_fraction above {config.data.heldout_fraction:g}."
        )
    # An exported LoRA adapter resolves to its base model with the adapter merged in.
    models = {"before": student, f"after {steps} steps": resolve_model(str(export))}
    token_ids = [prompt.token_ids for prompt in prompts]
    sys.stderr.write("Loading the student and its export to answer the held-out prompts.\n")
    engines = [_settings(config, model, token_ids, max_tokens) for model in models.values()]
    responses = dict(zip(models, _generate_apart(engines, token_ids, max_tokens), strict=True))

    def decode(prompt: Sequence[int], response: BatchResponse) -> ShownAnswer:
        text = response_text(tokenizer, prompt, response.token_ids)
        return ShownAnswer(text=text.strip(), is_truncated=response.finish_reason == "length")

    answered = tuple(
        AnsweredPrompt(
            pool=prompt.pool,
            prompt=prompt_text(prompt.messages),
            answers={name: decode(prompt.token_ids, responses[name][index]) for name in models},
        )
        for index, prompt in enumerate(prompts)
    )
    answers = SideBySide(steps=steps, counts=counts, max_tokens=max_tokens, prompts=answered)
    write_answers(run, answers)
    return answers


def _counts(config: RunConfig, requests: Sequence[str]) -> Mapping[str, int]:
    """Parse the values of `--answers` into pool -> number of prompts. A named pool's count wins."""
    every: dict[str, int] = {}
    named: dict[str, int] = {}
    played = config.algorithm.environment_pools
    for request in requests:
        pool, separator, count = request.rpartition("=")
        if not count.isdecimal() or not int(count):
            raise ValueError(f"--answers: found {request!r}, expected N or POOL=N with N above 0")
        if not separator:
            pools = config.algorithm.pools.values()
            every = dict.fromkeys(
                [name for name in pools if name not in played] or pools, int(count)
            )
        elif pool in config.used_pools:
            named[pool] = int(count)
        else:
            expected = ", ".join(config.used_pools)
            raise ValueError(f"--answers: found the pool {pool!r}, expected one of {expected}")
    if unanswerable := sorted(played & {*every, *named}):
        raise ValueError(
            f"--answers: the pool {unanswerable[0]!r} is played with tools or an environment. See "
            "the trajectories in the report, or compare the models with `megadistill eval`."
        )
    return every | named


def _export(run: RunDir, config: RunConfig) -> Path:
    """Return the directory of the final export. Raises `ValueError` if there is none."""
    export = Run(run.path).export_dir
    if config.checkpoint.export and export.is_dir():
        return export
    if not config.checkpoint.export:
        advice = "Its config has checkpoint.export: false. Start a new run with that set to true."
    elif run.read_progress().done:
        advice = "Move the export back, or run this from the directory where the run was started."
    else:
        advice = f"Wait for the run with `megadistill status {shell_word(run.path)} --watch`."
    raise ValueError(f"--answers: there is no exported model in {export}. {advice}")


def _check_gpus(run: RunDir, config: RunConfig, requests: Sequence[str], max_tokens: int) -> None:
    """Raise `ValueError` if a GPU run's engine does not fit here, as on a login node."""
    if not config.on_gpu:
        return
    import torch  # noqa: PLC0415 - slow to import

    needed = _tensor_parallel(config)
    if torch.cuda.device_count() < needed:
        options = " ".join(f"--answers {shell_word(request)}" for request in requests)
        raise ValueError(
            f"--answers: this run's model needs {needed} GPU{'s' if needed > 1 else ''}, and this "
            f"machine has {torch.cuda.device_count()}. Run `srun --gpus-per-node={needed} "
            f"megadistill report {shell_word(run.path)} {options} --answer-tokens {max_tokens}` "
            "with your partition and account. After that, the answers can be shown anywhere."
        )


def _tensor_parallel(config: RunConfig) -> int:
    if not config.on_gpu:
        return 1
    return config.parallel.tp if config.rollout is None else config.rollout.tp


def _settings(
    config: RunConfig, model: Path, prompts: Sequence[Sequence[int]], max_tokens: int
) -> EngineSettings:
    """Size an engine for `prompts`. On a CPU, it takes half of the cores."""
    needed = max(map(len, prompts)) + max_tokens
    return EngineSettings(
        model=model,
        precision="fp32" if (config.student.precision or config.precision) == "fp32" else "bf16",
        max_model_len=min(needed, read_model_config(model).get("max_position_embeddings", needed)),
        gpu=config.on_gpu,
        max_image_tokens=config.data.max_image_tokens,
        limits=EngineConfig(
            tp=_tensor_parallel(config),
            max_num_seqs=min(len(prompts), MAX_SEQUENCES),
            threads=max(len(os.sched_getaffinity(0)) // 2, 1),
        ),
    )


def _generate_apart(
    engines: Sequence[EngineSettings], prompts: Sequence[Sequence[int]], max_tokens: int
) -> list[list[BatchResponse]]:
    """Run each engine in a process of its own, whose exit is sure to free its GPUs."""
    workers = 1 if engines[0].gpu else min(len(engines), len(os.sched_getaffinity(0)))
    context = multiprocessing.get_context("spawn")
    try:
        with ProcessPoolExecutor(workers, context, max_tasks_per_child=1) as pool:
            return list(pool.map(generate, engines, repeat(prompts), repeat(max_tokens)))
    except BrokenProcessPool:
        raise ValueError(
            "--answers: the engine's process was killed, probably for lack of memory. Run this on "
            "a machine that can hold the model."
        ) from None


def generate(
    settings: EngineSettings, prompts: Sequence[Sequence[int]], max_tokens: int
) -> list[BatchResponse]:
    """Return one model's greedy responses, in the order of `prompts`."""
    requests = [BatchRequest(key=key, token_ids=ids, seed=0) for key, ids in enumerate(prompts)]
    with OfflineModel(settings) as offline:
        return offline.sample(requests, SamplingParams(max_tokens=max_tokens))
