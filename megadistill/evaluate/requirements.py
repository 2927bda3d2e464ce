"""Preflight checks of an evaluation: data files, judges, benchmark checkouts and the sandbox."""

import logging
import tempfile
from collections.abc import Iterator
from pathlib import Path

from megadistill.common.locate import local, locate
from megadistill.common.utils.extensions import extension_problems
from megadistill.common.utils.hashing import content_hash, fingerprint
from megadistill.config import ConfigError, EvaluateConfig, resolve_path
from megadistill.config.evaluate import BenchmarkConfig
from megadistill.config.inference import ServedConfig
from megadistill.data.images.processing import image_processor, served_image_limit
from megadistill.data.images.store import images_in
from megadistill.data.readers.files import read_all
from megadistill.evaluate import external, inputs, sandbox
from megadistill.evaluate.benchmarks import BENCHMARKS, custom, get_benchmark, recorded
from megadistill.evaluate.benchmarks.matching import with_metric
from megadistill.evaluate.episodes.checks import check_benchmark
from megadistill.evaluate.local_models import check_tool_support
from megadistill.evaluate.matching import absent_fields
from megadistill.evaluate.protocol import (
    HUB,
    LONGEST,
    PACKAGED,
    Benchmark,
    Item,
    benchmark_file,
    data_files,
    read_benchmark,
)
from megadistill.evaluate.rows import has_context_columns
from megadistill.models.resolve import resolve_model

log = logging.getLogger(__name__)


def benchmark_of(config: EvaluateConfig, name: str) -> Benchmark:
    """Return the protocol of an entry in `benchmarks`."""
    settings = config.benchmarks[name]
    metric = settings.metric(name)
    kind = settings.resolved_kind(name)
    return (get_benchmark(kind) if metric is None else with_metric(metric)).as_begun(config.root)


def checkout_of(config: EvaluateConfig, name: str) -> Path | None:
    """Return the directory with the benchmark's official code, if one is configured."""
    checkout = config.benchmarks[name].checkout
    return None if checkout is None else place_of(checkout)


def place_of(path: str) -> Path:
    """Make a path absolute without resolving symlinks.

    An interpreter's symlink determines which virtual environment it uses.
    """
    return Path(resolve_path(path)).absolute()


def tools_hash(config: EvaluateConfig, name: str) -> str | None:
    """Hash the benchmark's official code and our driver's version, if it uses a checkout."""
    benchmark = benchmark_of(config, name)
    checkout = checkout_of(config, name)
    if (section := config.benchmarks[name].custom) is not None:
        needed = checkout / benchmark.needs if checkout and benchmark.needs else None
        return content_hash([custom.code_hash(section), needed and fingerprint(needed)])
    if benchmark.generate is not None:
        return content_hash([benchmark.run_version])
    if benchmark.needs is None or checkout is None:
        return None
    return content_hash([fingerprint(checkout / benchmark.needs), benchmark.run_version])


def without_missing(config: EvaluateConfig, *, download: bool = False) -> EvaluateConfig:
    """Drop the optional benchmarks whose files or checkout are missing.

    Raises `ConfigError` for unknown benchmarks, and for custom code that cannot be loaded.
    """
    if problems := [*_unknown_benchmarks(config), *extension_problems(config)]:
        raise ConfigError.listing(config.name, problems)
    available = dict(config.benchmarks)
    for name, settings in config.benchmarks.items():
        if not settings.optional or settings.rows_key != "path":
            continue
        benchmark = benchmark_of(config, name)
        if benchmark.generate is not None:
            continue
        # Check the checkout first: without it, gigabytes of tests would be downloaded for nothing.
        problem = next(_checkout_problems(config, name, benchmark), None)
        if problem is None:
            try:
                benchmark_file(benchmark, settings.path, download=download)
            except ValueError as error:
                problem = str(error)
        if problem is not None:
            log.warning("benchmarks.%s is skipped: %s", name, problem)
            del available[name]
    return config.model_copy(update={"benchmarks": available})


def check(config: EvaluateConfig, *, download: bool = False) -> dict[str, Path]:
    """Return the result of `find_files`, after `check_items` has read each file."""
    files = find_files(config, download=download)
    for name, file in files.items():
        check_items(config, name, file)
    for name, settings in config.benchmarks.items():
        is_checked = settings.pool is None or settings.metric(name) or settings.environment
        if name not in files and is_checked:
            with tempfile.TemporaryDirectory() as directory:
                check_items(config, name, inputs.records_file(config, name, Path(directory)))
    return files


