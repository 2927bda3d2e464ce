"""`diagnose`, which shows the abilities that a fine-tuned model has lost."""

import os
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from megadistill.config import DiagnosisConfig, parse, read_tree, resolve_path
from megadistill.config.intent import ScopeName
from megadistill.config.loading import FILES, Overrides
from megadistill.config.pipelines import RecoverConfig
from megadistill.data.readers.paths import DOCUMENTS_ADVICE
from megadistill.launch.runtime.processes import say
from megadistill.models.tokenizers import load_tokenizer
from megadistill.recipes.checks.conversations.items import read_rows
from megadistill.recipes.diagnose.conversing import DomainRows
from megadistill.recipes.diagnose.results import Diagnosis as Diagnosis
from megadistill.recipes.diagnose.running import CONFIG_FILE, is_diagnosis, run_diagnosis
from megadistill.recipes.pipeline.inputs.base_model import (
    absolute_model,
    named_base,
    with_adapter_base,
)
from megadistill.recipes.pipeline.inputs.domain import FEW_ROWS, prepare_domain
from megadistill.recipes.pipeline.inputs.domain_documents import (
    reject_documents,
)
from megadistill.recipes.pipeline.inputs.prompting import as_trained, format_setting
from megadistill.recipes.pipeline.inputs.request import (
    ClusterOptions,
    PathLike,
    PipelineRequest,
    default_name,
    file_source,
    make_sources_absolute,
    metric_settings,
    placed,
    require_domain,
    set_key,
)


def diagnose(  # noqa: PLR0913 - each is an option of the command
    model: PathLike,
    *,
    base: PathLike | None = None,
    domain: PathLike | None = None,
    domain_test: PathLike | None = None,
    metric: str | None = None,
    pattern: str | None = None,
    system_prompt: str | None = None,
    prompt_format: PathLike | None = None,
    output: PathLike | None = None,
    items: int | None = None,
    abilities: Sequence[str] | None = None,
    probes: Sequence[str] = (),
    scope: ScopeName | None = None,
    changed_abilities: Sequence[str] | None = None,
    seed: int | None = None,
    nodes: int | None = None,
    gpus: int | None = None,
    cluster: PathLike | None = None,
    local: bool = False,
    wait: bool = False,
    overrides: Overrides = (),
) -> Diagnosis | None:
    """Compare a model's abilities with its base model's, like `megadistill diagnose`.

    Calling it again resumes the work, and reuses the answers of unchanged models. The arguments
    that are not listed here are those of `recover`.

    Args:
        model: The fine-tuned model or adapter. It may also be a YAML config, or the output
            directory of an earlier call.
        domain: A file of rows from the model's domain, to check it in conversations too.
        output: The directory of all results. The default is `runs/diagnose_NAME`.
        items: Items per probe. The default is 24 on CPUs and 240 on GPUs.
        abilities: The names of the built-in abilities to probe. The default is all of them.
        probes: Your own probes, each as `package.module:name`.
        seed: The random seed of the items.

    Returns:
        The result for each ability, or None if the work continues in Slurm jobs.

    Raises:
        ValueError: An input is invalid, or a model could not be probed.
    """
    request = PipelineRequest(
        target=model,
        settings={"base": base, "output": output, "items": items, "seed": seed}
        | {"system_prompt": system_prompt, "prompt_format": prompt_format}
        | {"scope": scope, "changed_abilities": changed_abilities}
        | domain_settings(domain, domain_test, metric, pattern),
        placement=ClusterOptions(nodes=nodes, gpus=gpus, profile=cluster, local=local),
        overrides=overrides,
    )
    config = diagnose_config(request, abilities, probes)
    return run(config, wait=wait)


def run(config: DiagnosisConfig, *, wait: bool = False) -> Diagnosis | None:
    """Run or resume the diagnosis of a complete config."""
    require_prompts(config)
    return run_diagnosis(config, wait=wait, read_domain=read_domain, as_trained=as_trained)


def require_prompts(config: DiagnosisConfig) -> None:
    """Raise `ValueError` if the domain consists of documents."""
    if config.domain is None:
        return
    if config.domain.documents is not None:
        raise ValueError(f"domain.documents: `diagnose` needs prompts. {DOCUMENTS_ADVICE}")
    for key, source in (("source", config.domain.source), ("test", config.domain.test)):
        if source is not None:
            reject_documents(source, f"domain.{key}", config.prompt_format)


