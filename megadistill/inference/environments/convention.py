"""Loads the user's tools and environment, and calls them in the convention of TRL's `GRPOTrainer`.

Only worker processes import this module.
"""

import asyncio
import inspect
import math
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, partial
from typing import Any

from megadistill.common.utils.extensions import (
    ExtensionError,
    check_arguments,
    import_object,
    wrong_object,
)
from megadistill.common.utils.reward_convention import named_parameters, only_value
from megadistill.common.utils.signatures import signature_of
from megadistill.config.custom import CustomConfig
from megadistill.config.environments import EnvironmentConfig
from megadistill.data.readers.raw_rows import match_fields

Function = Callable[..., Any]


@dataclass(frozen=True, slots=True)
class UserCode:
    """The objects that an environment's config names."""

    tools: Sequence[Function]
    factories: Mapping[str | None, Function]
    """The factories by name. One that is not in a dictionary has the name None."""
    rewards: Sequence[tuple[Function, float]]
    """The reward functions with their weights."""


def load_code(config: EnvironmentConfig) -> UserCode:
    """Import everything that a config names. Raises `ExtensionError`."""
    return UserCode(
        tools=[_load_function(path, f"tools[{index}]") for index, path in enumerate(config.tools)],
        factories=_load_factories(config),
        rewards=[
            (_load_function(path, "reward_functions"), weight)
            for path, weight in config.reward_functions.items()
        ],
    )


def _load_function(path: str, key: str) -> Function:
    try:
        function: Function = import_object(path)
        if inspect.isclass(function) or not callable(function):
            raise wrong_object(CustomConfig(import_path=path), function, "a function")
    except ExtensionError as error:
        raise ExtensionError(key + str(error).removeprefix("import_path")) from None
    return function


def _load_factories(config: EnvironmentConfig) -> dict[str | None, Function]:
    if config.import_path is None:
        return {}
    custom = CustomConfig(import_path=config.import_path, kwargs=config.kwargs)
    target = import_object(config.import_path)
    factories = target if isinstance(target, dict) and target else {None: target}
    for factory in factories.values():
        if not callable(factory):
            raise wrong_object(custom, factory, "a class or a function that returns an environment")
        check_arguments(custom, factory)
    return {name: partial(factory, **custom.copy_kwargs()) for name, factory in factories.items()}


class Environment:
    """The plain tools, together with one instance of the user's class if there is one."""

    def __init__(self, code: UserCode, name: str | None) -> None:
        self._rewards = code.rewards
        self._instance: Any = code.factories[name]() if code.factories else None
        # Listing the members of the instance instead of its class would evaluate properties.
        methods = {
            member: getattr(self._instance, member)
            for member, _ in inspect.getmembers(type(self._instance), inspect.isfunction)
            if not member.startswith("_")
        }
        self._reset = methods.pop("reset", None)
        if code.factories and self._reset is None:
            raise ExtensionError(
                f"import_path: the class {type(self._instance).__name__} has no method `reset`. "
                "Add one, or list plain functions under `tools`."
            )
        self._get_reward = methods.pop("get_reward", None)
        self.has_reward = bool(self._get_reward or self._rewards)
        self.has_step = "step" in methods and _is_text_step(methods["step"])
        if self.has_step:
            del methods["step"]
        self.tools = _by_name([*code.tools, *methods.values()])

    def reset(self, row: Mapping[str, Any], seed: int) -> str:
        """Start an episode, and return the text to append to the prompt."""
        if self._reset is None:
            return ""
        row = match_fields(row, named_parameters(self._reset)[0])
        parameter = signature_of(self._reset).parameters.get("seed")
        has_seed = row.get("seed") not in (None, "")  # An empty cell of a table is "".
        if parameter and parameter.default in (None, parameter.empty) and not has_seed:
            row = {**row, "seed": seed}
        return _observation(_call_with_accepted(self._reset, row)) or ""

    def call(self, name: str, arguments: Mapping[str, Any]) -> Any:
        """Call a tool, and return its result."""
        return _awaited(self.tools[name](**arguments))

    def step(self, text: str) -> str | None:
        """Return the reply to a turn without tool calls, or None if the episode is over."""
        return _observation(_awaited(self._instance.step(text)))

    def reward(self, row: Mapping[str, Any]) -> float | None:
        """Return the weighted sum of the rewards that are not None, or None if all are."""
        arguments: dict[str, Any] = {name: [value] for name, value in row.items()}
        arguments |= dict.fromkeys(("log_metric", "log_extra"), lambda *args, **kwargs: None)
        if self._instance is not None:
            arguments["environments"] = [self._instance]
        values = [(_own_reward(self._get_reward), 1.0)] if self._get_reward else []
        for function, weight in self._rewards:
            values.append((only_value(_call_with_accepted(function, arguments)), weight))
        terms = [weight * value for value, weight in values if value is not None]
        return math.fsum(terms) if terms else None


def _is_text_step(method: Function) -> bool:
    """Distinguish the text `step` from a tool named `step`, which must document its arguments."""
    signature = signature_of(method)
    if list(signature.parameters) != ["text"]:
        return False
    can_end = re.search(r"\| None|None \||Optional\[", str(signature.return_annotation))
    return bool(can_end) or "Args:" not in (inspect.getdoc(method) or "")


def _by_name(functions: Sequence[Function]) -> dict[str, Function]:
    tools: dict[str, Function] = {}
    for function in functions:
        if not hasattr(function, "__name__"):
            raise ExtensionError(f"tools: {function!r:.80} has no name. Wrap it in a function.")
        if tools.setdefault(function.__name__, function) != function:
            raise ExtensionError(f"tools: two tools are named {function.__name__!r}. Rename one.")
    return tools


def _call_with_accepted(function: Function, arguments: Mapping[str, Any]) -> Any:
    """Call a function with those of the arguments that it accepts, matched in any case."""
    named, takes_any = named_parameters(function)
    arguments = match_fields(arguments, named)
    return _awaited(function(**{k: v for k, v in arguments.items() if takes_any or k in named}))


def _own_reward(get_reward: Function) -> float | None:
    value = _awaited(get_reward())
    try:
        return only_value([value])
    except TypeError:
        raise TypeError(f"it returned {value!r:.80}, expected a finite number or None") from None


@cache
def _event_loop() -> asyncio.AbstractEventLoop:
    """Return the one loop of this process, to which an instance's clients may be bound."""
    return asyncio.new_event_loop()


def _awaited(result: Any) -> Any:
    if not inspect.isawaitable(result):
        return result
    task = asyncio.ensure_future(result, loop=_event_loop())
    try:
        return _event_loop().run_until_complete(task)
    finally:
        if task.cancel():  # A call that timed out must not continue during the next one.
            with suppress(asyncio.CancelledError):
                _event_loop().run_until_complete(task)


def _observation(result: Any) -> str | None:
    if not isinstance(result, str | list | None):
        raise TypeError(f"it returned {result!r:.80}, expected text or None")
    return None if result is None else as_text(result)


def as_text(result: Any) -> str:
    """Join a list of content blocks, and convert anything else with `str`."""
    if not (isinstance(result, list) and result and all(map(_is_content_block, result))):
        return str(result)
    if any(block["type"] == "image" for block in result):
        raise TypeError("it returned an image, but only text is supported")
    return "".join(block["text"] for block in result)


def _is_content_block(item: Any) -> bool:
    return isinstance(item, dict) and item.get("type") in ("text", "image") and item["type"] in item
