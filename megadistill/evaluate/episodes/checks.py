"""Checks that an environment gives a reward, and that a served model can play it."""

from collections.abc import Mapping

from megadistill.config.environments import EnvironmentConfig
from megadistill.config.inference import ServedConfig
from megadistill.data.records import Record
from megadistill.evaluate.benchmarks.environment import ENVIRONMENT
from megadistill.evaluate.local_models import check_tool_support
from megadistill.evaluate.protocol import Item
from megadistill.inference.environments.checks import check_environment
from megadistill.inference.environments.trajectory import TurnFormat
from megadistill.models.tokenizers import load_tokenizer


def check_benchmark(
    name: str, environment: EnvironmentConfig, item: Item, systems: Mapping[str, ServedConfig]
) -> None:
    """Try the environment on one item, and check the systems. Raises `ValueError`."""
    key = f"benchmarks.{name}.environment"
    record = Record(id=item.id, prompt=item.messages, columns=item.reference)
    description = check_environment(environment, key, record)
    if not description.has_reward:
        raise ValueError(
            f"{key}: it has no reward to use as the score. Give the class a `get_reward` method, "
            "or set `reward_functions`."
        )
    for system, model in systems.items():
        check_player(name, system, model, has_tools=bool(description.tools))


def check_player(name: str, system: str, model: ServedConfig, *, has_tools: bool) -> None:
    """Raise `ValueError` if a model's template or server options rule out the benchmark `name`."""
    if model.options:
        check_tool_support(system, model, ENVIRONMENT, has_tools=has_tools)
        return
    turn_format = TurnFormat(load_tokenizer(model.path))
    try:
        turn_format.check(tools=has_tools)
    except ValueError as error:
        raise ValueError(f"systems.{system}: cannot play benchmarks.{name}: {error}") from None
