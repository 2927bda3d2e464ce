"""The request fields that turn off an inference server's own sampling defaults.

vLLM and SGLang fill in what a request leaves out from the model's `generation_config.json`, such as
Qwen2.5's `top_k: 20` and `repetition_penalty: 1.05`. llama.cpp has defaults of its own. OpenAI's
API rejects these fields, so they are sent only to a server that names itself in its list of models.
"""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field

import httpx2

_NO_FILTERS = {"top_k": -1, "min_p": 0.0, "presence_penalty": 0.0, "frequency_penalty": 0.0}
NEUTRAL_FIELDS: Mapping[str, Mapping[str, float]] = {
    "vllm": _NO_FILTERS | {"repetition_penalty": 1.0},
    "sglang": _NO_FILTERS | {"repetition_penalty": 1.0},
    "llamacpp": _NO_FILTERS | {"top_k": 0, "repeat_penalty": 1.0},
}
"""The `owned_by` of a server's models -> the values with which it samples without changes."""
TIMEOUT_S = 30.0
TRANSIENT = (408, 429, 500, 502, 503, 504)


@dataclass(slots=True)
class ServerDefaults:
    """The neutral sampling fields of one endpoint, which is asked until it has answered once."""

    client: httpx2.AsyncClient
    base_url: str
    key: str = field(repr=False)
    fields: Mapping[str, float] | None = None
    """None until the server has answered."""
    _query: asyncio.Task[None] | None = None

    async def identify(self, *, is_up: bool = False) -> Mapping[str, float]:
        """Return the fields to send. If a server that `is_up` does not answer, it needs none."""
        if self.fields is None:
            if self._query is None or self._query.done():
                self._query = asyncio.create_task(self._ask())
            await asyncio.shield(self._query)  # Concurrent requests share the query.
        if self.fields is None and is_up:
            await self._ask()  # The shared query may have begun before the server was up.
            self.fields = self.fields or {}
        return self.fields or {}

    async def _ask(self) -> None:
        url = f"{self.base_url.rstrip('/')}/models"
        try:
            async with asyncio.timeout(TIMEOUT_S):
                reply = await self.client.get(url, headers={"Authorization": f"Bearer {self.key}"})
        except httpx2.RequestError, TimeoutError:
            return
        if reply.status_code in TRANSIENT:
            return
        try:
            (owner,) = {card["owned_by"] for card in reply.json()["data"]}
        except ValueError, KeyError, TypeError:  # Another kind of API, or a gateway to several.
            owner = None
        self.fields = NEUTRAL_FIELDS.get(owner, {})
