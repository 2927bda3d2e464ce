"""A model as a shard's argument: what identifies its answers, apart from how it is run."""

from typing import Any, Self

from megadistill.common.locate import HUB_NAME, local, locate, split_adapter_name, split_hub_name
from megadistill.common.utils.hashing import fingerprint
from megadistill.config.inference import ChatModelConfig, EndpointConfig, ServedConfig
from megadistill.launch.workflow.shards import Runtime, ShardArguments


class ModelArgument(ShardArguments):
    """One of a configuration's `systems` or `models`."""

    name: Runtime[str]
    identity: dict[str, Any]  # Plain JSON values.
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
                **config.model_dump(include={"max_image_tokens"}),
            }
        return cls(name=name, identity=identity, config=config)

    @property
    def served(self) -> ServedConfig:
        """The model's configuration, which must be of kind `serve`."""
        assert isinstance(self.config, ServedConfig)
        return self.config

    @property
    def gpus(self) -> int:
        """The number of GPUs that a shard needs to serve the model."""
        return gpus_of(self.config)


def gpus_of(config: ChatModelConfig) -> int:
    """Return the number of GPUs that serving a model takes, which is 0 for an endpoint."""
    return config.engine.tp if isinstance(config, ServedConfig) else 0


def model_hash(name: str, key: str | None = None) -> str:
    """Fingerprint a model's files. A Hub name is its own fingerprint.

    Raises `ValueError` for a missing model now, instead of when a shard tries to serve it.
    """
    adapter, base = split_adapter_name(name)
    if base is not None:
        return f"{model_hash(adapter, key)} {model_hash(base, key)}"
    if HUB_NAME.fullmatch(split_hub_name(name)[0]) and local("model", name) is None:
        return name
    return fingerprint(locate("model", name, key=key))
