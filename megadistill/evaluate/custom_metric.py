"""Loads and calls the user's own metric: `--metric package.module:function`."""

import inspect
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from megadistill.common.utils.extensions import (
    ExtensionError,
    check_arguments,
    import_object,
    under_key,
    user_code,
    wrong_object,
)
from megadistill.common.utils.signatures import signature_of
from megadistill.config.matching import CustomMetric

KEY = "domain.metric"


def load_metric(custom: CustomMetric) -> Callable[[str, str, str], Any]:
    """Import a function of an answer and a reference, which may also take the `prompt`."""
    function = import_object(custom.import_path)
    if not callable(function) or inspect.isclass(function):
        raise wrong_object(custom, function, "a function")
    names = []
    with suppress(ValueError):  # Some compiled functions have no signature.
        names = [name for name in signature_of(function).parameters if name == "prompt"]
    check_arguments(custom, function, "answer", "reference", **dict.fromkeys(names, ""))
    return lambda answer, reference, prompt: function(
        answer, reference, **dict.fromkeys(names, prompt), **custom.copy_kwargs()
    )


def custom_score(custom: CustomMetric, answer: str, reference: str, prompt: str) -> float:
    """Call the function. Raises `ExtensionError` unless it returns a number from 0 to 1."""
    action = f"{custom.import_path} (answer {answer[:40]!r}, reference {reference[:40]!r})"
    with under_key(KEY):
        function = load_metric(custom)
        with user_code(action):
            value = function(answer, reference, prompt)
            if hasattr(value, "__float__") and 0 <= round(float(value), 6) <= 1:
                return min(max(float(value), 0.0), 1.0)
        raise ExtensionError(
            f"import_path: {action} returned {value!r:.80}, expected a number from 0 to 1."
        )
