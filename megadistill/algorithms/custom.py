"""Algorithms from the user's own package (`algorithm.kind: custom`)."""

import inspect
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from megadistill.algorithms.mopd import Mopd
from megadistill.algorithms.sft import Sft
from megadistill.common.utils.extensions import (
    ExtensionError,
    check_arguments,
    import_object,
    under_key,
    user_code,
    wrong_object,
)
from megadistill.config.algorithm import CustomMopdConfig, CustomSftConfig
from megadistill.config.custom import CustomConfig
from megadistill.config.schema import RunConfig

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

# The base classes' constructor arguments. Subclasses must accept them; `kwargs` cannot set them.
_MOPD_ARGUMENTS = (
    "config",
    "schedule",
    "seed",
    "num_steps",
    "steps_taken",
    "selects",
    "scores_student",
    "_readings",
    "custom_state",
    "tokenizer",
)
_SFT_ARGUMENTS = ("batch_size",)


def load_algorithm(custom: CustomConfig) -> type[Mopd] | type[Sft]:
    """Import a custom algorithm's class, and check that it accepts the `kwargs`."""
    target = import_object(custom.import_path)
    base: type[Mopd] | type[Sft]
    arguments: tuple[str, ...]
    if isinstance(custom, CustomSftConfig):
        base, arguments, key = Sft, _SFT_ARGUMENTS, "pool"
    else:
        base, arguments, key = Mopd, _MOPD_ARGUMENTS, "branches"
    if not (inspect.isclass(target) and issubclass(target, base)):
        expected = f"a subclass of megadistill.algorithms.{base.__name__}, since `{key}` is set"
        raise wrong_object(custom, target, expected)
    if custom.kwargs and target.__init__ is base.__init__:
        options = "frozen=True, kw_only=True" if base is Sft else "kw_only=True"
        raise ExtensionError(
            f"kwargs: {custom.import_path} has no constructor of its own to take "
            f"{', '.join(custom.kwargs)}. Decorate the class with @dataclass({options}) and "
            "declare them as fields."
        )
    check_arguments(custom, target, **dict.fromkeys(arguments))
    algorithm: type[Mopd] | type[Sft] = target
    return algorithm


def make(
    config: RunConfig, tokenizer: PreTrainedTokenizerBase, state: Mapping[str, Any]
) -> Mopd | Sft:
    """Construct a run's custom algorithm and restore its checkpointed `state`."""
    custom = config.algorithm
    assert isinstance(custom, CustomMopdConfig | CustomSftConfig)
    kwargs = custom.copy_kwargs()
    with under_key("algorithm"):
        algorithm = load_algorithm(custom)
        with user_code(f"constructing {custom.import_path}"):
            if issubclass(algorithm, Mopd):
                return algorithm.of(config, state, {"tokenizer": tokenizer, **kwargs})
            return algorithm(batch_size=config.batch.size, **kwargs)
