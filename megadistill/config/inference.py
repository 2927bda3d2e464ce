"""Settings of vLLM engines and of chat models, which are either served by a job or remote."""

from typing import Annotated, Any, Literal

from pydantic import Field

from megadistill.config.fields import (
    Config,
    Fraction,
    PositiveFloat,
    PositiveInt,
    added_setting,
)


class EngineConfig(Config):
    """Resources of one vLLM engine. These settings do not change what is computed."""

    tp: PositiveInt = 1
    """Tensor-parallel size, which is also the number of GPUs per engine."""
    max_num_seqs: PositiveInt = 256
    """Maximum number of sequences decoded at once."""
    memory_fraction: Fraction = 0.85
    """Fraction of each GPU's memory that the engine may use."""
    kv_cache_gib: PositiveInt = 1
    """Size of the KV cache in CPU runs, in GiB."""
    threads: PositiveInt = 1
    """CPU threads per engine in CPU runs."""


class EndpointConfig(Config):
    """A model behind an OpenAI-compatible API."""

    kind: Literal["endpoint"] = "endpoint"
    base_url: str
    """URL of the API, such as `http://node7:8000/v1`."""
    model: str
    """The model's name at the endpoint. Answers are cached under this name regardless of the URL,
    so use a different name for different weights.
    """
    api_key_env: str | None = None
    """Environment variable that holds the API key. By default, no key is sent."""
    concurrency: PositiveInt = 32
    """Maximum number of concurrent requests per shard."""
    timeout_s: PositiveFloat = 1800.0
    """Time limit for one request, in seconds."""
    tries: PositiveInt = 6
    """Maximum number of attempts for a request. After that, its record has no answer."""
    give_up_after: PositiveInt = 20
    """Stop the shard after this many consecutive requests have failed all their attempts. It can
    then be rerun.
    """
    max_repeated_errors: PositiveInt = 8
    """Stop the shard, and report the last error, after this many consecutive requests are rejected
    with the same status or this many consecutive judge replies cannot be parsed.
    """
    extra_body: dict[str, Any] = Field(default_factory=dict)
    """Additional JSON fields for every request, such as `{reasoning_effort: low}`. A field that is
    null is left out, as in `{temperature: null, top_p: null}` for OpenAI's reasoning models.
    vLLM, SGLang and llama.cpp are told to turn off their default top-k, min-p and penalties, which
    `{top_k: null}` and the like keep.
    """
    price_prompt: Annotated[float, Field(ge=0)] = 0.0
    """Price per million prompt tokens, for the cost summary."""
    price_completion: Annotated[float, Field(ge=0)] = 0.0
    """Price per million completion tokens."""


class ServedConfig(Config):
    """A model that each shard serves with vLLM on its own GPUs."""

    kind: Literal["serve"] = "serve"
    path: str
    """The model, written like a run's `student.path`."""
    precision: Literal["bf16", "fp32"] = "bf16"
    """Compute precision."""
    max_model_len: PositiveInt = 8192
    """Context length in tokens."""
    max_image_tokens: Annotated[int, Field(ge=16)] = added_setting(1024)
    """Maximum tokens per image, if a benchmark has images. Unless you change it, the export of a
    run with images uses the limit that it was trained with.
    """
    engine: EngineConfig = Field(default_factory=EngineConfig)
    concurrency: PositiveInt = 64
    """Maximum number of concurrent requests per shard."""
    timeout_s: PositiveFloat = 1800.0
    """Time limit for one request, in seconds."""
    tries: PositiveInt = 3
    """Maximum number of attempts for a request."""
    give_up_after: PositiveInt = 5
    """Stop the shard after this many consecutive requests have failed all their attempts."""
    max_repeated_errors: PositiveInt = 8
    """Stop the shard after this many identical errors in a row."""
    start_timeout_s: PositiveFloat = 900.0
    """Time limit for the model to load, in seconds."""
    options: list[str] = Field(default_factory=list)
    """Additional arguments for `vllm serve`. If there are any, the model runs as a server instead
    of in vLLM's offline engine.
    """
    extra_body: dict[str, Any] = Field(default_factory=dict)
    """Additional JSON fields for every request."""

    @property
    def thinking(self) -> bool | None:
        """The `enable_thinking` value that is passed to the chat template, if any."""
        enabled: bool | None = self.extra_body.get("chat_template_kwargs", {}).get(
            "enable_thinking"
        )
        return enabled


ChatModelConfig = Annotated[EndpointConfig | ServedConfig, Field(discriminator="kind")]
