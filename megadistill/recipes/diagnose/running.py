"""Starts or resumes a diagnosis in its output directory."""

import logging
import shutil
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.extensions import extension_problems
from megadistill.common.utils.user_files import contents
from megadistill.config import ConfigError, dump, first_day, kind_of
from megadistill.config.diagnose import DiagnosisConfig
from megadistill.config.inference import ServedConfig
from megadistill.config.work import LimitsConfig
from megadistill.data.tokens.tokenizer_files import DEFAULT, MissingTemplateError, chat_templates
from megadistill.evaluate.abilities import ABILITIES
from megadistill.inference.model_checks import check_model
from megadistill.launch.allowed_paths import check_root
from megadistill.launch.node_checks import count_gpus
from megadistill.launch.runtime.processes import say
from megadistill.launch.workflow.ownership import sole_writer
from megadistill.launch.workflow.records import LOCK
from megadistill.launch.workflow.staged_work import StagedWork
from megadistill.migrations.files.migration import migrate
from megadistill.migrations.files.stored_reading import rules_as_begun
from megadistill.migrations.settings.formats import check_format
from megadistill.models.resolve import resolve_model
from megadistill.models.weights.lineage import base_warnings, chat_notes, template_advice
from megadistill.models.weights.same_weights import is_unchanged, unchanged_problem
from megadistill.recipes.checks.conversations.items import system_prompt_of
from megadistill.recipes.checks.conversations.scope_hints import NO_SYSTEM_PROMPT, scope_hint
from megadistill.recipes.diagnose import report
from megadistill.recipes.diagnose.comparison import compare
from megadistill.recipes.diagnose.conversation_table import compare_conversations
from megadistill.recipes.diagnose.conversing import DomainRows, add_conversations, context_for
from megadistill.recipes.diagnose.models import DEFAULT_POSITIONS, max_positions, plan_engines
from megadistill.recipes.diagnose.results import Diagnosis, read_scores
from megadistill.recipes.diagnose.suite import ProbeSuite

log = logging.getLogger(__name__)

COMMAND = "diagnose"
CONFIG_FILE = "config.yaml"
STAGE = "probes"
MODELS = 2


def run_diagnosis(
    config: DiagnosisConfig,
    *,
    wait: bool = False,
    read_domain: Callable[[DiagnosisConfig], DomainRows | None] = lambda _: None,
    as_trained: Callable[[DiagnosisConfig], DiagnosisConfig] = lambda config: config,
) -> Diagnosis | None:
    """Probe both models, unless their answers are stored, and write the report.

    The config's paths must be absolute. Returns None if the work continues in Slurm jobs. Raises
    `ValueError` for bad input, and if a shard fails. `read_domain` holds out the rows of
    `config.domain`, once the models have passed their checks. Before that, `as_trained` gives the
    model its prompt format, and the rows their system prompt.
    """
    root = config.root
    check_root("--output", root)
    is_empty = root.is_dir() and all(entry == root / LOCK for entry in contents(root))
    if root.exists() and not (is_empty or is_diagnosis(root)):
        raise ValueError(
            f"--output: {root} exists, and `{COMMAND}` did not write it. Choose a new or empty "
            "directory."
        )
    check_format(root)
    work = work_of(config)
    # The job that writes the report may be in a container without Slurm's commands.
    problems = [] if work.driver.is_continuing else list(_machine_problems(config))
    problems += probe_problems(config)
    # A typo must not wait for a download.
    if problems := problems or model_problems(config, as_trained=as_trained):
        raise ConfigError.listing(f"cannot {COMMAND}", problems)
    date = config.date or first_day(root / CONFIG_FILE, "date")
    config = rules_as_begun(config.model_copy(update={"date": date}), root)
    prompted = as_trained(config)
    domain = read_domain(prompted)
    for note in _scope_notes(config, domain):
        log.warning("%s", note)
    with sole_writer(root):
        migrate(root)
        write_atomic(root / CONFIG_FILE, dump(config))
        return _run(work, config, prompted, domain, wait=wait)


def work_of(config: DiagnosisConfig) -> StagedWork:
    """Return the work without its stages. Under Slurm, each shard is a job."""
    return StagedWork(
        name=config.root.name,
        root=config.root,
        command=(COMMAND, str(config.root)),
        limits=LimitsConfig(concurrency=MODELS),
        cluster=config.cluster if config.slurm else None,
        is_new=not config.root.exists(),
    )


def is_diagnosis(directory: Path) -> bool:
    """Return whether `diagnose` wrote a directory."""
    file = directory / CONFIG_FILE
    return file.is_file() and (directory / "stages").is_dir() and kind_of(file) == COMMAND


def probe_problems(config: DiagnosisConfig) -> list[str]:
    """Check the names of the abilities, and load and try the user's probes."""
    if problems := extension_problems(config):
        return problems
    try:
        first_items = config.model_copy(update={"items": 1})
        ProbeSuite.of(first_items, gpu=config.on_gpu, positions=DEFAULT_POSITIONS)
    except ValueError as error:
        return [str(error)]
    return []


