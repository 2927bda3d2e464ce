"""Splits a mixture's domain once, so that a rerun keeps its test rows."""

import random
from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path

from pydantic import TypeAdapter

from megadistill.common.utils.atomic import atomic_file, write_atomic
from megadistill.common.utils.hashing import content_hash
from megadistill.common.utils.json_files import read_as
from megadistill.config.data import PoolConfig
from megadistill.config.domain import DomainConfig
from megadistill.config.recipe_stages import MixtureConfig
from megadistill.data.sources import pool_fingerprints
from megadistill.models.tokenizers import load_tokenizer
from megadistill.recipes.pipeline.inputs.domain import MIN_ROWS, Domain, prepare_domain
from megadistill.recipes.pipeline.inputs.domain_sources import name_of
from megadistill.recipes.pipeline.scores.metric_checks import warn_if_blind

SPLIT_FILE = "split.json"


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredSplit:
    """The contents of `split.json`."""

    inputs: str | None
    """The hash of the settings and the rows, or None if the split holds whatever they are."""
    domain: Domain

    def write(self, directory: Path) -> None:
        text = TypeAdapter(StoredSplit).dump_json(self, indent=1).decode()
        write_atomic(directory / SPLIT_FILE, text)


def stored_split(config: MixtureConfig) -> Domain:
    """Split the rows of `data mixture`, unless that has been done. Raises `ValueError`."""
    specialist = config.specialist
    student = specialist or config.base
    return split_domain(
        config.domain, student.path, config.root, student.thinking, is_trained=bool(specialist)
    )


def split_domain(
    settings: DomainConfig,
    model: str,
    directory: Path,
    enable_thinking: bool | None,
    *,
    is_trained: bool,
) -> Domain:
    """Do the same for any directory. `is_trained` says that `model` may have seen the source."""
    sources = PoolConfig(sources=[*filter(None, (settings.source, settings.test))])
    inputs = content_hash([settings.model_dump(mode="json"), pool_fingerprints(sources, "domain")])
    stored = read_as(StoredSplit, directory / SPLIT_FILE)
    if stored is not None and stored.inputs in (None, inputs):
        return stored.domain
    domain = prepare_domain(
        settings,
        load_tokenizer(model),
        directory,
        enable_thinking=enable_thinking,
        is_source_seen=is_trained,
    )
    if is_trained and settings.test and not domain.is_validated_on_test:
        raise ValueError(
            f"--domain-test: has fewer than {2 * MIN_ROWS} usable prompts, too few to test on. Add "
            "rows, or leave it out if the specialist has not seen all of --domain."
        )
    if not is_trained and (not domain.has_answers or domain.num_unanswered == domain.train.count):
        raise ValueError(
            f"--data: {domain.num_unanswered:,} of the {domain.train.count:,} training rows of "
            f"{name_of(settings.source)} have no answer, and there is no specialist to write one. "
            "If a field holds them, add domain.source.answer=FIELD to the command."
        )
    if not is_trained:
        _shuffle(domain.train.path)
    warn_if_blind(domain)
    StoredSplit(inputs=inputs, domain=domain).write(directory)
    return domain


def _shuffle(file: Path) -> None:
    """Put the rows in random order, because `refine` may rewrite only the first ones."""
    with file.open("rb") as source, atomic_file(file) as temporary, temporary.open("wb") as target:
        *starts, _ = accumulate(map(len, source), initial=0)
        random.Random(0).shuffle(starts)
        for start in starts:
            source.seek(start)
            target.write(source.readline())
