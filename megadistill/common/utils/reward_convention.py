"""The parameters and the result of a reward function in TRL's calling convention."""

import inspect
import math
from collections.abc import Callable, Mapping
from typing import Any

from megadistill.common.utils.signatures import signature_of


def named_parameters(function: Callable[..., Any]) -> tuple[dict[str, bool], bool]:
    """Return whether each parameter is required, and whether the function takes `**kwargs`."""
    parameters = signature_of(function).parameters.values()
    variadic = (inspect.Parameter.VAR_KEYWORD, inspect.Parameter.VAR_POSITIONAL)
    named = {p.name: p.default is p.empty for p in parameters if p.kind not in variadic}
    return named, any(p.kind is p.VAR_KEYWORD for p in parameters)


def only_value(result: Any) -> float | None:
    """Validate a custom function's result for one response. As in TRL, NaN means None."""
    try:
        (value,) = result
        number = math.nan if value is None else float(value)
    except TypeError, ValueError:
        number = math.inf
    if math.isinf(number) or isinstance(result, str | Mapping):
        raise TypeError(
            f"it returned {result!r:.80}, expected a list with one finite number or None for each "
            "completion"
        )
    return None if math.isnan(number) else number
