"""The tools or the environment that a model interacts with over several turns."""

from collections.abc import Iterator

from pydantic import Field

from megadistill.config.custom import ImportPath, Kwargs
from megadistill.config.fields import Config, PositiveFloat, PositiveInt


class EnvironmentConfig(Config):
    """Your own tools or environment, in the convention of TRL's `GRPOTrainer`, and their limits."""

    tools: list[ImportPath] = Field(default_factory=list)
    """Functions that the model may call, each as `package.module:name`. They need type hints and
    Google-style docstrings."""
    import_path: ImportPath | None = None
    """TRL's `environment_factory`: a class with `reset`, a function that returns an instance, or a
    dictionary of these, from which each row's `environment` field chooses."""
    kwargs: Kwargs = Field(default_factory=dict)
    """Keyword arguments for the class or function at `import_path`."""
    reward_functions: dict[ImportPath, float] = Field(default_factory=dict)
    """Reward functions that read `environments`, each with its weight. The episode's reward is
    their weighted sum plus the result of `get_reward`."""
    max_turns: PositiveInt = 8
    """Maximum number of the model's turns in an episode."""
    max_turn_tokens: PositiveInt | None = None
    """Maximum tokens of one turn of the model. The environment also replies to a truncated turn.
    If unset, only the limit of the whole trajectory applies."""
    max_calls_per_turn: PositiveInt = 16
    """Maximum number of tool calls that are executed in one turn. Further calls get an error."""
    max_output_chars: PositiveInt = 8000
    """Number of characters after which a tool's result or a reply of `step` is truncated."""
    timeout_s: PositiveFloat = 30.0
    """Time limit for one tool call, one `step` or an episode's reward, in seconds."""
    start_timeout_s: PositiveFloat = 300.0
    """Time limit for importing your code, and for creating and resetting an instance, in
    seconds."""
    max_concurrent: PositiveInt = 512
    """Maximum number of open episodes for each engine. Each has its own process."""
    reuse_instances: bool = False
    """Whether to keep an instance and its process for later episodes, as TRL does. This suits a
    slow constructor, but results are reproducible only if `reset` clears all state."""

    def contradictions(self) -> Iterator[str]:
        if self.import_path is not None:
            return
        if not self.tools:
            yield "tools: found none, and no import_path. Name functions or an environment class."
        if self.kwargs:
            yield "kwargs: these are arguments for import_path, which is not set."
