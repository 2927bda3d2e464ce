"""Import the objects that a config names with `kind: custom`, and check them before submission."""

import importlib
import inspect
import os
import pkgutil
import subprocess
import sys
import sysconfig
import traceback
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from difflib import get_close_matches
from functools import partial
from pathlib import Path
from typing import Any

from megadistill.common.utils.signatures import signature_of
from megadistill.config.custom import CustomConfig
from megadistill.config.evaluate import BenchmarkConfig, EvaluateConfig
from megadistill.config.fields import Config
from megadistill.config.matching import MatchConfig

_PACKAGE_DIR = Path(__file__).parents[2]
_FIND_MODULE = "import importlib.util, sys; sys.exit(not importlib.util.find_spec(sys.argv[1]))"


class ExtensionError(ValueError):
    """A custom object failed to load or to run. The message starts with a config key."""


def import_object(import_path: str) -> Any:
    """Return the object at `package.module:name`, or raise `ExtensionError`."""
    module_name, _, name = import_path.partition(":")
    _search_working_directory(module_name)
    with user_code(f"importing {module_name}"):
        try:
            target: Any = importlib.import_module(module_name)
        except ModuleNotFoundError as error:
            # The user's module may exist and fail to import one of its own dependencies.
            if not f"{module_name}.".startswith(f"{error.name}."):
                raise
            if module_name.endswith(".py"):
                raise ExtensionError(
                    f"import_path: found the file name {module_name}, expected a module. Write "
                    f"{module_name.removesuffix('.py')}:{name}."
                ) from None
            raise ExtensionError(
                f"import_path: cannot find the module {error.name!r} of {import_path!r}. Install "
                f"it, add its directory to PYTHONPATH, or put it in {Path.cwd()}."
            ) from None
        location = getattr(target, "__file__", None) or module_name
        for attribute in name.split("."):
            if not hasattr(target, attribute):
                raise ExtensionError(
                    f"import_path: {location} does not define {name!r}."
                    + _suggestion(attribute, dir(target))
                )
            target = getattr(target, attribute)
    return target


def load_function(custom: CustomConfig, *parameters: str) -> Callable[..., Any]:
    """Import a function and bind its `kwargs`.

    `parameters` names the positional arguments that megadistill will pass.
    """
    function = import_object(custom.import_path)
    if not callable(function):
        raise wrong_object(custom, function, "a function")
    check_arguments(custom, function, *parameters)
    return partial(function, **custom.copy_kwargs())


def check_arguments(
    custom: CustomConfig, target: Callable[..., Any], /, *parameters: str, **provided: object
) -> None:
    """Raise `ExtensionError` unless `target` accepts megadistill's arguments and the `kwargs`."""
    if reserved := sorted(provided.keys() & custom.kwargs.keys()):
        raise ExtensionError(f"kwargs.{reserved[0]}: megadistill sets this argument. Rename yours.")
    try:
        signature = signature_of(target)
    except ValueError:  # Some compiled functions have no signature.
        return
    try:
        signature.bind_partial(*parameters, **provided)
    except TypeError as error:
        raise ExtensionError(
            f"import_path: {custom.import_path} must accept the arguments "
            f"({', '.join([*parameters, *provided])}): {error}."
        ) from None
    try:
        # A partial binding comes first, so that a misspelled name is not reported as a missing one.
        signature.bind_partial(*parameters, **provided, **custom.kwargs)
        signature.bind(*parameters, **provided, **custom.kwargs)
    except TypeError as error:
        names = [name for name in signature.parameters if name not in provided][len(parameters) :]
        raise ExtensionError(
            f"kwargs: {custom.import_path} cannot be called with these: {error}. "
            f"It takes {', '.join(names) or 'no kwargs'}."
        ) from None


def wrong_object(custom: CustomConfig, target: object, expected: str) -> ExtensionError:
    """Build the error for an import path that names the wrong kind of object."""
    if inspect.isclass(target):
        actual = f"the class {target.__name__}"
    else:
        actual = f"an object of type {type(target).__name__}"
    return ExtensionError(f"import_path: {custom.import_path} is {actual}, expected {expected}.")


@contextmanager
def user_code(action: str) -> Iterator[None]:
    """Turn an exception from the user's code into an `ExtensionError` with its file and line."""
    try:
        yield
    except ExtensionError:
        raise
    # A script that parses arguments at import time raises SystemExit.
    except (Exception, SystemExit) as error:
        raise ExtensionError(
            f"import_path: {action} raised {type(error).__name__}: {error}{_origin(error)}"
        ) from error


