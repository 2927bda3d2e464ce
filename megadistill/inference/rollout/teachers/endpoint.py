"""A teacher on a vLLM server outside the job, which returns `prompt_logprobs` for completions."""

import logging
import os
import time
from collections.abc import Mapping, Sequence
from typing import Any, Self

import httpx2
import numpy as np

from megadistill.common.utils.endpoint_access import endpoint_access
from megadistill.config import RunConfig
from megadistill.config.credentials import HIDDEN
from megadistill.config.teachers import TeacherEndpointConfig
from megadistill.inference.rollout.pool.connection import EngineError
from megadistill.inference.rollout.teachers.limits import top_k_size
from megadistill.types import TokenScores, TokenSpan, TopK

log = logging.getLogger(__name__)

Json = Any
REQUEST_TOKENS = 8192
RETRY_DELAY_S = 2.0
"""The wait before the second attempt of a request. Each further one waits four times as long."""
MAX_RETRY_DELAY_S = 60.0
RETRIED = (408, 429)
"""The statuses below 500 after which a request is sent again."""
ADVICE = {
    400: "Check the server's --max-logprobs and --max-model-len.",
    401: "Check api_key_env.",
    403: "Check api_key_env.",
    404: "Check base_url, which usually ends with /v1.",
}


class TeacherEndpoint:
    """The `Transport` to an endpoint."""

    def __init__(
        self, name: str, config: TeacherEndpointConfig, *, wait_s: float | None = None
    ) -> None:
        self.name = f"teachers.{name}.endpoint"
        self.concurrency = config.concurrency
        self.wait_s = wait_s
        self._config = config
        self._headers = {}
        self._key = ""
        if (variable := config.api_key_env) is not None:
            if variable not in os.environ:
                raise ValueError(f"{self.name}.api_key_env: {variable} is not set")
            # A line break would make the header invalid, and its error would quote the key.
            self._key = os.environ[variable].strip()
            self._headers["Authorization"] = f"Bearer {self._key}"
        url = httpx2.URL(config.base_url)
        self._login = (url.username, url.password) if url.userinfo else None
        self._base_url = str(url.copy_with(userinfo=b"")).rstrip("/")
        """The URL without any password, because it appears in logs."""
        self._access = endpoint_access(config.base_url)

    @classmethod
    def of_replica(cls, config: RunConfig, name: str, num_replicas: int) -> Self:
        """Create the client of one of a run's data-parallel replicas."""
        settings = config.teachers[name].endpoint
        assert settings is not None
        assert config.rollout is not None
        if top_k_size(config, name):
            # The server formats such replies one by one, so more requests would only time out.
            share = max(1, settings.concurrency // num_replicas)
            settings = settings.model_copy(update={"concurrency": share})
        return cls(name, settings, wait_s=config.rollout.timeout_s)

    def request_tokens(self, total: int) -> int:
        return REQUEST_TOKENS

    def score(self, spans: Sequence[TokenSpan], top_k: int) -> list[TokenScores]:
        prompts = [span.token_ids_N.tolist() for span in spans]
        replies = self._prompt_logprobs(prompts, top_k)
        try:
            return [_scores(*pair, top_k) for pair in zip(spans, replies, strict=True)]
        except (KeyError, TypeError, ValueError) as error:
            raise ValueError(
                f"{self.name}: its prompt_logprobs do not match the tokens that were sent "
                f"({type(error).__name__}: {error}). The server must not add or truncate tokens."
            ) from None

    def tokenize(self, texts: Sequence[str]) -> list[list[int]]:
        """Return the server's token IDs of each text, except for the first, which has no score."""
        replies = self._prompt_logprobs(texts, 0)
        return [[int(next(iter(entries))) for entries in reply[1:]] for reply in replies]

    def max_model_len(self) -> int | None:
        """Return the context length that the server states for the model, if any."""
        cards = {card["id"]: card for card in self._request("GET", "models").get("data", ())}
        if self._config.model not in cards:
            raise ValueError(
                f"{self.name}.model: found {self._config.model!r}, expected one of {sorted(cards)}"
            )
        length: int | None = cards[self._config.model].get("max_model_len")
        return length

    def _prompt_logprobs(self, prompts: Sequence[Json], top_k: int) -> list[Json]:
        body = {
            "model": self._config.model,
            "prompt": prompts,
            "max_tokens": 1,
            "temperature": 0,
            "prompt_logprobs": top_k,
            "add_special_tokens": False,
        }
        choices = self._request("POST", "completions", body).get("choices", ())
        by_index = {choice.get("index"): choice.get("prompt_logprobs") for choice in choices}
        replies = [by_index.get(index) for index in range(len(prompts))]
        if not all(replies):
            raise ValueError(
                f"{self.name}: the reply has no prompt_logprobs, which is an extension of vLLM. "
                "Serve the teacher with `vllm serve`."
            )
        return replies

    def _request(self, method: str, route: str, body: Json = None) -> Mapping[str, Json]:
        """Send a request until it is answered. Raises `ValueError` if the server rejects it."""
        config = self._config
        url = f"{self._base_url}/{route}"
        problem = ""
        for attempt in range(config.tries):
            if attempt:
                log.warning("%s: %s failed (%s); trying again", self.name, url, problem)
                time.sleep(min(RETRY_DELAY_S * 4 ** (attempt - 1), MAX_RETRY_DELAY_S))
            try:
                reply = httpx2.request(
                    method,
                    url,
                    json=body,
                    headers=self._headers,
                    auth=self._login,
                    timeout=config.timeout_s,
                    verify=self._access.verify,
                    trust_env=self._access.trust_env,
                )
            except httpx2.RequestError as error:
                problem = f"{type(error).__name__}: {error}"
                continue
            problem = ""
            if reply.is_error:  # Some servers quote a key that they reject.
                text = reply.text.replace(self._key, HIDDEN) if self._key else reply.text
                problem = f"status {reply.status_code}: {text[:300]}"
            if reply.status_code < 500 and reply.status_code not in RETRIED:
                return self._parse(reply, problem)
        raise EngineError(
            f"{self.name}: {url} failed in {config.tries} attempts ({problem}). Check that the "
            "server is running, and that this node can reach base_url."
        )

    def _parse(self, reply: httpx2.Response, problem: str) -> Mapping[str, Json]:
        try:
            values = reply.json()
        except ValueError:
            values = None
        if not reply.is_success or not isinstance(values, dict):
            advice = ADVICE.get(reply.status_code, ADVICE[404])
            content = problem or repr(reply.text[:300])
            raise ValueError(f"{self.name}: {reply.url} answered with {content}. {advice}")
        return values


def _scores(span: TokenSpan, reply: Sequence[Json], top_k: int) -> TokenScores:
    """Read a reply, which maps the token and the top K IDs of each position to their entries."""
    if len(reply) != len(span.token_ids_N):
        raise ValueError(f"found {len(reply)} positions, expected {len(span.token_ids_N)}")
    positions = reply[-span.num_scored :]
    tokens = span.token_ids_N[-span.num_scored :].tolist()
    own = [entries[str(token)]["logprob"] for entries, token in zip(positions, tokens, strict=True)]
    top = None
    if top_k:
        ranked = [sorted(entries.items(), key=lambda e: -e[1]["logprob"]) for entries in positions]
        ids = [[int(token) for token, _ in row[:top_k]] for row in ranked]
        logprobs = [[entry["logprob"] for _, entry in row[:top_k]] for row in ranked]
        shape = span.num_scored, top_k
        top = TopK(
            ids_RK=np.asarray(ids, np.int32).reshape(shape),
            logprobs_RK=np.asarray(logprobs, np.float32).reshape(shape),
        )
    return TokenScores(logprobs_R=np.asarray(own, np.float32), top_k=top)