def check_items(config: EvaluateConfig, name: str, file: Path) -> str:
    """Read a user's file, warn of its unused fields, and check that the systems can use its tools.

    Returns what the shards' keys need besides the file's hash: whether any item has context, such
    as a system prompt or tools, and which images they show. Raises `ConfigError`.
    """
    settings = config.benchmarks[name]
    benchmark = benchmark_of(config, name)
    if benchmark.generate is not None:
        _check_tools(config, benchmark, list(read_benchmark(benchmark, file)))
        return ""
    if settings.environment is not None:
        first = next(read_benchmark(benchmark, file))
        if images_in(first.messages):
            raise ValueError(f"benchmarks.{name}: an environment's rows cannot have images")
        check_benchmark(name, settings.environment, first, _ready_systems(config))
        return ""
    is_published = settings.rows_key == "path" and settings.path in (HUB, PACKAGED)
    if is_published or benchmark.question_fields or benchmark.multi_turn:
        return ""
    key = f"benchmarks.{name}.{settings.rows_key}"
    try:
        items = list(read_benchmark(benchmark, file, warn_as=key))
    except ValueError as error:
        problem = str(error).replace("import_path: ", "")
        if settings.rows_key != "path":  # The file is our own copy of the records.
            problem = problem.removeprefix(f"{file}: ")
        elif "source" in problem:
            problem += ". For such settings, replace `path` with `source: {kind: file, path: ...}`."
        raise ConfigError.listing(config.name, [f"{key}: {problem}"]) from None
    metric = settings.metric(name)
    if metric is not None and (absent := absent_fields(metric, [i.reference for i in items])):
        problem = f"benchmarks.{name}.fields: no reference has {absent}. Check the names."
        raise ConfigError.listing(config.name, [problem])
    _check_tools(config, benchmark, items)
    rows = read_all(data_files(benchmark, file), LONGEST, is_lenient=benchmark.is_lenient)
    has_context = any(map(_has_context, items)) or any(map(has_context_columns, rows))
    suffix = "-conversations" if has_context else ""
    if images := [marker[0] for item in items for marker in images_in(item.messages)]:
        _check_images(config, benchmark, key)
        suffix += f"-{content_hash(images)}"
    return suffix


def _check_images(config: EvaluateConfig, benchmark: Benchmark, key: str) -> None:
    problems = [f"{key}: its rows have images, which judges do not read"] * bool(benchmark.judged)
    for system, model in config.systems.items():
        if isinstance(model, ServedConfig) and model.options:
            problems.append(f"systems.{system}.options: cannot be combined with images")
    if problems:
        raise ConfigError.listing(config.name, problems)
    check_sight(config, key)


def check_sight(config: EvaluateConfig, key: str, max_tokens: int | None = None) -> None:
    """Raise `ConfigError` if a local system cannot read an image within this or its own limit."""
    problems = []
    for system, model in config.systems.items():
        if not isinstance(model, ServedConfig) or not _is_downloaded(model):
            continue
        try:
            directory = resolve_model(model.path, download=False)
            limit = max_tokens or served_image_limit(model, directory)
            image_processor(directory, limit).expansion(256, 256)
        except ValueError as error:
            problems.append(f"systems.{system}: {key} has images, but {error}.")
    if problems:
        raise ConfigError.listing(config.name, problems)


def _check_tools(config: EvaluateConfig, benchmark: Benchmark, items: list[Item]) -> None:
    has_tools = any(item.tools for item in items)
    for system, model in _ready_systems(config).items():
        check_tool_support(system, model, benchmark, has_tools=has_tools)


def _ready_systems(config: EvaluateConfig) -> dict[str, ServedConfig]:
    # A model that still has to be downloaded or merged is checked by its shards.
    return {
        system: model
        for system, model in config.systems.items()
        if isinstance(model, ServedConfig) and _is_ready(model)
    }


def _is_ready(model: ServedConfig) -> bool:
    directory = local("model", model.path)
    return directory is not None and (directory / "config.json").is_file()


def _is_downloaded(model: ServedConfig) -> bool:
    try:
        return (locate("model", model.path, download=False) / "config.json").is_file()
    except ValueError:
        return False


def _has_context(item: Item) -> bool:
    return bool(item.chat_inputs) or any(
        turn.keys() - {"role", "content"} for turn in item.messages
    )


