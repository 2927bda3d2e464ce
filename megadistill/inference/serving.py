"""Opens chat models, which are either external endpoints or served by the shard itself.

A served model is a `vllm serve` process that listens on loopback and requires a token on every
route but /health (see `vllm_serve`). Under Slurm it runs as a separate job step.
"""

import json
import logging
import os
import secrets
import shutil
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache, partial
from pathlib import Path
from typing import Any

import httpx2

from megadistill.common.utils.escaping import file_name
from megadistill.config.inference import ChatModelConfig, EndpointConfig, ServedConfig
from megadistill.config.variables import expand_argument
from megadistill.data.records import Record
from megadistill.data.tokens.thoughts import OPENING_TOKENS, needs_tokenizer, reply_text
from megadistill.data.tokens.tokenizer import chat_options, generation_ids
from megadistill.data.tokens.tokenizer_files import unlisted_turn_end
from megadistill.inference.backend.vllm_arguments import (
    EngineSettings,
    vllm_arguments,
    vllm_environment,
)
from megadistill.inference.chat import ChatModel, open_endpoint
from megadistill.launch.runtime.node_context import free_port
from megadistill.launch.runtime.processes import Processes
from megadistill.launch.runtime.roles import visible_gpus
from megadistill.models.resolve import resolve_model
from megadistill.models.tokenizers import load_tokenizer
from megadistill.models.weight_checks import check_before_serving

log = logging.getLogger(__name__)

HOST = "127.0.0.1"
POLL_S = 0.5
GRACE_S = 20.0


@contextmanager
def open_models(
    models: Mapping[str, ChatModelConfig], *, gpu: bool, logs: Path
) -> Iterator[dict[str, ChatModel]]:
    """Open the models by name. Those of kind `serve` run on separate GPUs until the block ends."""
    processes = Processes()
    token = secrets.token_urlsafe(32)
    opened: dict[str, ChatModel] = {}
    num_gpus = 0
    try:
        for name, config in models.items():
            if isinstance(config, EndpointConfig):
                opened[name] = open_endpoint(name, config)
                continue
            gpus = tuple(range(num_gpus, num_gpus + config.engine.tp)) if gpu else ()
            num_gpus += len(gpus)
            port = free_port()
            command = serve_command(config, name, port, gpu=gpu)
            environment = serve_environment(config, token, gpus, gpu=gpu)
            command = step_command(command, name, environment.get("CUDA_VISIBLE_DEVICES"))
            processes.start(name, command, environment, logs / f"serve-{file_name(name)}.log")
            url = f"http://{HOST}:{port}/v1"
            opened[name] = served_model(name, url, token, config)
        for name, config in models.items():
            if isinstance(config, ServedConfig):
                wait_until_up(processes, opened[name], config.start_timeout_s)
        yield opened
    finally:
        processes.end(GRACE_S)
        processes.close()


def served_model(name: str, url: str, token: str, config: ServedConfig) -> ChatModel:
    """Create the client of a served model, which knows how the model marks its thoughts."""
    if end := unlisted_turn_end(resolve_model(config.path)):
        body = {"stop_token_ids": [end.token_id], **config.extra_body}
        config = config.model_copy(update={"extra_body": body})
    model = ChatModel(name, name, url, token, config, opening_of(config), _opening_with(config))
    if model.opening:  # Otherwise the server separates the thought.
        tokenizer = load_tokenizer(resolve_model(config.path))
        if needs_tokenizer(tokenizer):
            model.decode = partial(reply_text, tokenizer)
    return model


def opening_of(config: ServedConfig) -> str:
    """Return how the template opens a reply, or nothing if the server parses out the reasoning."""
    return _opening_with(config)({})


def _opening_with(config: ServedConfig) -> Callable[[Mapping[str, Any]], str]:
    """Return `opening_of` as a function of a request's template variables."""
    if any(word.startswith("--reasoning-parser") for word in config.options):
        return lambda variables: ""
    load = cache(lambda: load_tokenizer(resolve_model(config.path)))

    def opening(variables: Mapping[str, Any]) -> str:
        tokenizer = load()
        record = Record(id="", prompt="?", template_kwargs=variables)
        prompt = generation_ids(record.messages, tokenizer, chat_options(record, config.thinking))
        return str(tokenizer.decode(prompt[-OPENING_TOKENS:]))

    return opening


