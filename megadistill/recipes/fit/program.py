"""Runs a fit from start to end: checks, rows, answers, rounds and adapter. A rerun resumes it."""

import logging
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import psutil
import torch

from megadistill.config.fit import FitConfig
from megadistill.config.inference import EngineConfig
from megadistill.config.work import LimitsConfig
from megadistill.launch.workflow.shards import Shard
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.models.architectures.families import read_spec
from megadistill.models.convert.merging import weighted_mean, write_merged
from megadistill.models.convert.model_card import Origin
from megadistill.models.convert.model_set import ModelSet
from megadistill.models.embedding_rows import with_common_rows
from megadistill.models.resolve import resolve_model
from megadistill.recipes.fit.adapter import AdapterFit, adapter_rows
from megadistill.recipes.fit.adapter_checks import ADAPTER_DIR
from megadistill.recipes.fit.answers import answer_shards, length_shards, with_answers
from megadistill.recipes.fit.calibration import Calibration, choose_length_sample
from megadistill.recipes.fit.checks import check_inputs, check_space, check_target
from megadistill.recipes.fit.estimate import ENGINE_FRACTION, cpu_engine_bytes, engine_gpus
from megadistill.recipes.fit.lengths import choose_sized_rows
from megadistill.recipes.fit.ranks import (
    Ranks,
    all_ranks,
    is_first_process,
    on_all_ranks,
    outside_launcher,
)
from megadistill.recipes.fit.rounds import Round, RoundStart
from megadistill.recipes.fit.summary import FitSummary, TeacherSummary, read_summary
from megadistill.recipes.fit.work import Work

log = logging.getLogger(__name__)

CPU_SEQUENCES = 64
TRIES = 2


def run_fit(config: FitConfig) -> FitSummary:
    """Write the model `config.target`. Under a launcher, every rank calls this.

    Raises `ValueError` for an invalid input, or if the answers cannot be sampled.
    """
    check_inputs(config)
    if config.returns_specialist and config.adapter_rank is None:
        return _copy_specialist(config)
    base = config.base
    config = _with_resized_models(config)
    copied = config.model_copy(update={"rounds": 1}) if config.returns_specialist else None
    work = Work.of(copied or config)
    # An adapter of the specialist must imitate it on general prompts too.
    config = copied.model_copy(update={"general_weight": 1.0}) if copied else config
    rounds = _Rounds(work, config.general_weight, base, config.adapter_rank, copied)
    if not is_first_process():
        summaries: list[FitSummary] = []
        on_all_ranks(
            lambda ranks: summaries.append(rounds.run(ranks)),
            config.gpus,
            shared=work.target.parent,
        )
        return summaries[0]
    if not work.round(config.rounds).exists():  # Otherwise, a killed fit may have written it.
        check_target(work.target)
    engine, engines = _engines(config)
    sample = None
    if not work.prompts.exists():
        check_space(config)
        sample = choose_length_sample(config)
    with work.locked(), all_ranks(config.gpus, shared=work.target.parent) as run_on_ranks:
        verb = "Resuming the work" if sample is None else "Keeping unfinished work"
        log.info("%s in %s.", verb, work.root)
        log.info("%s", config.intent_sentence)
        if sample is not None:
            outputs = _measure_lengths(work, sample, engine, engines, gpu=config.gpus > 0)
            choose_sized_rows(config, sample, outputs).write(work.prompts)
        if not work.calibration.exists():
            _answer(work, engine, engines, gpu=config.gpus > 0)
        for number in range(1, config.rounds + 1):
            if not work.model(number).exists():  # It may have been moved away since.
                work.reopen(number)
        run_on_ranks(rounds.run)
        summary = rounds.summary()
    for warning in summary.warnings:
        log.warning("Warning: %s", warning)
    return summary


def has_begun(config: FitConfig) -> bool:
    """Return whether a fit with these settings and inputs has left unfinished work."""
    return Work.of(_with_resized_models(config)).prompts.exists()


def _with_resized_models(config: FitConfig) -> FitConfig:
    """Give all models the same number of token IDs, since each reads the others' tokens."""
    *paths, base = with_common_rows(list(config.models.values()))
    specialists = [
        one.model_copy(update={"path": path})
        for one, path in zip(config.specialists, paths, strict=True)
    ]
    return config.model_copy(update={"specialists": specialists, "base": base})