def model_problems(
    config: DiagnosisConfig,
    *,
    download: bool = True,
    as_trained: Callable[[DiagnosisConfig], DiagnosisConfig] = lambda config: config,
) -> list[str]:
    """Check that both models can be prompted, and download those that are on the Hub."""
    problems = []
    for flag, name in (("MODEL", config.model), ("--base", config.base)):
        try:
            directory = resolve_model(name, key=flag, download=download)
            if flag == "MODEL" and DEFAULT not in chat_templates(directory):
                directory = resolve_model(as_trained(config).model)
            check_model(directory)
        except MissingTemplateError as error:
            problems.append(f"{flag}: {template_advice(error, is_base=flag == '--base')}")
        except ValueError as error:
            problems.append(f"{flag}: {str(error).removeprefix(f'{flag}: ')}")
    problems = problems or _pair_problems(config)
    for note in () if problems else _model_notes(config):
        log.warning("%s", note)
    return problems


def _pair_problems(config: DiagnosisConfig) -> list[str]:
    """Reject a copy of the base model. Naming one model twice remains a way to run a control."""
    base, model = (resolve_model(name, download=False) for name in (config.base, config.model))
    if model.samefile(base) or not is_unchanged(model, base):
        return []
    return [f"MODEL: {unchanged_problem(config.model, f'--base {config.base}')}"]


def _model_notes(config: DiagnosisConfig) -> tuple[str, ...]:
    base, model = (resolve_model(name, download=False) for name in (config.base, config.model))
    name = "the fine-tuned model"
    return (*base_warnings(base, {name: model}), *chat_notes(name, model, base))


def _scope_notes(config: DiagnosisConfig, domain: DomainRows | None) -> tuple[str, ...]:
    """Return any doubt about the scope. Raises `ValueError` if the rows do not allow it."""
    rows = domain.rows if domain else ()
    if config.scope == "system_prompt" and not any(map(system_prompt_of, rows)):
        raise ValueError(NO_SYSTEM_PROMPT)
    return (hint,) if (hint := scope_hint(rows, config)) else ()


def _machine_problems(config: DiagnosisConfig) -> Iterator[str]:
    gpus = config.cluster.gpus_per_node
    if config.slurm and shutil.which("sbatch") is None:
        yield "The settings ask for Slurm, but sbatch was not found. Add --local to run here."
    if gpus and not config.slurm and count_gpus() < gpus:
        yield (
            f"--gpus: found {gpus}, but this machine has {count_gpus()}. Lower it, or add "
            "--nodes 1 to submit Slurm jobs."
        )
    if config.engine and config.engine.tp > max(gpus, 1):
        yield f"engine.tp: found {config.engine.tp}, but --gpus is {gpus}"


def _run(
    work: StagedWork,
    config: DiagnosisConfig,
    prompted: DiagnosisConfig,
    domain: DomainRows | None,
    *,
    wait: bool,
) -> Diagnosis | None:
    probed = config
    if config.abilities is None:
        names = [name for name in ABILITIES if name not in config.unprobed]
        probed = config.model_copy(update={"abilities": names})
    suite = ProbeSuite.of(probed, gpu=config.on_gpu, positions=max_positions(config.base))
    models = {"base": config.base, "model": prompted.model}
    context = max(suite.context, context_for(prompted, domain) if domain else 0)
    most = 1 if config.slurm else MODELS
    engine, count = plan_engines(
        [*models.values()], context, config.cluster, slurm=config.slurm, most=most
    )
    engine = config.engine or engine
    if not config.slurm:
        work = replace(work, limits=LimitsConfig(concurrency=count))
    # A script must not take the last model's results for this one's.
    for name in (report.RESULTS_FILE, report.PAGE_FILE, report.ANSWERS_FILE):
        (config.root / name).unlink(missing_ok=True)
    read_chats = add_conversations(work, prompted, domain, engine) if domain else dict
    shards = [
        suite.shard(name, ServedConfig(path=path, max_model_len=suite.context, engine=engine))
        for name, path in models.items()
        if suite.probes
    ]
    probes = work.stage(STAGE, shards)
    results: list[Diagnosis] = []

    def finish() -> str:
        for stage in work.stages:
            stage.check()
        base, model = [*map(read_scores, probes.outputs)] or [{}, {}]
        caveats = _model_notes(config) + _scope_notes(config, domain)
        diagnosis = replace(compare(base, model), caveats=caveats)
        chats = read_chats()
        if domain is not None:
            table = compare_conversations(chats, "model", has_references=domain.has_answers)
            diagnosis = replace(diagnosis, conversations=table)
        report.write_report(config, diagnosis, base, model, chats)
        results.append(diagnosis)
        return ""

    if hint := work.run(finish, wait=wait):
        say(hint)
    return results[0] if results else None
