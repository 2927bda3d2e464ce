"""`megadistill config check`: find the problems of a config file of any kind."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from megadistill.commands.api.checks import Check, check_run, collect_problems, work_overrides
from megadistill.commands.api.inputs import load_run
from megadistill.common.utils.extensions import extension_problems
from megadistill.config import (
    KINDS,
    CampaignConfig,
    ConfigError,
    EvaluateConfig,
    PrepareConfig,
    PromptsConfig,
    QuestionsConfig,
    RecoverConfig,
    RefineConfig,
    SpecializeConfig,
    StudyConfig,
    kind_of,
    load,
    read_tree,
)
from megadistill.config.campaign import SiteConfig, StageConfig
from megadistill.config.core_yaml import write_yaml
from megadistill.config.fields import Config
from megadistill.config.inference import ChatModelConfig, ServedConfig
from megadistill.config.loading import unknown_kind
from megadistill.config.rows import Location
from megadistill.data.readers.files import files_of
from megadistill.inference.model_checks import check_model
from megadistill.models.architectures.config_checks import also_comparing
from megadistill.models.architectures.transformers_checks import (
    construction_errors,
    reading_differences,
)
from megadistill.models.resolve import resolve_model
from megadistill.models.weight_checks import check_model_weights
from megadistill.recipes.pipeline.inputs.record import read_record


@also_comparing(reading_differences, construction_errors)
def problem_of(
    path: str, overrides: Sequence[str] = (), *, with_models: bool, with_endpoints: bool = False
) -> str | None:
    """Return a report of all of a config's problems, or None if it is valid.

    With `with_models`, also check the models and data that it names. With `with_endpoints`, send a
    request to each of its endpoints.
    """
    try:
        record = read_record(Path(path))
        kind = record.command if record else "run" if Path(path).is_dir() else kind_of(path)
        if Path(path).is_file() and read_tree(path).keys() == {"cluster"}:  # a site profile
            load(SiteConfig, path, overrides)
        elif kind in ("recover", "specialize"):
            _check_pipeline(path, kind, overrides, with_models=with_models)
        elif kind == "diagnose" or (kind == "run" and _is_diagnosis(path)):
            _check_diagnosis(path, overrides, with_models=with_models)
        elif kind == "fit":
            _check_fit(path, overrides, with_models=with_models)
        elif kind == "run":
            _check_run(path, overrides, with_models=with_models, with_endpoints=with_endpoints)
        else:
            config = load(KINDS[kind], path, overrides)
            if problems := _work_problems(config, with_models, with_endpoints):
                raise ConfigError.listing(path, [*dict.fromkeys(problems)])
    except ValueError as error:
        text = str(error)
        return text if text.startswith(path) else f"{path}: {text}"
    return None


def _check_run(
    path: str, overrides: Sequence[str], *, with_models: bool, with_endpoints: bool
) -> None:
    """Run the preflight checks, and then try what `submit` leaves to the job itself."""
    config, run = load_run(path, overrides)
    check = partial(check_run, path, overrides, models=with_models, prompts=with_models)
    problems = collect_problems([check])
    if not run.has_done(config):
        if config.algorithm.rewarded_pools and not problems:
            from megadistill.trainer.rewards.trial import trial_problems

            problems += trial_problems(config, needs_packages=with_models)
        problems += _endpoint_problems(config) if with_endpoints else []
    if problems:
        raise ConfigError.listing(path, problems)


def _work_problems(config: Config, with_models: bool, with_endpoints: bool) -> list[str]:
    """Return the problems of a campaign, study, evaluation, refinement or preparation."""
    problems = collect_problems(_stage_checks(config, with_endpoints))
    if isinstance(config, StudyConfig) and not problems:
        from megadistill.evaluate.study.work import check_trade

        problems = collect_problems([partial(check_trade, config)])
    if isinstance(config, EvaluateConfig):
        problems += [*_unknown_benchmarks(config), *extension_problems(config)]
    # An evaluation's inputs cannot be opened without its benchmarks.
    if with_models and not (isinstance(config, EvaluateConfig) and problems):
        problems += collect_problems(_input_checks(config))
    return problems + (_endpoint_problems(config) if with_endpoints else [])


def _unknown_benchmarks(config: EvaluateConfig) -> Iterator[str]:
    from megadistill.evaluate.benchmarks import BENCHMARKS, MEASURED

    for name, settings in config.benchmarks.items():
        kind = settings.resolved_kind(name)
        if isinstance(kind, str) and kind not in BENCHMARKS | MEASURED:
            yield unknown_kind(f"benchmarks.{name}", kind, [*BENCHMARKS, "custom"])


def _endpoint_problems(config: Config) -> list[str]:
    from megadistill.commands.api.endpoints import endpoint_checks

    return collect_problems(endpoint_checks(config))


def _check_pipeline(path: str, kind: str, overrides: Sequence[str], *, with_models: bool) -> None:
    from megadistill.recipes.pipeline.inputs.checks import input_problems
    from megadistill.recipes.pipeline.inputs.request import PipelineRequest, pipeline_config

    config_class = RecoverConfig if kind == "recover" else SpecializeConfig
    request = PipelineRequest(target=path, overrides=overrides)
    config = pipeline_config(config_class, request, download=False)
    if with_models and (problems := input_problems(config, download=False)):
        raise ConfigError.listing(path, problems)


def _is_diagnosis(path: str) -> bool:
    file = Path(path) / "config.yaml"
    return file.is_file() and kind_of(file) == "diagnose"


def _check_diagnosis(path: str, overrides: Sequence[str], *, with_models: bool) -> None:
    from megadistill.commands.api.diagnosis import diagnose_config
    from megadistill.recipes.diagnose.running import model_problems, probe_problems
    from megadistill.recipes.pipeline.inputs.prompting import as_trained
    from megadistill.recipes.pipeline.inputs.request import PipelineRequest

    config = diagnose_config(PipelineRequest(target=path, overrides=overrides))
    problems = probe_problems(config)
    problems += model_problems(config, download=False, as_trained=as_trained) if with_models else []
    if problems:
        raise ConfigError.listing(path, problems)


def _check_fit(path: str, overrides: Sequence[str], *, with_models: bool) -> None:
    from megadistill.commands.api.fitting import fit_config, with_inputs

    # Any number will do for `gpus`, whose default is to ask the machine.
    config = fit_config([path], (), {} if "gpus" in read_tree(path) else {"gpus": 0}, overrides)
    if with_models:
        from megadistill.recipes.fit.checks import check_inputs

        check_inputs(with_inputs(config, download=False), download=False)


def _input_checks(config: Config) -> Iterator[Check]:
    """Yield checks that open the models and data of an evaluation, refinement or preparation."""
    from megadistill.evaluate import requirements
    from megadistill.prepare import files

    match config:
        case EvaluateConfig():
            yield from _served_model_checks("systems", config.systems)
            yield from _served_model_checks("models", config.models)
            yield from _measured_model_checks(config)
            yield lambda: requirements.check(requirements.without_missing(config))
        case RefineConfig():
            from megadistill.prepare.refine.meaning import checker_of

            yield partial(checker_of, config, download=False)
            yield partial(files_of, Location("data", config.input.path), key="input.path")
            yield partial(_open_model, "rewrite.model", config.rewrite.model)
            yield from _served_model_checks("models", config.models)
        case PrepareConfig():
            yield from (
                partial(files.files_of, source) for source in config.recipe.sources.values()
            )
            if config.tokenizer is not None:
                yield partial(_open_tokenizer, config.tokenizer)
        case PromptsConfig():
            yield partial(_check_prompts, config)
        case QuestionsConfig():
            from megadistill.prepare.documents.entailment import has_checker
            from megadistill.prepare.documents.pipeline import preview_questions

            yield partial(_open_model, "model.path", config.model.path)
            if config.checker is not None:
                yield partial(has_checker, config.checker, download=False)
            yield partial(preview_questions, config)


def _stage_checks(config: Config, with_endpoints: bool) -> Iterator[Check]:
    """Yield checks of the configs of a campaign's stages, or of a study's runs.

    Only the first task of an array is checked, and only the first seed of a study.
    """
    if isinstance(config, StudyConfig):
        from megadistill.evaluate.study.work import campaign_of

        config = campaign_of(config.model_copy(update={"seeds": config.seeds[:1]}))
    if isinstance(config, CampaignConfig):
        for name, stage in config.stages.items():
            if stage.config is not None:
                yield partial(_check_stage, name, stage, with_endpoints)


def _check_stage(name: str, stage: StageConfig, with_endpoints: bool) -> None:
    with TemporaryDirectory() as directory:
        file = stage.config_name
        if isinstance(stage.config, dict):  # The stage's command also gets them as a file.
            file = f"{directory}/{name}.yaml"
            Path(file).write_text(write_yaml(stage.config), encoding="utf-8")
        overrides = work_overrides(stage)
        problem = problem_of(file, overrides, with_models=False, with_endpoints=with_endpoints)
    if problem:
        raise ValueError(f"stages.{name}: {problem.replace(file, stage.config_name)}")


def _served_model_checks(section: str, models: Mapping[str, ChatModelConfig]) -> Iterator[Check]:
    for name, model in models.items():
        if isinstance(model, ServedConfig):
            yield partial(_open_model, f"{section}.{name}.path", model.path)


def _measured_model_checks(config: EvaluateConfig) -> Iterator[Check]:
    """Yield checks of the models that held-out metrics load themselves, without vLLM."""
    teachers = {one.teacher for one in config.heldout_metrics.values() if one.kind != "nll"}
    models = {f"systems.{name}": model for name, model in config.systems.items()}
    models |= {f"models.{name}": model for name, model in config.models.items() if name in teachers}
    for key, model in models.items():
        if config.heldout_metrics and isinstance(model, ServedConfig):
            yield partial(_open_model, f"{key}.path", model.path, check_model_weights)


def _check_prompts(config: PromptsConfig) -> None:
    from megadistill.prepare.magpie import check_inputs

    for key, model in config.models.items():
        _open_model(f"{key}.path", model.path)  # unlike `check_inputs`, this downloads nothing
    check_inputs(config)


def _open_tokenizer(model: str) -> None:
    """Check the tokenizer of a preparation, which does not need the model's weights."""
    from megadistill.data.tokens.tokenizer_files import check_chat_template, read_vocabulary
    from megadistill.prepare.files import tokenizer_directory

    directory = tokenizer_directory(model)
    try:
        read_vocabulary(directory)
        check_chat_template(directory)
    except ValueError as error:
        raise ValueError(f"tokenizer: {error}") from None


def _open_model(key: str, path: str, check: Callable[[Path], object] = check_model) -> None:
    directory = resolve_model(path, key=key, download=False)
    try:
        check(directory)
    except ValueError as error:
        raise ValueError(f"{key}: {error}") from None
