"""Fits the specialist on several numbers of calibration tokens, and makes adapters of the fits."""

import datetime
import time
from dataclasses import replace
from functools import cache
from pathlib import Path

from megadistill.config.data import FileSource
from megadistill.config.fit import FitConfig, SpecialistConfig
from megadistill.config.inference import EngineConfig
from megadistill.config.work import LimitsConfig
from megadistill.convert.families import read_spec
from megadistill.fitting.adapter import AdapterFit, adapter_rows
from megadistill.fitting.answers import answer_shards, with_answers
from megadistill.fitting.calibration import Calibration, choose_rows
from megadistill.fitting.ranks import on_all_ranks
from megadistill.fitting.rounds import Round, calibration_of
from megadistill.fitting.rows import TokenRow, num_distinct_tokens
from megadistill.fitting.sizes import default_tokens
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.resolve import resolve
from tools.adapter_svd import write_plain_svd
from tools.fit_proof.rows import ROOT, SPECIALIST, training_file
from tools.recover_proof.arms import BASE, DATE

LARGEST_FACTOR = 10
ANSWER_TOKENS = 64
"""The answer length limit, in tokens. It equals that of `recover`'s default fit on CPUs."""


def rows_of(factor: float, specialist: str = SPECIALIST) -> Calibration:
    """Choose the rows for this multiple of the default tokens, as `megadistill fit` does."""
    domain = FileSource(path=str(training_file()))
    config = FitConfig(
        specialists=[SpecialistConfig(path=specialist, domain=domain)],
        base=BASE,
        target=str(ROOT),
        tokens=round(factor * default_tokens(read_spec(resolve("model", BASE)))),
        answer_tokens=ANSWER_TOKENS,
        rounds=1,
        date=datetime.date.fromisoformat(DATE),
    )
    return choose_rows(config)


@cache
def general_answers() -> dict[tuple[int, ...], TokenRow]:
    """Sample the answers of the largest fit, whose prompts include those of the smaller ones."""
    file = ROOT / "prompts.json"
    if not file.exists():
        rows_of(LARGEST_FACTOR, specialist=BASE).write(file)  # Both have the same tokenizer.
    shards = answer_shards(file, EngineConfig(max_num_seqs=128, threads=1), engines=1, gpu=False)
    limits = LimitsConfig(concurrency=1)
    stage = ShardedStage(name="answers", root=ROOT / "answers", shards=shards, limits=limits)
    stage.run_here(say=print)
    stage.check()
    prompts = Calibration.read(file)
    asked = prompts.teachers[-1].unanswered
    answered = with_answers(prompts, stage.outputs).teachers[-1].rows[-len(asked) :]
    return {prompt.token_ids: row for prompt, row in zip(asked, answered, strict=True)}


def fit(factor: float) -> tuple[Path, dict[str, float]]:
    """Fit one round, and return the model with its sizes. A resumed fit reports too little time."""
    calibration = rows_of(factor)
    domain, general = calibration.teachers
    answered = tuple(general_answers()[prompt.token_ids] for prompt in general.unanswered)
    general = replace(general, rows=general.rows + answered, unanswered=())
    work = Round(
        calibration=replace(calibration, teachers=(domain, general)),
        previous=None,
        general_weight=1.0,
        target=ROOT / f"fit-{factor:g}",
        work=ROOT / f"work-{factor:g}",
    )
    start_s = time.process_time()
    on_all_ranks(work.run, 0)
    return work.target, {
        "cpu_minutes": (time.process_time() - start_s) / 60,
        "domain_rows": len(domain.rows),
        "domain_tokens": num_distinct_tokens(domain.rows),
        "general_answers": len(answered),
        "general_tokens": num_distinct_tokens(general.rows),
    }


def adapters(factor: float, rank: int) -> tuple[Path, Path]:
    """Write a finished fit's adapter as `--adapter-rank` does, and the one of a plain SVD."""
    model = str(ROOT / f"fit-{factor:g}")
    fitted, plain = (ROOT / f"{kind}-{factor:g}-rank-{rank}" for kind in ("adapter", "svd"))
    rows = adapter_rows(calibration_of(ROOT / f"work-{factor:g}"))
    on_all_ranks(AdapterFit(model=model, base=BASE, rank=rank, rows=rows, target=fitted).run, 0)
    if not plain.exists():
        write_plain_svd(model, BASE, rank, plain)
    return fitted, plain
