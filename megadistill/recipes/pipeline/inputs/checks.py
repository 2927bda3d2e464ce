"""Checks a pipeline's models, data and machine before any work, in terms of its command line."""

import importlib.util
import shutil
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

from megadistill.common.locate import locate
from megadistill.config.data import FileSource, Source
from megadistill.config.pipelines import PipelineConfig, RecoverConfig
from megadistill.data.readers.files import files_of
from megadistill.data.records import trainable_turns
from megadistill.data.source_settings import INSPECTED_ROWS
from megadistill.data.sources import for_split
from megadistill.data.tokens.tokenizer_files import (
    DEFAULT,
    MissingTemplateError,
    chat_templates,
    end_token,
)
from megadistill.inference.model_checks import check_model
from megadistill.launch.node_checks import count_gpus
from megadistill.launch.runtime.processes import say
from megadistill.models.resolve import resolve_model
from megadistill.models.weight_checks import check_before_download, check_model_weights
from megadistill.models.weights.lineage import check_related, template_advice
from megadistill.models.weights.same_weights import have_same_weights
from megadistill.prepare.documents.corpus import Corpus
from megadistill.prepare.documents.entailment import has_checker
from megadistill.recipes.fit.adapter_checks import adapter_problem
from megadistill.recipes.pipeline.inputs.domain_documents import (
    KEY,
    document_files,
    documents_domain,
    reject_documents,
)
from megadistill.recipes.pipeline.inputs.domain_sources import (
    describe_fields,
    name_of,
    read_records,
    with_fields,
    with_fields_of,
)
from megadistill.recipes.pipeline.inputs.prompting import choose_prompting
from megadistill.recipes.pipeline.inputs.record import models_of, sources_of
from megadistill.recipes.pipeline.inputs.tokenizer_checks import (
    tokenizer_notes,
    tokenizer_problems,
)
from megadistill.trainer.planning.gpus import local_gpu, requested_gpu

IFEVAL_MODULES = ("eval_framework", "langdetect", "nltk", "punkt")
TRAINED = ("base", "specialist")
"""The models that a trainer loads."""
RECOVER_FLAGS = {
    "specialist": "SPECIALIST",
    "base": "--base",
    "domain.source": "--domain",
    "domain.test": "--domain-test",
    "mixed_use.rewriter": "mixed_use.rewriter",
    "domain.documents.writer": "domain.documents.writer",
    "general": "--general",
}
SPECIALIZE_FLAGS = {
    "base": "BASE",
    "rewriter": "--rewriter",
    "fuser": "--fuser",
    "domain.source": "--data",
    "domain.test": "--test",
    "mixed_use.rewriter": "mixed_use.rewriter",
    "domain.documents.writer": "domain.documents.writer",
    "general": "--general",
}
"""The argument that sets each config key."""


def input_problems(config: PipelineConfig, *, download: bool = True) -> list[str]:
    """Check the models and the data, and download what is on the Hub."""
    flags = _flags_of(config)
    problems: list[str] = []
    for key, source in sources_of(config).items():
        try:
            if not document_files(config, key):
                files_of(source.location, key=flags[key], download=download)
            _check_rows(config, key, source)
        except ValueError as error:
            problems.append(_flag_problem(flags[key], error))
    directories: dict[str, Path] = {}
    for key, name in models_of(config).items():
        flag = flags.get(key, key)
        try:
            if key in TRAINED:
                check_before_download(name, flag, download=download)
            directory = resolve_model(name, key=flag, download=download)
            if key == "specialist" and DEFAULT not in chat_templates(directory) and not problems:
                assert isinstance(config, RecoverConfig)
                directory = resolve_model(choose_prompting(config).model(name))
            _check_model(key, directory)
            directories[key] = directory
        except ValueError as error:
            problems.append(_flag_problem(flag, error))
    problems += _checker_problems(config, download=download)
    if directories.keys() >= {"base", "specialist"}:
        assert isinstance(config, RecoverConfig)
        problems += _pair_problems(config, directories["base"], directories["specialist"])
    for note in () if problems else tokenizer_notes(config):
        say(note)
    return problems


def locate_models(config: PipelineConfig) -> None:
    """Raise `ValueError`, with the argument's name, if a model cannot be found."""
    for key, name in models_of(config).items():
        locate("model", name, key=_flags_of(config).get(key, key))


