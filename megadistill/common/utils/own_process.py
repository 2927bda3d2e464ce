"""Shortcuts at startup and exit, for a process that runs one megadistill command and nothing else.

They would harm a program that imports megadistill, so they are off unless `run_alone` is used.
"""

import atexit
import gc
import io
import logging
import os
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress

from megadistill.common.utils.imports import explained_imports, quick_imports
from megadistill.common.utils.media_packages import NATIVE_MODULES

_alone = False


def run_alone(main: Callable[[], None]) -> None:
    """Run `main` as all that this process does. It ends by raising `SystemExit` or by returning."""
    global _alone
    _alone = True
    code: object = 1

    @atexit.register  # Registered before the libraries' handlers, so it runs after them.
    def skip_teardown() -> None:
        # Destroying the modules of torch and vLLM takes seconds and gains nothing.
        if "torch" in sys.modules:
            logging.shutdown()
            _flush_files()
            os._exit(code if isinstance(code, int) else 1)

    try:
        main()
        code = 0
    except SystemExit as stop:
        code = stop.code or 0
        raise


def import_tokenizers_only() -> None:
    """Import transformers without torch, for a command that needs no model, if it runs alone.

    This saves several seconds. torch itself can still be imported afterward, but transformers
    cannot load a model for the rest of the process.
    """
    if not _alone or "torch" in sys.modules or "transformers" in sys.modules:
        return
    logger = logging.getLogger("transformers")
    logger.disabled = True  # It would say that PyTorch was not found.
    with quick_imports("torch", "sklearn", *NATIVE_MODULES):
        from transformers import AutoTokenizer  # noqa: F401, PLC0415
    logger.disabled = False


def importing_transformers() -> AbstractContextManager[None]:
    """Return the context in which to import the classes of transformers."""
    if _alone and "transformers.generation.utils" not in sys.modules:
        # Only assisted decoding uses scikit-learn, which brings SciPy and pandas along.
        return quick_imports("sklearn")
    return explained_imports()


def _flush_files() -> None:
    """Flush every open file, as the interpreter's shutdown would. A user's plugin may have some."""
    gc.unfreeze()
    kinds = {io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom}
    for file in [item for item in gc.get_objects() if type(item) in kinds]:
        with suppress(OSError, ValueError):  # It may be closed, or a broken pipe.
            file.flush()
