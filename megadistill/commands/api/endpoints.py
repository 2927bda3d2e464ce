"""Sends a small request to each endpoint that a config names, for `config check --endpoints`."""

import asyncio
from collections.abc import Iterator
from functools import partial

import httpx2
import openai

from megadistill.commands.api.checks import Check
from megadistill.config import EvaluateConfig, RefineConfig, RunConfig
from megadistill.config.credentials import hide_in_text
from megadistill.config.fields import Config
from megadistill.config.inference import EndpointConfig
from megadistill.config.teachers import TeacherEndpointConfig
from megadistill.inference.chat import ChatError, ChatModel, Usage, open_endpoint, quoted_body
from megadistill.inference.requests import ChatRequest, SamplingParams
from megadistill.inference.rollout.pool.connection import EngineError
from megadistill.inference.rollout.teachers.endpoint import TeacherEndpoint

TIMEOUT_S = 30.0
MAX_TOKENS = 16
"""Length limit of the reply. OpenAI's models reject a lower one."""


def endpoint_checks(config: Config) -> Iterator[Check]:
    """Yield a check for each of the teachers, systems and models that is behind an endpoint."""
    if isinstance(config, RunConfig):
        for name, teacher in config.teachers.items():
            if teacher.endpoint is not None:
                yield partial(_check_teacher, name, teacher.endpoint, config.context)
    if isinstance(config, EvaluateConfig | RefineConfig):
        for section in ("systems", "models"):
            for name, model in getattr(config, section, {}).items():
                if isinstance(model, EndpointConfig):
                    yield partial(_check_chat_model, section, name, model)


def _one_attempt(config: EndpointConfig | TeacherEndpointConfig) -> dict[str, float]:
    return {"tries": 1, "timeout_s": min(config.timeout_s, TIMEOUT_S)}


def _check_teacher(name: str, config: TeacherEndpointConfig, context: int) -> None:
    """Check that the server has the model and enough context, and that it scores prompts."""
    endpoint = TeacherEndpoint(name, config.model_copy(update=_one_attempt(config)))
    try:
        length = endpoint.max_model_len()
        endpoint.tokenize(["Say OK."])
    except EngineError as error:
        raise ValueError(str(error)) from None
    if length is not None and length <= context:
        raise ValueError(
            f"{endpoint.name}: the server's context is {length} tokens, expected at least "
            f"{context + 1} (data.max_prompt_tokens + rollout.max_tokens + 1)"
        )


def _check_chat_model(section: str, name: str, config: EndpointConfig) -> None:
    """Ask for one short reply, with the client and the `extra_body` of real requests."""
    key = f"{section}.{name}"
    # Report the failure itself, not a streak.
    limits = {"give_up_after": 2, "max_repeated_errors": 2}
    url = hide_in_text(config.base_url)
    try:
        model = open_endpoint(name, config.model_copy(update=_one_attempt(config) | limits))
        asyncio.run(_ask(model))
    except ChatError as error:
        cause = error.__cause__ or error
        why = str(cause.__cause__ or cause)
        if isinstance(cause, openai.APIStatusError):
            why = f"status {cause.status_code}: {quoted_body(cause.response, model.key)}"
        raise ValueError(
            f"{key}: {url} did not answer a short request ({why}). Check base_url, "
            "model and extra_body, and that the server is running."
        ) from None
    except httpx2.InvalidURL as error:
        raise ValueError(f"{key}.base_url: found {url!r}: {error}") from None
    except ValueError as error:
        raise ValueError(key + str(error).removeprefix(f"models.{name}")) from None


async def _ask(model: ChatModel) -> None:
    request = ChatRequest(
        messages=[{"role": "user", "content": "Say OK."}],
        sampling=SamplingParams(max_tokens=MAX_TOKENS),
    )
    try:
        await model.ask(request, Usage())
    finally:
        await model.close()
