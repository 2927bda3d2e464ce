"""`fit`, which merges specialists with their base model in closed form."""

import logging
import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any

from megadistill.common.locate import locate
from megadistill.common.utils.tokenizer_location import has_tokenizer
from megadistill.config import FitConfig, parse, read_tree
from megadistill.config.data import FileSource, PoolConfig
from megadistill.config.domain import DomainConfig
from megadistill.config.fit import SpecialistConfig
from megadistill.config.intent import ScopeName
from megadistill.config.loading import FILES, Overrides, apply_overrides, override_strings
from megadistill.config.pipelines import RecoverConfig
from megadistill.data.readers.files import files_of
from megadistill.data.records import last_question
from megadistill.data.sources import read_pool
from megadistill.launch.node_checks import count_gpus
from megadistill.migrations.directories.format_4_fits import as_begun
from megadistill.migrations.files.stored_reading import rules_as_begun
from megadistill.models.resolve import resolve_model
from megadistill.recipes.checks.conversations.items import row_of
from megadistill.recipes.checks.conversations.scope_hints import scope_hint
from megadistill.recipes.checks.conversations.voice import VOICE_ROWS
from megadistill.recipes.fit.calibration import PromptSurvey, survey_prompts
from megadistill.recipes.fit.summary import FitSummary as FitSummary
from megadistill.recipes.pipeline.inputs.base_model import absolute_model, with_adapter_base
from megadistill.recipes.pipeline.inputs.domain_sources import with_absolute_path, with_fields
from megadistill.recipes.pipeline.inputs.prompting import choose_prompting
from megadistill.recipes.pipeline.inputs.reference_checks import check_references
from megadistill.recipes.pipeline.inputs.request import PathLike, file_source

log = logging.getLogger(__name__)

Paths = PathLike | Sequence[PathLike]
Tree = dict[str, Any]

DOMAIN_PREFIX = "domain."
"""The start of the overrides that apply to the `domain` of every specialist."""


def fit(  # noqa: PLR0913 - each is an option of the command
    specialist: Paths,
    target: PathLike | None = None,
    *,
    base: PathLike | None = None,
    domain: Paths = (),
    general: PathLike | None = None,
    general_weight: float | None = None,
    tokens: int | None = None,
    answer_tokens: int | None = None,
    rounds: int | None = None,
    system_prompts: Sequence[str] = (),
    prompt_format: PathLike | None = None,
    adapter_rank: int | None = None,
    gpus: int | None = None,
    scope: ScopeName | None = None,
    changed_abilities: Sequence[str] | None = None,
    seed: int | None = None,
    overrides: Overrides = (),
) -> FitSummary:
    """Merge specialists with their base model without training, like `megadistill fit`.

    If it is interrupted, calling it again resumes it. Progress goes to the logger
    `megadistill.recipes.fit` at the level INFO. With several GPUs it spawns processes, so a script
    must call it under `if __name__ == "__main__":`.

    Args:
        specialist: A fine-tuned model or adapter, a list of them, or a YAML config of a fit.
        target: The directory to write. It must not exist yet.
        base: The model that the specialists were fine-tuned from.
        domain: A file of rows from each specialist's domain, in the same order.
        general: A file of your own general prompts, which are used beside the packaged ones.
        general_weight: The weight of general ability, relative to all domains together. The
            default is 1.
        tokens: Calibration tokens per model in the first round.
        answer_tokens: Tokens that are read of each answer.
        rounds: The number of fits. Each after the first adds the prompts that the last one gets
            wrong. The default is 2.
        system_prompts: System prompts that the model will be used with.
        prompt_format: The format that the first specialist was trained on, as in `recover`.
        adapter_rank: Also write a PEFT LoRA adapter of this rank to `target/adapter`.
        gpus: GPUs per node, or 0 for the CPU. The default is all of this machine's.
        scope: The replies that the fine-tune is meant to change, as in `recover`.
        changed_abilities: The abilities that were changed on purpose.
        seed: The random seed for choosing rows and sampling answers.
        overrides: Other settings, as a dict of dotted keys or a list of `KEY=VALUE` strings and
            YAML files. A key such as `domain.answer` applies to the file of every specialist.

    Returns:
        The directories of the model and any adapter, the fit's rows, and its fallbacks.

    Raises:
        ValueError: An input is invalid, or the answers could not be sampled.
    """
    settings = {
        "target": None if target is None else os.fspath(target),
        "base": None if base is None else os.fspath(base),
        "general": file_source(general),
        "general_weight": general_weight,
        "tokens": tokens,
        "answer_tokens": answer_tokens,
        "rounds": rounds,
        "system_prompts": _listed(system_prompts) or None,
        "prompt_format": None if prompt_format is None else os.fspath(prompt_format),
        "adapter_rank": adapter_rank,
        "gpus": gpus,
        "scope": scope,
        "changed_abilities": changed_abilities,
        "seed": seed,
    }
    return run(fit_config(_listed(specialist), _listed(domain), settings, overrides))