@dataclass(frozen=True, slots=True)
class _Rounds:
    """The part of a fit that all ranks run together."""

    work: Work
    general_weight: float
    base: str
    """The base model that an adapter names, which is never a resized copy."""
    adapter_rank: int | None
    copied: FitConfig | None
    """The fit whose specialist is copied instead of solved for, if only an adapter is wanted."""

    def run(self, ranks: Ranks) -> FitSummary:
        work = self.work
        ranks.of_first(0)  # Rank 0 arrives once it has written the rows.
        start = RoundStart(Calibration.read(work.calibration))
        if self.copied is not None:
            if ranks.is_first:
                self._copy(self.copied)
            ranks.of_first(0)
        for number in range(1, 1 if self.copied else work.rounds + 1):
            if ranks.is_first:
                place = f", on {ranks.size} ranks" if ranks.size > 1 else ""
                log.info("Round %d of %d%s.", number, work.rounds, place)
            Round(
                start=start,
                general_weight=self.general_weight,
                target=work.model(number),
                work=work.round(number),
            ).run(ranks)
            if ranks.is_first:
                work.record_model(number)
            start = RoundStart.after(work.round(number), work.model(number))
        if self.adapter_rank is not None:
            self._fit_adapter(start.calibration, self.adapter_rank, ranks)
        summary = self.summary()
        ranks.of_first(0)  # Rank 0 deletes the work after this.
        return summary

    def summary(self) -> FitSummary:
        last = self.work.round(self.work.rounds)
        summary = _unfitted(self.copied) if self.copied else read_summary(last)
        return replace(summary, adapter=self._adapter) if self.adapter_rank else summary

    @property
    def _adapter(self) -> Path:
        return self.work.target / ADAPTER_DIR

    def _copy(self, config: FitConfig) -> None:
        """Write the specialist, unless this fit has. The round's directory marks the target."""
        work = self.work
        if not (work.round(1).exists() and (work.target / "config.json").exists()):
            check_target(work.target)
            work.round(1).mkdir(mode=0o700, exist_ok=True)
            _copy_specialist(config)

    def _fit_adapter(self, calibration: Calibration, rank: int, ranks: Ranks) -> None:
        model = self.work.target
        if ranks.is_first:
            log.info("The model is in %s. Fitting an adapter of rank %d.", model, rank)
        rows = adapter_rows(calibration, self.general_weight)
        fit = AdapterFit(
            model=str(model), base=self.base, rank=rank, rows=rows, target=self._adapter
        )
        try:
            fit.run(ranks)
        except (ValueError, OSError, torch.OutOfMemoryError) as error:
            raise ValueError(
                f"The model in {model} is complete, but its adapter failed: {error}\nRun the "
                "command again to retry only the adapter."
            ) from error


def _measure_lengths(
    work: Work, sample: Calibration, engine: EngineConfig, engines: int, *, gpu: bool
) -> Sequence[Path]:
    """Let the models answer the length sample, and return the outputs of the shards."""
    if not work.length_sample.exists():  # Its hash is in the keys of the shards.
        sample.write(work.length_sample)
    shards = length_shards(work.length_sample, engine, gpu=gpu)
    return _run_shards(work.lengths, shards, engines)


def _answer(work: Work, engine: EngineConfig, engines: int, *, gpu: bool) -> None:
    """Let each model answer its prompts, and write the complete rows."""
    shards = answer_shards(work.prompts, engine, engines=engines, gpu=gpu)
    outputs = _run_shards(work.answers, shards, engines)
    with_answers(Calibration.read(work.prompts), outputs).write(work.calibration)


def _run_shards(root: Path, shards: Sequence[Shard[Any]], engines: int) -> Sequence[Path]:
    """Run the shards that are not done, and return the outputs of all."""
    if not shards:
        return ()
    limits = LimitsConfig(concurrency=engines, tries=TRIES)
    stage = ShardedStage(name=root.name, root=root, shards=shards, limits=limits)
    with outside_launcher():
        stage.run_here(say=log.info)
    stage.check()
    return stage.outputs


def _engines(config: FitConfig) -> tuple[EngineConfig, int]:
    """Size the engines that sample the answers, and count those that this machine runs at once."""
    spec = read_spec(resolve_model(config.base))
    if not config.gpus:
        cores = torch.get_num_threads()
        fitting = int(psutil.virtual_memory().available // cpu_engine_bytes(spec))
        count = max(1, min(cores, fitting, len(config.models)))
        return EngineConfig(max_num_seqs=CPU_SEQUENCES, threads=cores // count), count
    if config.gpus > (present := torch.cuda.device_count()):
        raise ValueError(
            f"gpus: found {config.gpus}, but PyTorch sees {present} on this machine. Pass --gpus 0 "
            "to run on the CPU."
        )
    tp = engine_gpus(spec, torch.cuda.get_device_properties(0).total_memory)
    if tp > config.gpus:
        raise ValueError(
            f"gpus: found {config.gpus}, but sampling answers from this model takes {tp} of these "
            "GPUs."
        )
    return EngineConfig(tp=tp, memory_fraction=ENGINE_FRACTION), config.gpus // tp


def _copy_specialist(config: FitConfig) -> FitSummary:
    """Write the only specialist unchanged, which is the exact solution without general rows."""
    target = Path(config.target).absolute()
    path = config.specialists[0].path
    if is_first_process():
        check_target(target)
        origin = Origin(
            name=target.name,
            method="The specialist unchanged, because the general weight of the fit was 0.",
            bases={"specialist": path},
            relation="merge",
        )
        write_merged(ModelSet([path]), target, origin, weighted_mean([1.0]))
    return _unfitted(config)


def _unfitted(config: FitConfig) -> FitSummary:
    teachers = tuple(
        TeacherSummary(path=model, rows=0, tokens=0, checked=0, wrong=0)
        for model in config.models.values()
    )
    return FitSummary(model=Path(config.target).absolute(), teachers=teachers, fallbacks={})
