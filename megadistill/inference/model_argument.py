"""A model as a shard is told it: what its answers depend on, and where and how fast it runs."""

from typing import Any, Self

from megadistill.config.inference import ChatModelConfig, EndpointConfig, ServedConfig
from megadistill.launch.workflow.shards import Runtime, ShardArguments
from megadistill.resolve import HUB_NAME, local, locate, split_hub_name
from megadistill.support.hashing import fingerprint


class ModelArgument(ShardArguments):
    """One of a configuration's `systems` or `models`."""

    name: Runtime[str]
    identity: dict[str, Any]  # plain JSON values
    config: Runtime[ChatModelConfig]

    @classmethod
    def of(cls, name: str, config: ChatModelConfig) -> Self:
        identity: dict[str, Any]
        if isinstance(config, EndpointConfig):
            identity = {"model": config.model, "extra_body": config.extra_body}
        else:
            identity = {
                "model": model_hash(config.path, f"{name}.path"),
                "precision": config.precision,
                "context": config.max_model_len,
                "extra_body": config.extra_body,
                "options": config.options,
            }
        return cls(name=name, identity=identity, config=config)

    @property
    def served(self) -> ServedConfig:
        """Of a model that is no endpoint."""
        assert isinstance(self.config, ServedConfig)
        return self.config

    @property
    def gpus(self) -> int:
        """Those that a shard needs to serve it."""
        return gpus_of(self.config)


def gpus_of(config: ChatModelConfig) -> int:
    """GPUs of a model that a shard serves."""
    return config.engine.tp if isinstance(config, ServedConfig) else 0


def model_hash(name: str, key: str | None = None) -> str:
    """Identifies a model's files; a hub name stands for itself.

    Raises `ValueError` for what is neither, which a shard would find only when it serves it.
    """
    if HUB_NAME.fullmatch(split_hub_name(name)[0]) and local("model", name) is None:
        return name
    return fingerprint(locate("model", name, key=key))