def fit_config(
    specialists: Sequence[str], domains: Sequence[str], settings: Tree, overrides: Overrides = ()
) -> FitConfig:
    """Build the config of a fit without opening its models or data. Raises `ValueError`.

    `specialists` may be a single YAML file. None in `settings` stands for an option not given.
    """
    is_file = len(specialists) == 1 and specialists[0].endswith(FILES)
    if is_file and domains:
        raise ValueError(
            f"--domain: cannot be combined with {specialists[0]}, which names the rows"
        )
    tree = read_tree(specialists[0]) if is_file else _first_tree(specialists, domains)
    tree |= {key: value for key, value in settings.items() if value is not None}
    words = override_strings(overrides)
    of_domains = [word for word in words if word.startswith(DOMAIN_PREFIX)]
    tree = apply_overrides(tree, [word for word in words if word not in of_domains])
    if not is_file and "base" not in tree:
        raise ValueError("--base: missing, expected the model that was fine-tuned")
    if "gpus" not in tree:
        tree["gpus"] = count_gpus()
    source = specialists[0] if is_file else "cannot fit"
    tree = parse(FitConfig, tree, source).model_dump(mode="json")
    tree["specialists"] = [apply_overrides(one, of_domains) for one in tree["specialists"]]
    return parse(FitConfig, tree, source)


def run(config: FitConfig) -> FitSummary:
    """Run a fit, after finding the fields of its files and the base models of its adapters."""
    config = with_inputs(config)
    if hint := doubt_about_scope(config):
        log.warning("%s", hint)
    from megadistill.recipes.fit.program import run_fit  # noqa: PLC0415 - it imports torch

    return run_fit(config)


def doubt_about_scope(config: FitConfig) -> str | None:
    """Return a warning if the first specialist's first rows suggest a wider scope."""
    source = config.specialists[0].domain
    if config.returns_specialist or not isinstance(source, FileSource):
        return None
    with suppress(ValueError):  # A dry run needs no rows, and a fit reports their problems itself.
        files_of(source.location, key="domain", download=False)
        pool = PoolConfig(sources=[with_fields(source, "domain")])
        records = islice(read_pool(pool, "domain"), VOICE_ROWS)
        return scope_hint([row_of(one) for one in records if last_question(one.messages)], config)
    return None


def local_surveys(config: FitConfig) -> list[PromptSurvey]:
    """Measure the domains' prompts for a plan. Raises `ValueError` if they cannot be read locally.

    The base model's tokenizer reads them, since a specialist may be missing or need merging.
    """
    domains = []
    for one in config.specialists:
        files_of(one.domain.location, key="domain", download=False)
        domains.append(with_fields(one.domain, "domain"))
    base = resolve_model(config.base, key="base", download=False)
    if not has_tokenizer(base):
        raise ValueError(f"base: {config.base} has no tokenizer on this machine.")
    specialists = [
        one.model_copy(update={"path": str(base), "domain": domain})
        for one, domain in zip(config.specialists, domains, strict=True)
    ]
    return survey_prompts(config.model_copy(update={"specialists": specialists}))


def with_inputs(config: FitConfig, *, download: bool = True) -> FitConfig:
    """Name the fields of the files, check their references, and make the paths absolute.

    Raises `ValueError`.
    """
    config = rules_as_begun(config, Path(config.target))
    base = absolute_model(config.base)
    if not download:  # `with_adapter_base` would download a missing model.
        for key, path in config.models.items():
            locate("model", path, key=key, download=False)
    specialists = [
        one.model_copy(update={"path": with_adapter_base(absolute_model(one.path), base)})
        for one in config.specialists
    ]
    for one in specialists:
        files_of(one.domain.location, key="domain", download=download)
    config = config.model_copy(update={"base": base, "specialists": specialists})
    if download and (begun := as_begun(config)):
        return begun
    specialists = list(_as_trained(config, specialists))
    for one in specialists:
        check_references(one.domain, "domain", warn_of_fields=True)
    general = config.general and with_absolute_path(
        with_fields(config.general, "general", answers=False)
    )
    return config.model_copy(update={"specialists": specialists, "general": general})


def _as_trained(
    config: FitConfig, specialists: Sequence[SpecialistConfig]
) -> Iterator[SpecialistConfig]:
    """Give each specialist its system prompt and its prompt format, as `recover` does."""
    templates = set()
    for key, one in zip(config.models, specialists, strict=False):
        # These report a missing model or field in the terms of this command.
        locate("model", one.path, key=key)
        with_fields(one.domain, "domain")
        recovery = RecoverConfig(
            specialist=one.path,
            base=config.base,
            output=config.target,
            domain=DomainConfig(source=one.domain),
            prompt_format=config.prompt_format,
            enable_thinking=config.enable_thinking,
        )
        prompting = choose_prompting(recovery)
        for message in (*prompting.messages, *prompting.warnings):
            log.warning("%s", message.replace("--system-prompt", "domain.system_prompt=TEXT"))
        templates.add(prompting.template)
        domain = with_absolute_path(with_fields(prompting.source(one.domain), "domain"))
        yield one.model_copy(update={"path": prompting.model(one.path), "domain": domain})
    if len(templates) > 1:
        raise ValueError(
            "The specialists were trained on different prompt formats, but a fit can use only one. "
            "Fit them separately, or choose the format for all of them with --prompt-format."
        )


def _first_tree(specialists: Sequence[str], domains: Sequence[str]) -> Tree:
    if len(domains) != len(specialists):
        raise ValueError(
            f"--domain: found {len(domains)} file(s) for {len(specialists)} specialist(s), "
            "expected one for each, in the same order"
        )
    pairs = zip(specialists, domains, strict=True)
    return {"specialists": [{"path": path, "domain": file_source(file)} for path, file in pairs]}


def _listed(paths: Paths) -> list[str]:
    return [
        os.fspath(path) for path in ([paths] if isinstance(paths, str | os.PathLike) else paths)
    ]