def machine_problems(config: PipelineConfig) -> Iterator[str]:
    """Check that this machine has the GPUs, the Slurm commands and the packages that are needed."""
    if config.slurm and shutil.which("sbatch") is None:
        yield (
            "--nodes, --cluster and the `cluster` settings submit Slurm jobs, but sbatch was not "
            "found. Add --local to run on this machine."
        )
    if not config.slurm and config.on_gpu and count_gpus() < config.cluster.gpus_per_node:
        yield (
            f"--gpus: found {config.cluster.gpus_per_node}, but this machine has {count_gpus()}. "
            "Lower it, or add --nodes 1 to submit Slurm jobs."
        )
    yield from gpu_problems(config)
    if config.ifeval != 0 and not all(map(importlib.util.find_spec, IFEVAL_MODULES)):
        yield (
            "ifeval: IF-Eval needs megadistill's `eval` extra. Install it, or add ifeval=0 to the "
            "command to skip IF-Eval."
        )


def gpu_problems(config: PipelineConfig) -> Iterator[str]:
    """Check that the GPUs have the number formats that are needed."""
    if not config.on_gpu:
        return
    gpu = (requested_gpu if config.slurm else local_gpu)(config.cluster)
    if not gpu.has_bf16:
        yield (
            f"--gpus: {gpu.name} has no bf16, which needs a GPU of the Ampere generation or a "
            "later one. Use other GPUs, or pass --gpus 0."
        )
    elif config.fp8 and not gpu.may_have_fp8:
        yield (
            f"--fp8: needs GPUs of the Hopper generation or a later one, but found {gpu.name}. Use "
            "other GPUs, or add fp8=null."
        )


def adapter_problems(config: PipelineConfig) -> list[str]:
    """Check that the models allow an adapter, if one is asked for."""
    if not isinstance(config, RecoverConfig) or config.adapter_rank is None:
        return []
    return list(filter(None, [adapter_problem(config.specialist, config.base)]))


def _checker_problems(config: PipelineConfig, *, download: bool) -> Iterator[str]:
    if (domain := documents_domain(config)) and domain.documents and domain.documents.checker:
        from megadistill.prepare.documents.pipeline import lacked_checker  # noqa: PLC0415 - slow import

        may_lack = lacked_checker(config.root / "runs" / "questions")
        try:
            has_checker(
                domain.documents.checker, f"{KEY}checker", download=download, may_lack=may_lack
            )
        except ValueError as error:
            yield str(error)


def _flags_of(config: PipelineConfig) -> dict[str, str]:
    return RECOVER_FLAGS if isinstance(config, RecoverConfig) else SPECIALIZE_FLAGS


def _flag_problem(flag: str, error: ValueError) -> str:
    return f"{flag}: {str(error).removeprefix(f'{flag}: ')}"


def _check_rows(config: PipelineConfig, key: str, source: Source) -> None:
    """Read a source's first rows. The split, which comes next, reads all of them."""
    domain = documents_domain(config)
    if domain and domain.documents and key == "domain.source":
        Corpus.read(source, domain.documents, KEY, config.root / "runs" / "questions")
        return
    if domain and key == "domain.test":
        source = for_split(source, "test")
        reject_documents(source, key)
    if key == "domain.test" and not domain:
        named = with_fields_of(source, sources_of(config)["domain.source"], key)
    else:
        named = with_fields(source, key, answers=key != "general")
    records = list(islice(read_records(named, key, warn=False), INSPECTED_ROWS))
    if key == "domain.source" and isinstance(named, FileSource) and named.answer:
        say(describe_fields(named))
    needs_answers = key != "general" and not isinstance(config, RecoverConfig)
    if needs_answers and not any(trainable_turns(record.conversation) for record in records):
        raise ValueError(
            f"the first {len(records)} rows of {name_of(source)} have no answers. If a field holds "
            f"them, add {key}.answer=FIELD to the command."
        )


def _check_model(key: str, directory: Path) -> None:
    if key not in TRAINED:  # Only vLLM loads it, which supports more models than training does.
        check_model(directory)
        return
    check_model_weights(directory)
    try:
        check_model(directory)
    except MissingTemplateError as error:
        raise ValueError(template_advice(error, is_base=key == "base")) from None
    if end_token(directory) == "":
        raise ValueError(
            f"{directory}: its tokenizer has no end token. Set eos_token in tokenizer_config.json."
        )


def _pair_problems(config: RecoverConfig, base: Path, specialist: Path) -> Iterator[str]:
    """Check that the base can teach the specialist and be merged with it, and differs from it."""
    if have_same_weights(base, specialist):
        yield (
            f"--base: {base} has the same weights as the specialist, so there is nothing to "
            "recover. Name the model that the specialist was fine-tuned from. If it was trained "
            "with LoRA, pass the adapter's directory as the specialist."
        )
    if config.merges:
        advice = "Name the model that was fine-tuned, or leave out --method and `start`."
        try:
            check_related([specialist, base], advice)
        except ValueError as error:
            yield f"--base: {error}"
    yield from tokenizer_problems(base, specialist)
