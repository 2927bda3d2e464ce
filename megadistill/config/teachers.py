"""The settings of teachers that vLLM serves, as a role of the job or at an endpoint."""

import re
from collections.abc import Iterator

from pydantic import Field, JsonValue

from megadistill.config.fields import Config, PositiveFloat, PositiveInt
from megadistill.config.inference import EngineConfig
from megadistill.config.vllm_options import why_reserved_for_teacher

_URL = re.compile(r"https?://([^\s/@]*@)?([^\s/:@]+|\[[\da-fA-F:]+\])(:\d{1,5})?(/\S*)?")


class TeacherServerConfig(EngineConfig):
    """vLLM servers that the job starts for a teacher, on GPUs of their own."""

    replicas: PositiveInt = 1
    """Number of servers, each with a copy of the model on `tp` GPUs."""
    max_model_len: PositiveInt | None = None
    """Context length in tokens. It must exceed the longest prompt plus response by one. The default
    is just that, or twice as much for a teacher with its own chat template or tokenizer.
    """
    start_timeout_s: PositiveFloat = 900.0
    """Time limit for a server to start, in seconds."""
    timeout_s: PositiveFloat = 300.0
    """Seconds without progress after which a server counts as hung, and the attempt fails."""
    vllm_options: dict[str, JsonValue] = Field(default_factory=dict)
    """Additional arguments for vLLM's `EngineArgs`, such as `{quantization: fp8}`."""

    def contradictions(self) -> Iterator[str]:
        for name in self.vllm_options:
            if why := why_reserved_for_teacher(name):
                yield f"vllm_options.{name}: {why}"


class TeacherEndpointConfig(Config):
    """A running vLLM server outside the job, reached through its OpenAI-compatible API."""

    base_url: str
    """URL of the API, such as `http://node7:8000/v1`."""
    model: str
    """The model's name at the endpoint."""
    api_key_env: str | None = None
    """Environment variable that holds the API key. By default, no key is sent."""
    concurrency: PositiveInt = 8
    """Maximum number of concurrent requests from each data-parallel replica. If the run needs top-K
    log-probs, it is divided among the replicas, with at least one for each.
    """
    timeout_s: PositiveFloat = 600.0
    """Time limit for one request, in seconds."""
    tries: PositiveInt = 4
    """Maximum number of attempts for a request. After that, the run's attempt fails."""

    def contradictions(self) -> Iterator[str]:
        if not _URL.fullmatch(self.base_url):
            yield f"base_url: found {self.base_url!r}, expected a URL such as http://node7:8000/v1"
