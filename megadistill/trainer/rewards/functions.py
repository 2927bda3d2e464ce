"""The reward functions: built-in verifiers, and the adapter for TRL's calling convention."""

import asyncio
import importlib
import inspect
import json
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache, partial
from types import SimpleNamespace
from typing import Any

from megadistill.common.utils.extensions import ExtensionError, import_object, wrong_object
from megadistill.common.utils.reward_convention import named_parameters, only_value
from megadistill.common.utils.signatures import signature_of
from megadistill.config.custom import CustomConfig
from megadistill.config.rewards import CustomReward, MatchReward, RewardConfig
from megadistill.config.rows import Message
from megadistill.data.readers.literals import parsed
from megadistill.data.records import last_question
from megadistill.data.sources import OPTIONS, TASK
from megadistill.data.tokens.thoughts import split_thought
from megadistill.evaluate.answers.math_answers import math_reward
from megadistill.evaluate.answers.options import chosen_option
from megadistill.evaluate.benchmarks import ifeval
from megadistill.evaluate.benchmarks.letters import ANY
from megadistill.evaluate.matching import score_answer

PACKAGES = {"math": ("math_verify", "eval"), "reasoning_gym": ("reasoning_gym", "cpu")}
"""The module that a kind of reward needs, and an extra of megadistill that installs it."""
IFEVAL_COLUMNS = ("instruction_id_list", "kwargs")
STANDARD_ARGUMENTS = (
    "prompts",
    "completions",
    "completion_ids",
    "answer",
    "finish_reason",
    "trainer_state",
    "log_metric",
    "log_extra",
)
"""The arguments that a custom function can take in addition to the row's columns."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Response:
    """One response, with everything that a reward function may read."""

    messages: Sequence[Message]
    text: str
    """The response without control tokens, including any thought. In a trajectory, this is the
    last turn, so that no tool's output counts as the answer.
    """
    turns: Sequence[Message] = ()
    """All of a trajectory's turns and replies after the prompt."""
    token_ids: Sequence[int] = ()
    finish_reason: str = "stop"
    answer: str | None = None
    """The prompt's reference answer."""
    accepted_answers: Sequence[str] = ()
    """All of its references, if it has several."""
    columns: Mapping[str, Any] = field(default_factory=dict)
    step: int = 0
    """Number of optimizer steps taken so far."""
    num_steps: int = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class RewardResult:
    """The result of scoring one response with one function."""

    value: float | None = None
    """The reward, or None if the function declined to score the response or failed."""
    error: str | None = None
    """The reason, if the function raised an exception, crashed or ran out of time."""
    metrics: Mapping[str, float] = field(default_factory=dict)
    """The values that the function passed to `log_metric`."""


Reward = Callable[[Response], RewardResult]


def load_reward(config: RewardConfig) -> Reward:
    """Import a reward function and what it needs. Raises `ValueError` if that fails."""
    if isinstance(config, CustomReward):
        function = load_custom(config)
        return partial(_call_custom, function, *named_parameters(function), config.kwargs.keys())
    if config.kind in PACKAGES:
        module, extra = PACKAGES[config.kind]
        try:
            importlib.import_module(module)
        except ModuleNotFoundError as error:
            raise ValueError(f"kind: {config.kind} needs the `{extra}` extra: {error}") from None
    if config.kind == "ifeval":
        ifeval.checker()
    verify = partial(_match, config) if isinstance(config, MatchReward) else VERIFIERS[config.kind]
    return lambda response: RewardResult(value=verify(response))


def load_custom(config: CustomConfig) -> Callable[..., Any]:
    """Import a custom reward function, and bind its `kwargs`. Raises `ExtensionError`."""
    function = import_object(config.import_path)
    if not callable(function) or inspect.isclass(function):
        raise wrong_object(config, function, "a function")
    if reserved := sorted(config.kwargs.keys() & STANDARD_ARGUMENTS):
        raise ExtensionError(f"kwargs.{reserved[0]}: megadistill sets this argument. Rename yours.")
    try:
        signature_of(function).bind_partial(**config.kwargs)
    except TypeError as error:
        raise ExtensionError(f"kwargs: {config.import_path} {error}.") from None
    return partial(function, **config.copy_kwargs())


