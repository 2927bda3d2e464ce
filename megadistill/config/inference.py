"""Settings of vLLM engines and of chat models, which are either served by a job or remote."""

from typing import Annotated, Any, Literal

from pydantic import Field

from megadistill.config.fields import (
    Config,
    Fraction,
    PositiveFloat,
    PositiveInt,
)


class EngineConfig(Config):
    """What one vLLM engine may take of a machine; none of it changes what is computed."""

    tp: PositiveInt = 1
    """Tensor-parallel size, which is also the number of GPUs of one engine."""
    max_num_seqs: PositiveInt = 256
    """Most sequences decoded at once."""
    memory_fraction: Fraction = 0.85
    """Share of a GPU's memory the engine may take."""
    kv_cache_gib: PositiveInt = 1
    """Size of the key/value cache in GiB, on a CPU only."""
    threads: PositiveInt = 1
    """CPU threads (only used without a GPU)."""


class EndpointConfig(Config):
    """A model behind an OpenAI-compatible HTTP interface."""

    kind: Literal["endpoint"] = "endpoint"
    base_url: str
    """E.g. `http://node7:8000/v1`."""
    model: str
    """The name by which the endpoint knows it. Answers are kept under it, from wherever it is served: give
    other weights another name."""
    api_key_env: str | None = None
    """Environment variable that holds the key; absent: none is sent."""
    concurrency: PositiveInt = 32
    """Most requests under way at once, of one shard."""
    timeout_s: PositiveFloat = 1800.0
    """Seconds a request may take in all."""
    tries: PositiveInt = 6
    """How often a request that fails is sent before its record is given up."""
    give_up_after: PositiveInt = 20
    """Requests in a row that fail every try, after which the shard ends and may be run again."""
    give_up_alike: PositiveInt = 8
    """Requests in a row that are refused with the same status, or replies of a judge in a row that
    cannot be read, after which the shard ends with the last one's words."""
    extra_body: dict[str, Any] = Field(default_factory=dict)
    """Sent along with every request (any JSON), e.g. `{reasoning_effort: low}`."""
    price_prompt: Annotated[float, Field(ge=0)] = 0.0
    """Price of a million prompt tokens, for the account at the end."""
    price_completion: Annotated[float, Field(ge=0)] = 0.0
    """Price of a million completion tokens."""


class ServedConfig(Config):
    """A model that the shard itself serves with vLLM, on its own GPUs."""

    kind: Literal["serve"] = "serve"
    path: str
    """Paths as in `student.path` of a run."""
    precision: Literal["bf16", "fp32"] = "bf16"
    max_model_len: PositiveInt = 8192
    """Context length in tokens."""
    engine: EngineConfig = Field(default_factory=EngineConfig)
    concurrency: PositiveInt = 64
    timeout_s: PositiveFloat = 1800.0
    tries: PositiveInt = 3
    give_up_after: PositiveInt = 5
    give_up_alike: PositiveInt = 8
    start_timeout_s: PositiveFloat = 900.0
    """Seconds it may take to load."""
    options: list[str] = Field(default_factory=list)
    """Further words for `vllm serve`, by which it then answers in place of the bulk engine."""
    extra_body: dict[str, Any] = Field(default_factory=dict)

    @property
    def thinking(self) -> bool | None:
        """Whether its chat template is told to have it think; None: it is not told."""
        found: bool | None = self.extra_body.get("chat_template_kwargs", {}).get("enable_thinking")
        return found


ChatModelConfig = Annotated[EndpointConfig | ServedConfig, Field(discriminator="kind")]
