"""The replay baseline: SFT on the domain's answers and the base model's answers to general prompts.

It has the same rows in the same contexts, and the same batch, validation and
last resort as the default method.
"""

from collections.abc import Generator
from dataclasses import replace
from itertools import islice
from pathlib import Path

from megadistill.data.records import Record
from megadistill.launch.workflow.phases import Phase
from megadistill.launch.workflow.shards import KnownFile
from megadistill.pipelines.candidates import Model
from megadistill.pipelines.comparison import Comparison, sample_shard
from megadistill.pipelines.measuring import Prompts, read_responses
from megadistill.pipelines.mixture.prompts import domain_turns, paired_rows
from megadistill.pipelines.mixture.records import write_rows
from megadistill.pipelines.mixture.sizes import ROOM_TOKENS
from megadistill.pipelines.recover.distillation import WARMUP_STEPS
from megadistill.pipelines.recover.fitting import FittingRecovery
from megadistill.pipelines.run_configs import drop_checkpoints, run_tree, training_stage
from megadistill.pipelines.steps import DISTILL, MEASURE_LOSS, PREPARE, VALIDATE_DISTILLED
from megadistill.planning.estimate import Lengths
from megadistill.prepare.contexts import PairedRow

PROMPTS = 260
"""The number of general prompts, which is about that of the first fit."""
ANSWER_TOKENS = 192
"""The length limit of a replayed answer. One that is empty or does not end is left out."""


def train_with_replay(recovery: FittingRecovery) -> Generator[Phase, None, None]:
    """Yield the phases of a recovery that trains with replay, at the config's steps and rate."""
    rows = yield from _mixture(recovery)
    ranking = yield from recovery.measure_inputs(MEASURE_LOSS, {})
    config, batch, machine = recovery.config, recovery.plan.batch, recovery.context.machine
    prompt_tokens = recovery.plan.sizes.prompt_tokens + ROOM_TOKENS
    tree = run_tree(machine, {"mixture": rows}, prompt_tokens=prompt_tokens, response_tokens=None)
    tree["data"]["pools"]["mixture"]["turns"] = "last"
    tree["batch"]["size"] = batch.general + batch.domain
    tree["checkpoint"]["every"] = config.steps
    tree |= {
        "name": "replay",
        "steps": config.steps,
        "student": {"path": config.specialist},
        "algorithm": {"kind": "sft", "pool": "mixture"},
        "optimizer": {"lr": config.learning_rate, "warmup_steps": WARMUP_STEPS, "decay": "linear"},
    }
    layout = machine.training_layout(
        tree, Lengths(prompt=64, response=ANSWER_TOKENS / 2, longest=ANSWER_TOKENS)
    )
    run = training_stage(recovery.workspace, tree, layout, "SFT with replayed general answers.")
    yield recovery.timeline.phase(replace(DISTILL, title="Training with replay"), [run])
    drop_checkpoints(run)
    model = Model("SFT with replay", "checkpoint", str(run.run.export))
    (trained,) = yield from recovery.candidates.validate(VALIDATE_DISTILLED, {"replay": model})
    if not ranking.keeps_domain(trained):
        yield from recovery.blend(trained)


def _mixture(recovery: FittingRecovery) -> Generator[Phase, None, Path]:
    """Write general and domain rows in the proportion of the default method's batch."""
    config, context, batch = recovery.config, recovery.context, recovery.plan.batch
    turns = domain_turns(context)
    rows = paired_rows(context, turns, turns)
    pairs = list(islice(rows["general"], PROMPTS))
    prompts_file = recovery.workspace.data / "replay_prompts.jsonl"
    _write(prompts_file, [pair.teacher for pair in pairs])
    prompts = Prompts(file=KnownFile.of(prompts_file), count=PROMPTS, max_tokens=ANSWER_TOKENS)
    served = context.machine.served(config.base, ROOM_TOKENS + 2 * ANSWER_TOKENS)
    shard = sample_shard(context.machine, "base", served, {"replay": prompts})
    stage = recovery.workspace.stage("replayed", [shard], concurrency=1)
    yield recovery.timeline.phase(PREPARE, [stage, Comparison(context).answers_stage()])
    answers = read_responses(stage.upstream([shard]))["replay"]
    general = [
        replace(pair.student, answer=answer.text)
        for pair, answer in zip(pairs, answers, strict=True)
        if answer.ended and answer.text.strip()
    ]
    assert config.steps is not None
    # The general rows repeat, so that every domain row is new, as in the default method.
    repeats = max(1, round(config.steps * batch.general / len(general)))
    domain = islice(rows["domain"], repeats * len(general) * batch.domain // batch.general)
    file = recovery.workspace.data / "replay.jsonl"
    _write(file, repeats * general + [pair.student for pair in domain])
    return file


def _write(file: Path, records: list[Record]) -> None:
    write_rows(file, (PairedRow(record, record) for record in records))