@contextmanager
def under_key(key: str) -> Iterator[None]:
    """Prefix the key of an `ExtensionError` with the key of its config section."""
    try:
        yield
    except ExtensionError as error:
        raise ExtensionError(f"{key}.{error}") from error.__cause__


def extension_problems(config: Config, *, pools: Collection[str] | None = None) -> list[str]:
    """Load and check every custom object in `config`; return one line per problem, with its key.

    This imports the user's code. If `pools` is given, the sources of other pools are skipped. For
    an evaluation, it defaults to the pools of the held-out metrics.
    """
    if pools is None and isinstance(config, EvaluateConfig):
        pools = {signal.pool for signal in config.heldout_metrics.values()}
    data = getattr(config, "data", None)
    if pools is not None and data is not None:
        used = {name: pool for name, pool in data.pools.items() if name in pools}
        config = config.model_copy(update={"data": data.model_copy(update={"pools": used})})
    cluster = getattr(config, "cluster", None)
    job_path = None
    if cluster and "PYTHONPATH" in cluster.environment:
        job_path = cluster.expected_environment()["PYTHONPATH"]
    problems = []
    for key, custom in _custom_sections(config, ""):
        try:
            pkgutil.resolve_name(custom.checker)(custom)
            _check_workers_find(custom.import_path, job_path)
        except ExtensionError as error:
            problems.append(f"{key}.{error}")
    return problems


def is_importable(package: str, python_path: str) -> bool:
    """Return whether a new interpreter with this `PYTHONPATH` finds a top-level package."""
    command = [sys.executable, "-c", _FIND_MODULE, package]
    environment = os.environ | {"PYTHONPATH": python_path}
    return not subprocess.run(command, env=environment, capture_output=True, check=False).returncode


def _custom_sections(value: object, key: str) -> Iterator[tuple[str, CustomConfig]]:
    """Yield each `kind: custom` section under `value` with its dotted key."""
    custom = value.custom if isinstance(value, BenchmarkConfig | MatchConfig) else value
    if isinstance(custom, CustomConfig):
        yield key, custom
    if isinstance(value, Config | Mapping):
        for name, child in dict(value).items():
            yield from _custom_sections(child, f"{key}.{name}" if key else name)
    elif isinstance(value, list):
        for index, child in enumerate(value):
            yield from _custom_sections(child, f"{key}[{index}]")


def _search_working_directory(module_name: str) -> None:
    """Search the working directory first, as `python -m` does in every worker process."""
    if module_name in sys.modules:
        return
    directory = str(Path.cwd())
    if sys.path[:1] not in ([directory], [""]):
        sys.path.insert(0, directory)
    importlib.invalidate_caches()


def _check_workers_find(import_path: str, job_path: str | None) -> None:
    """Raise `ExtensionError` if the module is in a place that only this process searches.

    Workers do not inherit a script's directory or changes to `sys.path`, and
    `cluster.environment.PYTHONPATH` (`job_path`) replaces the shell's value in a Slurm job.
    """
    package = import_path.partition(":")[0].partition(".")[0]
    module = sys.modules[package]
    locations = list(getattr(module, "__path__", [])) or [getattr(module, "__file__", None)]
    roots = {Path(location).resolve().parent for location in locations if location}
    python_path = os.environ.get("PYTHONPATH", "") if job_path is None else job_path
    searched = [".", sysconfig.get_path("purelib"), *python_path.split(os.pathsep)]
    if roots & {Path(directory).resolve() for directory in searched}:
        return
    # Editable installs and .pth files are visible only to a new interpreter.
    if not is_importable(package, python_path):
        variable = "PYTHONPATH" if job_path is None else "cluster.environment.PYTHONPATH"
        raise ExtensionError(
            f"import_path: this process can import {package}, but worker processes cannot. Install "
            f"it, or add {min(roots, default='its directory')} to {variable}."
        )


def _origin(error: BaseException) -> str:
    """Return the innermost file and line of the traceback, preferring code outside libraries."""
    frames = [
        frame
        for frame in traceback.extract_tb(error.__traceback__)
        if not frame.filename.startswith(("<", f"{_PACKAGE_DIR}{os.sep}"))
    ]
    libraries = (sysconfig.get_path("stdlib"), sysconfig.get_path("purelib"))
    user_frames = [frame for frame in frames if not frame.filename.startswith(libraries)]
    if isinstance(error, SyntaxError) or not frames:  # Its own message has the file and line.
        return ""
    frame = (user_frames or frames)[-1]
    return f" ({frame.filename}, line {frame.lineno})"


def _suggestion(name: str, candidates: Collection[str]) -> str:
    matches = get_close_matches(name, list(candidates), n=1)
    return f" Did you mean {matches[0]!r}?" if matches else ""
