"""Reports the problems that keep a run from starting, and those of configuration files of any kind."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

from megadistill.cli.verbs import check_words, existing_run
from megadistill.config import (
    KINDS,
    CampaignConfig,
    ConfigError,
    EvaluateConfig,
    PrepareConfig,
    RefineConfig,
    RunConfig,
    StudyConfig,
    kind_of,
    load,
    parse,
    read_tree,
)
from megadistill.config.campaign import SiteConfig
from megadistill.config.fields import Config
from megadistill.config.inference import ChatModelConfig, ServedConfig
from megadistill.config.loading import FILES
from megadistill.config.rows import Location
from megadistill.data.files import files_of
from megadistill.data.sources import check_pool
from megadistill.launch.allowed_paths import check_run_roots
from megadistill.launch.layout import layout
from megadistill.launch.runtime.node import gpus_per_node
from megadistill.launch.runtime.node_context import NodeContext
from megadistill.launch.workflow.commands import work_shards
from megadistill.preflight import check_model, machine_problems, setting_problems, used_pools
from megadistill.resolve import resolve
from megadistill.rundir import RunDir


def check_run(
    source: str,
    overrides: Sequence[str] = (),
    context: NodeContext | None = None,
    *,
    models: bool = True,
    prompts: bool = False,
) -> None:
    """One report of all that keeps a run from starting: its keys; when these are right, its layout
    and what is on this machine.

    `source` is a configuration or a run directory; `context` is where it would run, by default on the
    nodes that its `cluster` asks for. Without `models` nothing is asked of models, data and disk; with
    `prompts` all of them are made, as the trainer will. Raises `ConfigError`.
    """
    folder = Path(source)
    file = existing_run(source).config_file if folder.is_dir() else folder
    config = parse(RunConfig, read_tree(file, overrides), source)
    run = RunDir(folder.absolute()) if folder.is_dir() else RunDir.of(config)
    problems = list(_start_problems(config, run, context))
    if not models:
        problems += setting_problems(config)
    elif not run.has_done(config):
        # What has to be read whole is read when all the rest is right.
        problems += machine_problems(config)
        problems = problems or list(_problems(_pool_checks(config, rendered=prompts)))
    if problems:
        raise ConfigError.listing(source, problems)


def _pool_checks(config: RunConfig, *, rendered: bool) -> Iterator[Callable[[], object]]:
    """Reads each pool, or makes its prompts with the student's chat template."""
    names = used_pools(config)
    if not rendered:
        yield from (partial(check_pool, config.data.pools[name], name) for name in names)
        return
    from megadistill.data.pools import PromptPool, make_pools
    from megadistill.data.tokenizer import load_tokenizer
    from megadistill.trainer.startup import check_pools

    tokenizer = load_tokenizer(config.student.path)
    answered = config.algorithm.answered_pools
    pools: dict[str, PromptPool] = {}

    def make(name: str) -> None:
        pools.update(make_pools(config.data, tokenizer, config.seed, [name], answered=answered))

    yield from (partial(make, name) for name in names)
    if len(pools) == len(names):
        yield partial(check_pools, pools, config)


def _start_problems(config: RunConfig, run: RunDir, context: NodeContext | None) -> Iterator[str]:
    """What directories, layout and the work on exports have against it."""
    roots = partial(check_run_roots, run_dir=run.path)
    checks = (roots, check_on_export, partial(check_layout, context=context))
    return _problems(partial(check, config) for check in checks)


def _problems(checks: Iterable[Callable[[], object]]) -> Iterator[str]:
    """What those say that fail."""
    for check in checks:
        try:
            check()
        except ConfigError as error:
            yield from error.problems or [str(error)]
        except ValueError as error:
            yield str(error)


