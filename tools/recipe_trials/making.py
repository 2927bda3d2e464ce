"""The stages of a trial: the base model's answers, and then a fit or a run."""

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from itertools import chain
from pathlib import Path
from typing import Any

from megadistill.config.core_yaml import write_yaml
from megadistill.config.inference import EngineConfig, ServedConfig
from megadistill.config.loading import apply_overrides
from megadistill.convert.model_card import Origin
from megadistill.data.tokens.tokenizer import load_tokenizer
from megadistill.evaluate.local_models import prompt_ids
from megadistill.evaluate.protocol import Item
from megadistill.evaluate.respondent import Respondent
from megadistill.fitting.ranks import Ranks, on_all_ranks
from megadistill.fitting.rows import Teacher, TokenRow, take_tokens
from megadistill.fitting.solver import solve_model
from megadistill.inference.engine import start_batch_engine
from megadistill.pipelines.mixture.branches import mixture_settings
from megadistill.pipelines.mixture.recipe import DOMAIN, Recipe
from megadistill.pipelines.mixture.records import write_rows
from megadistill.pipelines.mixture.rows import Mixture
from megadistill.prepare.contexts import PairedRow
from megadistill.rollout.backend.vllm_arguments import EngineSettings
from tools.recipe_trials.rows import Specialist

CONTEXT = 2048
RUN: dict[str, Any] = {
    "name": "run",
    "device": "cpu",
    "precision": "fp32",
    "data": {"max_prompt_tokens": 1024, "heldout_fraction": 0.0},
    "batch": {"share_prefixes": True, "micro_batch_tokens": 4096},
    "optimizer": {"warmup_steps": 2, "decay": "linear"},
    "parallel": {"dp": 1, "threads": 1},
    "evaluate": {"every": 0},
    "checkpoint": {"every": 1000, "keep": 1},
    "log": {"wandb": "off"},
}


@contextmanager
def respondent(path: str) -> Iterator[Respondent]:
    """Start an engine with one thread."""
    resources = EngineConfig(max_num_seqs=96, threads=1)
    served = ServedConfig(path=path, precision="fp32", max_model_len=CONTEXT, engine=resources)
    settings = EngineSettings.of(served, gpu=False).with_prefix_cache()
    with closing(start_batch_engine(settings)) as engine:
        yield Respondent(engine=engine, tokenizer=load_tokenizer(path), context=CONTEXT)


def fit(
    specialist: Specialist, mixture: Mixture, tokens: int, general_weight: float, target: Path
) -> None:
    """Fit both parents on the last rows of a mixture, which a run reads at its lowest rates."""
    tokenizer = specialist.template.tokenizer

    def token_row(row: PairedRow) -> TokenRow:
        own, other = (
            tuple(prompt_ids(Item.of(record, reference=None), tokenizer, None, None))
            for record in (row.student, row.teacher)
        )
        answer = tokenizer.encode(row.student.raw_answer, add_special_tokens=False)
        return TokenRow((*own, *answer), len(own), teacher_prompt=() if own == other else other)

    def teacher(path: str, parts: Sequence[Sequence[PairedRow]], weight: float) -> Teacher:
        placed = (((n / len(rows), row) for n, row in enumerate(rows[::-1])) for rows in parts)
        in_order = sorted(chain.from_iterable(placed), key=lambda pair: pair[0])
        rows = take_tokens((token_row(row) for _, row in in_order), tokens)
        return Teacher(path=path, rows=rows, weight=weight)

    teachers = [
        teacher(specialist.path, [mixture[DOMAIN]], 1.0),
        teacher(
            specialist.base,
            [rows for part, rows in mixture.items() if part != DOMAIN],
            general_weight,
        ),
    ]
    origin = Origin(name=target.name, method="A closed-form fit.", bases={}, relation="merge")

    def solve(ranks: Ranks) -> None:
        solve_model(teachers, target, origin, ranks, target.parent)

    on_all_ranks(solve, gpus=0)


def write_run(
    specialist: Specialist, mixture: Mixture, recipe: Recipe, contexts: int, directory: Path
) -> Path:
    """Write the rows and the config of one pass over a mixture, with `contexts` in each step."""
    files = {part: directory / f"{part}.jsonl" for part in mixture}
    for part, file in files.items():
        write_rows(file, mixture[part])
    settings = mixture_settings(
        files, recipe, contexts, base=specialist.base, specialist=specialist.path
    )
    steps = len(mixture[DOMAIN]) // (contexts * recipe.domain_rows)
    tree = apply_overrides(RUN | {"steps": steps, "runs_dir": str(directory)}, settings)
    config = directory / "run.yaml"
    config.write_text(write_yaml(tree), encoding="utf-8")
    return config
