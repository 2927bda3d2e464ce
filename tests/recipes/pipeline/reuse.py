"""Lets the simulated pipelines of one process share the work that depends only on their inputs."""

import hashlib
import logging
import re
from contextlib import contextmanager
from dataclasses import replace
from functools import cache
from logging.handlers import BufferingHandler
from pathlib import Path

from pydantic import TypeAdapter

from megadistill.recipes.fit import calibration
from megadistill.recipes.pipeline.hardware import machine
from megadistill.recipes.pipeline.inputs import domain_sources, general_prompts
from megadistill.recipes.pipeline.inputs.domain import Domain
from megadistill.recipes.pipeline.mixture import prompts as mixture_prompts
from megadistill.recipes.pipeline.mixture.stage import MixtureStage
from megadistill.recipes.pipeline.phases import work
from megadistill.recipes.recover import prompts
from megadistill.recipes.specialize import pipeline as specialize
from megadistill.trainer.planning.suggest import quickest

FEW_ROWS = 48
FEW_CONTEXTS = 4
_PATH = r"'(/[^']+)'"


def reuse_inputs(patch):
    """Split, sample and tokenize equal rows only once, and plan equal runs only once."""
    for module in (prompts, specialize):
        patch.setattr(module, "prepare_domain", _splitting_once(module.prepare_domain, "domain"))
    split = _splitting_once(general_prompts.prepare_general, "general")
    patch.setattr(general_prompts, "prepare_general", split)
    sample = _once(calibration.sample_records)
    for module in (calibration, mixture_prompts):
        patch.setattr(module, "sample_records", lambda *arguments: list(sample(*arguments)))
    read = _once(calibration.Calibration.read)
    patch.setattr(calibration.Calibration, "read", staticmethod(read))
    patch.setattr(domain_sources, "choose_fields", _once(domain_sources.choose_fields, _path_key))
    patch.setattr(machine, "quickest", _once(_quickest, _layout_key))


def _quickest(job):
    """Try only one size of colocated engines on many large GPUs, where each takes a second."""
    rollout, gpus = job.config.rollout, job.config.cluster.gpus_per_node
    is_skipped = rollout and rollout.placement == "colocated" and rollout.memory_fraction != 0.6
    return None if is_skipped and gpus * job.hardware.memory > 600e9 else quickest(job)


def write_few_rows(patch):
    """Shorten the mixture's files, which no simulated run reads. The plan keeps its sizes."""

    def small_stage(context, sizes):
        small = replace(sizes, size=FEW_CONTEXTS, heldout_size=1, domain_passes=1)
        return MixtureStage(context, small)

    patch.setattr(work, "MixtureStage", small_stage)
    patch.setattr(mixture_prompts, "MAX_PROMPTS", FEW_ROWS)


@cache
def _once(function, describe=None):
    results = {}

    def reused(*arguments, **options):
        key = (describe or _key)(*arguments, **options)
        if key in results:
            return results[key]
        with _messages() as messages:
            result = function(*arguments, **options)
        if not messages:  # A test may expect them.
            results[key] = result
        return result

    return reused


def _path_key(*arguments, **options):
    """Describe the arguments of a function whose result includes their paths."""
    return repr((arguments, options)), _key(*arguments, **options)


def _layout_key(*arguments, **options):
    """Describe the search for a layout, which does not depend on where a run's files are."""
    return re.sub(_PATH, "", repr((arguments, options)))


@cache
def _splitting_once(prepare, prefix):
    splits = {}
    adapter = TypeAdapter(Domain)

    def reused(config, tokenizer, directory, **options):
        key = _key(config, tokenizer.name_or_path, **options)
        if key in splits:
            stored, files = splits[key]
            directory.mkdir(parents=True, exist_ok=True)
            for name, content in files.items():
                (directory / name).write_bytes(content)
            return adapter.validate_json(stored.replace(b"<directory>", bytes(directory)))
        with _messages() as messages:
            domain = prepare(config, tokenizer, directory, **options)
        if not messages:
            files = {file.name: file.read_bytes() for file in directory.glob(f"{prefix}_*")}
            splits[key] = adapter.dump_json(domain).replace(bytes(directory), b"<directory>"), files
        return domain

    return reused


def _key(*arguments, **options):
    """Describe the arguments, with the content of each file or folder that they name."""

    def content(path):
        if path.is_dir():
            return f"{path} {[content(file) for file in sorted(path.iterdir())]}"
        if path.is_file():
            return f"{path.name} {hashlib.sha256(path.read_bytes()).hexdigest()}"
        return str(path)

    describe = cache(lambda name: content(Path(name)))  # Every row names its file.
    return re.sub(_PATH, lambda match: describe(match[1]), repr((arguments, options)))


@contextmanager
def _messages():
    handler = BufferingHandler(capacity=2**20)
    logger = logging.getLogger("megadistill")
    logger.addHandler(handler)
    try:
        yield handler.buffer
    finally:
        logger.removeHandler(handler)