def _openings(config: Config) -> Iterator[Callable[[], object]]:
    """Opens what an evaluation, a refinement or a preparation reads, one after the other."""
    from megadistill.evaluate import requirements
    from megadistill.prepare import files

    match config:
        case EvaluateConfig():
            yield from _served("systems", config.systems)
            yield from _served("models", config.models)
            yield lambda: requirements.check(requirements.without_missing(config))
        case RefineConfig():
            place = Location("data", config.input.path)
            yield partial(files_of, place, key="input.path")
            yield partial(_open_model, "rewrite.model", config.rewrite.model)
            yield from _served("models", config.models)
        case PrepareConfig():
            yield from (
                partial(files.files_of, source) for source in config.recipe.sources.values()
            )
            if config.tokenizer is not None:
                yield partial(_open_tokenizer, config.tokenizer)


def _stages(config: Config) -> Iterator[Callable[[], object]]:
    """Reads the configuration of each stage of a campaign, of an array the first task's, and of each run of a
    study for one seed."""
    if isinstance(config, StudyConfig):
        from megadistill.study.work import campaign_of

        config = campaign_of(config.model_copy(update={"seeds": config.seeds[:1]}))
    if isinstance(config, CampaignConfig):
        for name, stage in config.stages.items():
            if stage.config is not None:
                first, *_ = work_shards(stage, label=name, config=Path(stage.config))
                words = [word for word in first.arguments.words[2:] if not word.startswith("-")]
                changes = [word for word in words if "=" in word or word.endswith(FILES)]
                yield partial(_check_stage, name, stage.config, changes)


def _check_stage(name: str, file: str, changes: Sequence[str]) -> None:
    if problem := problem_of(file, changes, with_models=False):
        raise ValueError(f"stages.{name}: {problem}")


def _served(section: str, models: Mapping[str, ChatModelConfig]) -> Iterator[Callable[[], object]]:
    for name, model in models.items():
        if isinstance(model, ServedConfig):
            yield partial(_open_model, f"{section}.{name}.path", model.path)


def _open_tokenizer(model: str) -> None:
    """Check the tokenizer of a preparation, which does not need the model's weights."""
    from megadistill.data.tokenizer_files import check_chat_template, read_vocabulary
    from megadistill.prepare.files import tokenizer_directory

    directory = tokenizer_directory(model)
    try:
        read_vocabulary(directory)
        check_chat_template(directory)
    except ValueError as error:
        raise ValueError(f"tokenizer: {error}") from None


def _open_model(key: str, path: str) -> None:
    directory = resolve("model", path, key=key, download=False)
    try:
        check_model(directory)
    except ValueError as error:
        raise ValueError(f"{key}: {error}") from None


def check_layout(config: RunConfig, context: NodeContext | None = None) -> None:
    """Raise `ValueError` unless the roles fit on the nodes of `context`, or those `cluster` asks for."""
    nodes = context.num_nodes if context else config.cluster.nodes
    second = context.second_component if context else 0
    layout(config, nodes, gpus_per_node(config), second_component=second)


def check_on_export(config: RunConfig) -> None:
    """Raise `ValueError` for `checkpoint.on_export` with a command line that could not be read."""
    if (work := config.checkpoint.on_export) is not None:
        named = [] if work.config is None else [work.config]
        check_words("checkpoint.on_export", [work.verb, *named, *work.args])


def problem_of(path: str, overrides: Sequence[str] = (), *, with_models: bool) -> str | None:
    """Every problem of the file; `with_models` asks what is on this machine, too."""
    try:
        kind = "run" if Path(path).is_dir() else kind_of(path)
        if Path(path).is_file() and read_tree(path).keys() == {"cluster"}:  # a site's profile
            load(SiteConfig, path, overrides)
        elif kind == "run":
            check_run(path, overrides, models=with_models, prompts=with_models)
        else:
            config = load(KINDS[kind], path, overrides)
            problems = list(_problems(_stages(config)))
            if isinstance(config, StudyConfig) and not problems:
                from megadistill.study.work import check_trade

                problems = list(_problems([partial(check_trade, config)]))
            problems += _problems(_openings(config)) if with_models else ()
            if problems:
                raise ConfigError.listing(path, problems)
    except ValueError as error:
        text = str(error)
        return text if text.startswith(path) else f"{path}: {text}"
    return None