def domain_settings(
    source: PathLike | None, test: PathLike | None, metric: str | None, pattern: str | None
) -> dict[str, object]:
    """Return the values of the domain's options by config key."""
    return {
        "domain.source": file_source(source),
        "domain.test": file_source(test),
        "domain.metric": metric_settings(metric, pattern),
    }


def read_domain(config: DiagnosisConfig) -> DomainRows | None:
    """Read the rows and choose the metric of `recover`'s final test. Raises `ValueError`."""
    if config.domain is None:
        return None
    with tempfile.TemporaryDirectory() as directory:
        domain = prepare_domain(
            config.domain,
            load_tokenizer(config.model),
            Path(directory),
            enable_thinking=config.enable_thinking,
            wanted_rows=FEW_ROWS,
        )
        rows = read_rows(domain.test.path)
    return DomainRows(
        rows=rows,
        has_answers=domain.has_answers,
        metric=domain.metric,
        longest_prompt=domain.prompt_tokens.longest,
        long_answer=domain.answer_tokens.p95,
    )


def diagnose_config(
    request: PipelineRequest, abilities: Sequence[str] | None = None, probes: Sequence[str] = ()
) -> DiagnosisConfig:
    """Build a config with absolute paths, and fill in its base model and output directory.

    Raises `ValueError`.
    """
    target = os.fspath(request.target)
    tree = _first_tree(target)
    for key, value in request.settings.items():
        if value is not None:
            set_key(tree, key, os.fspath(value) if isinstance(value, os.PathLike) else value)
    if abilities is not None:
        tree["abilities"] = _listed(abilities)
    if probes:
        tree["probes"] = _with_probes(tree.get("probes") or {}, _listed(probes))
    tree = placed(tree, request)
    require_domain(RecoverConfig, tree)
    heading = target if target.endswith(FILES) else "cannot diagnose"
    config = parse(DiagnosisConfig, {"base": "", "output": ""} | tree, heading)
    model = absolute_model(config.model)
    base = absolute_model(config.base)
    if "base" not in tree:
        try:
            base, _ = named_base(model, only_served=True)
        except ValueError as error:
            raise ValueError(str(error).replace("SPECIALIST:", "MODEL:", 1)) from None
        say(f"Using {base} as the base model, since the model names it. Change it with --base.")
    default_output = f"runs/diagnose_{default_name({'specialist': model})}"
    output = config.output if "output" in tree else default_output
    tree = config.model_dump(mode="json")
    make_sources_absolute(tree)
    if config.prompt_format is not None:
        tree["prompt_format"] = format_setting(config.prompt_format)
    for probe in tree["probes"].values():
        if probe["path"] and Path(resolve_path(probe["path"])).exists():
            probe["path"] = _absolute(probe["path"])
    tree |= {"model": with_adapter_base(model, base), "base": base, "output": _absolute(output)}
    return parse(DiagnosisConfig, tree)


def _first_tree(target: str) -> dict[str, Any]:
    """Return the settings that the command's first argument stands for."""
    path = Path(resolve_path(target))
    if is_diagnosis(path):
        path /= CONFIG_FILE
    elif path.is_dir() or not target.endswith(FILES):
        return {"model": target}
    tree = read_tree(path)
    is_stored = path.name == CONFIG_FILE and is_diagnosis(path.parent)
    return tree | {"output": str(path.parent)} if is_stored else tree


def _with_probes(known: dict[str, Any], import_paths: Sequence[str]) -> dict[str, Any]:
    """Add probes, each under its object's name in lower case."""
    probes = dict(known)
    for path in import_paths:
        name = path.replace(":", ".").rpartition(".")[2].lower()
        other = probes.setdefault(name, {"import_path": path}).get("import_path")
        if other != path:
            raise ValueError(
                f"--probe: {path} and {other} would both be called {name}. Name one yourself, "
                f"with probes.NAME.import_path={path}."
            )
    return probes


def _listed(names: Sequence[str]) -> list[str]:
    """Accept a single string, and names that are separated by commas."""
    return (names if isinstance(names, str) else ",".join(names)).replace(",", " ").split()


def _absolute(path: str) -> str:
    return os.path.abspath(resolve_path(path))  # noqa: PTH100 - keeps symbolic links