def _call_custom(
    function: Callable[..., Any],
    named: Mapping[str, bool],
    takes_any: bool,
    bound: Collection[str],
    response: Response,
) -> RewardResult:
    """Call a function as TRL's `GRPOTrainer` would for a batch of one response."""
    metrics: dict[str, float] = {}
    turns = response.turns or [{"role": "assistant", "content": response.text}]
    # As in a dataset, a column that this row lacks is None.
    row: dict[str, Any] = {name: None for name, is_required in named.items() if is_required}
    row |= {"answer": response.answer, **response.columns}
    row |= {
        "prompts": [dict(message) for message in response.messages],
        "completions": [dict(message) for message in turns],
        "completion_ids": list(response.token_ids),
        "finish_reason": response.finish_reason,
    }
    arguments: dict[str, Any] = {name: [value] for name, value in row.items() if name not in bound}
    arguments |= {
        "trainer_state": SimpleNamespace(global_step=response.step, max_steps=response.num_steps),
        "log_metric": lambda name, value: metrics.update({str(name): float(value)}),
        "log_extra": lambda column, values: None,
    }
    result = function(**{k: v for k, v in arguments.items() if takes_any or k in named})
    if inspect.iscoroutine(result):
        result = _event_loop().run_until_complete(result)
    finite = {name: value for name, value in metrics.items() if math.isfinite(value)}
    return RewardResult(value=only_value(result), metrics=finite)


@lru_cache(maxsize=1)
def _event_loop() -> asyncio.AbstractEventLoop:
    """Return the one loop of this process, to which a function's clients may be bound."""
    return asyncio.new_event_loop()


def _match(config: MatchReward, response: Response) -> float | None:
    reference = response.accepted_answers or response.answer
    question = last_question(response.messages)
    return score_answer(config.metric, response.text, reference, question) if reference else None


def stated_letter(answer: str | None, columns: Mapping[str, Any]) -> str | None:
    """Return the option that a response or a reference answer chooses, if any."""
    return chosen_option(split_thought(answer or "").answer, columns.get(OPTIONS) or ANY)


def _choice(response: Response) -> float | None:
    letter = stated_letter(response.answer, response.columns)
    if letter is None:
        return None
    return float(stated_letter(response.text, response.columns) == letter)


def _math(response: Response) -> float | None:
    text = split_thought(response.text).answer
    references = response.accepted_answers or [_bare_result(response.answer or "")]
    values = (math_reward(text, split_thought(one).answer) for one in references)
    return max((value for value in values if value is not None), default=None)


def _bare_result(reference: str) -> str:
    """Unwrap a list of one quoted result, such as `["1,000"]`, which is not itself a formula."""
    results = parsed(reference)
    is_wrapped = isinstance(results, list) and len(results) == 1 and isinstance(results[0], str)
    return results[0] if is_wrapped else reference


def _ifeval(response: Response) -> float | None:
    row = {name: parsed(response.columns.get(name)) for name in IFEVAL_COLUMNS}
    if not row["instruction_id_list"]:
        return None
    item = ifeval.to_item({**row, "key": "", "prompt": response.messages[-1]["content"]})
    return float(all(ifeval.check(item, split_thought(response.text).answer, "strict")))


def _reasoning_gym(response: Response) -> float | None:
    from reasoning_gym.utils import extract_answer  # noqa: PLC0415 - optional, slow to import

    if TASK not in response.columns:
        return None
    task, settings, index = response.columns[TASK]
    dataset = _dataset(task, json.dumps(settings))
    text = split_thought(response.text).answer
    return float(dataset.score_answer(extract_answer(text) or text, _entry(dataset, index)))


@lru_cache(maxsize=256)
def _dataset(task: str, settings: str) -> Any:  # reasoning-gym has no type annotations.
    import reasoning_gym  # noqa: PLC0415 - optional, slow to import

    return reasoning_gym.create_dataset(task, **json.loads(settings))


@lru_cache(maxsize=64)
def _entry(dataset: Any, index: int) -> Any:
    """Generate an entry again. Its metadata, which the scorer reads, need not be JSON."""
    return dataset[index]


VERIFIERS: Mapping[str, Callable[[Response], float | None]] = {
    "choice": _choice,
    "math": _math,
    "ifeval": _ifeval,
    "reasoning_gym": _reasoning_gym,
}