def find_files(config: EvaluateConfig, *, download: bool = False) -> dict[str, Path]:
    """Return the file or directory of each benchmark that has a `path`.

    Without `download`, Hub files must be cached. Raises `ConfigError` listing everything that is
    missing and how to obtain it.
    """
    problems = [*_recorded_problems(config), *_external_problems(config)]
    files = {}
    for name, settings in config.benchmarks.items():
        benchmark = benchmark_of(config, name)
        problems += [
            *_judge_problems(name, benchmark, settings),
            *_generation_problems(config, name, benchmark),
            *_checkout_problems(config, name, benchmark),
            *_sandbox_problems(config, benchmark),
        ]
        if settings.rows_key != "path" or benchmark.generate is not None:
            continue
        try:
            file = benchmark_file(benchmark, settings.path, download=download)
            if settings.environment is None:  # Its rows are read as a source's are.
                files[name] = file
            if settings.custom is not None:
                custom.try_first_item(benchmark, file)
        except ValueError as error:
            problems.append(f"benchmarks.{name}.{error}")
    if problems:
        raise ConfigError.listing(config.name, problems)
    return files


def _unknown_benchmarks(config: EvaluateConfig) -> Iterator[str]:
    known = ", ".join(BENCHMARKS)
    kinds = f"{known}, {custom.CUSTOM}"
    for name, settings in config.benchmarks.items():
        if settings.kind is None and name not in BENCHMARKS:
            yield (
                f"benchmarks.{name}: unknown benchmark, expected one of {known}. To use a name "
                "of your own, set `kind` to one of these."
            )
        elif settings.kind not in (None, custom.CUSTOM, *BENCHMARKS):
            yield f"benchmarks.{name}.kind: found {settings.kind!r}, expected one of {kinds}"


def _generation_problems(config: EvaluateConfig, name: str, benchmark: Benchmark) -> Iterator[str]:
    settings = config.benchmarks[name]
    key = f"benchmarks.{name}"
    if benchmark.generate is None:
        for option in ("seed", "context_tokens"):
            if getattr(settings, option):
                yield f"{key}.{option}: {benchmark.title} does not generate items; remove this key"
    elif settings.rows_key != "path" or settings.path != PACKAGED:
        yield f"{key}.{settings.rows_key}: {benchmark.title} generates its items; remove this key"
    elif settings.custom is not None:
        try:
            custom.try_scoring(benchmark, inputs.generated_items(config, name)[0])
        except ValueError as error:
            yield f"{key}.{error}"


def _recorded_problems(config: EvaluateConfig) -> Iterator[str]:
    for system, judged in config.recorded.items():
        for name, file in judged.items():
            try:
                recorded.read_recorded(name, Path(resolve_path(file)))
            except ValueError as error:
                yield f"recorded.{system}.{name}: {error}"


def _external_problems(config: EvaluateConfig) -> Iterator[str]:
    for tool, settings in config.external.items():
        for file in (place_of(settings.checkout) / external.COMMAND, place_of(settings.python)):
            if not file.is_file():
                yield (
                    f"external.{tool}: no file {file}; expected a checkout of "
                    "github.com/LiveBench/LiveBench and an interpreter with its packages installed"
                )


def _judge_problems(name: str, benchmark: Benchmark, settings: BenchmarkConfig) -> Iterator[str]:
    key = f"benchmarks.{name}.judge"
    title = benchmark.title
    judged = benchmark.judged
    if not (benchmark.scores_by_rules or settings.judges or settings.environment):
        if judged is None:
            yield (
                f"benchmarks.{name}: {title} is judged by its own command; list it under "
                "`external` or `recorded` instead"
            )
        else:
            yield f"{key}: {title} needs a judge; set this key to the name of an entry in `models`"
    if settings.judges and judged is None:
        yield f"{key}: {title} does not use a judge; remove this key"
    if len(settings.judges) > 1 and not (judged and judged.votes):
        yield f"{key}: {title} takes one judge, but {len(settings.judges)} are listed"


def _checkout_problems(config: EvaluateConfig, name: str, benchmark: Benchmark) -> Iterator[str]:
    if benchmark.needs is None:
        return
    checkout = checkout_of(config, name)
    if checkout is None or not (checkout / benchmark.needs).is_file():
        yield (
            f"benchmarks.{name}.checkout: found {str(checkout)!r}, expected a directory with "
            f"{benchmark.needs}. {benchmark.title}: {benchmark.hint}"
        )


def _sandbox_problems(config: EvaluateConfig, benchmark: Benchmark) -> Iterator[str]:
    if benchmark.needs and config.sandbox == "bubblewrap" and (problem := sandbox.missing()):
        yield f"sandbox: {problem}"