def serve_command(config: ServedConfig, name: str, port: int, *, gpu: bool) -> list[str]:
    """Build the command of one model's server. The token is passed in the environment."""
    settings = EngineSettings.of(config, gpu=gpu)
    check_before_serving(settings.model)
    arguments = {"served_model_name": name, "host": HOST, "port": port, **vllm_arguments(settings)}
    command = [sys.executable, "-m", "megadistill.inference.vllm_serve", str(settings.model)]
    for key, value in arguments.items():
        option = key.replace("_", "-")
        if isinstance(value, bool):
            command.append(f"--{option}" if value else f"--no-{option}")
        else:
            command += [f"--{option}", json.dumps(value) if isinstance(value, dict) else str(value)]
    return [*command, *map(expand_argument, config.options)]


def step_command(command: Sequence[str], name: str, gpus: str | None) -> list[str]:
    """Wrap a command in `srun` if this is a Slurm task outside a container.

    As a job step, each model appears in Slurm's accounting and cannot outlive the job. The step
    overlaps the task that holds the GPUs, and `gpus` selects the model's, because srun would expose
    all of them.
    """
    in_container = "MEGADISTILL_HOSTS" in os.environ  # A step would start outside the container.
    if "SLURM_STEP_ID" not in os.environ or in_container or shutil.which("srun") is None:
        return list(command)
    step = ["srun", f"--job-name=serve-{name}", f"--nodelist={os.environ['SLURMD_NODENAME']}"]
    step += ["--overlap", "--mem=0", "--nodes=1", "--ntasks=1", "--cpu-bind=none", "--input=none"]
    step.append("--export=ALL")  # Overrides sbatch's setting, so that the token is passed on.
    # Slurm sends the time-limit signal to every step, but the server must outlast the shard.
    step += ["--quit-on-interrupt", "bash", "-c", 'trap "" USR1 USR2; exec "$@"', name]
    step += ["env", f"MEGADISTILL_ASKED_BY={os.getpid()}"]
    return [*step, *([] if gpus is None else [f"CUDA_VISIBLE_DEVICES={gpus}"]), *command]


def serve_environment(
    config: ServedConfig, token: str, gpus: tuple[int, ...], *, gpu: bool
) -> dict[str, str]:
    """Build the server's environment, with its token and its GPUs or threads."""
    environment = {**os.environ, **vllm_environment(config.engine.threads, gpu=gpu)}
    environment |= {"VLLM_API_KEY": token, "PYTHONUNBUFFERED": "1", "HF_HUB_OFFLINE": "1"}
    environment["GLOO_SOCKET_IFNAME"] = "lo"  # All of its workers are on this node.
    for name in ("SLURM_MEM_PER_CPU", "SLURM_MEM_PER_GPU"):
        environment.pop(name, None)  # These conflict with srun's --mem.
    # If the API server and the engine shared a process, requests would block while it steps.
    del environment["VLLM_ENABLE_V1_MULTIPROCESSING"]
    if gpu:
        environment["CUDA_VISIBLE_DEVICES"] = visible_gpus(gpus)
    return environment


def wait_until_up(processes: Processes, model: ChatModel, timeout_s: float) -> None:
    """Wait until the server responds. Raises `ValueError` if it exits or times out."""
    started = time.monotonic()
    while not _responds(model.base_url.removesuffix("v1") + "health"):
        if exited := processes.next_exit(POLL_S):
            raise ValueError(f"models.{exited.name}: {exited.describe()}:\n{exited.tail()}")
        if time.monotonic() - started > timeout_s:
            raise ValueError(
                f"models.{model.name}.start_timeout_s: the server did not start in {timeout_s:g} s"
            )
    log.info("%s: server started in %.0f s", model.name, time.monotonic() - started)


def _responds(url: str) -> bool:
    try:
        return httpx2.get(url, timeout=5, trust_env=False).is_success  # Bypass any proxy.
    except httpx2.RequestError:
        return False
