"""Lets vLLM's CPU build run the text model of a multimodal class without torchvision.

vLLM's modules for these classes import transformers' image processors, which import torchvision.
Text needs none of that code, and PyPI's torchvision does not work with torch's CPU build.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import MagicMock

from megadistill.common.utils.model_files import read_settings
from megadistill.inference.backend.model_files import has_multimodal_class

_MODULES = ("torchvision", "torchvision.transforms", "torchvision.transforms.v2")


def register_text_model(model: Path) -> None:
    """Import the model's class now, so that vLLM does not try to do so in a new process."""
    if not has_multimodal_class(model):
        return
    # Imported here because vLLM reads the environment on import.
    from transformers.utils.import_utils import is_torchvision_available  # noqa: PLC0415
    from vllm import ModelRegistry  # noqa: PLC0415

    if (
        is_torchvision_available()
    ):  # transformers caches the answer, so the stand-in cannot fool it.
        return
    names = read_settings(model / "config.json").get("architectures") or ()
    for name in {*names} & ModelRegistry.models.keys():
        with _torchvision_stand_in():
            ModelRegistry.register_model(name, ModelRegistry.models[name].load_model_cls())


@contextmanager
def _torchvision_stand_in() -> Iterator[None]:
    before = {name: sys.modules[name] for name in _MODULES if name in sys.modules}
    sys.modules.update(dict.fromkeys(_MODULES, MagicMock()))
    try:
        yield
    finally:
        for name in _MODULES:
            del sys.modules[name]
        sys.modules.update(before)
