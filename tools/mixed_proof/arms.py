"""Writes the configs of the runs that are compared with a recovery's own."""

from dataclasses import replace
from itertools import islice
from pathlib import Path

from megadistill.config.mixed_use import Way
from megadistill.config.pipelines import RecoverConfig
from megadistill.data.records import Record
from megadistill.evaluate.protocol import Item
from megadistill.inference.thoughts import split_thought
from megadistill.pipelines.candidates import Model
from megadistill.pipelines.mixed.plan import MixedPlan
from megadistill.pipelines.mixed.rows import DECISION, MixedRows
from megadistill.pipelines.mixed.runs import MixedRun
from megadistill.pipelines.mixed.teaching import START
from megadistill.pipelines.mixture.prompts import domain_turns, paired_rows
from megadistill.pipelines.mixture.records import write_rows
from megadistill.pipelines.recover.conversation_run import ConversationRun
from megadistill.pipelines.recover.distillation import WARMUP_STEPS
from megadistill.pipelines.run_configs import run_tree, training_stage
from megadistill.prepare.contexts import PairedRow
from megadistill.prepare.mixed.checking import complete_part
from tools.mixed_proof.studies import CONTEXT, context_of, respondent

REPLAY_BATCH = 12
REPLAY_RATE = 1e-4
REPLAY_TOKENS = 64
"""The length limit of a replayed answer. A longer one is cut after its last sentence."""
REPLAY_EPOCHS = 2


def way_config(config: RecoverConfig, way: Way, steps: int) -> Path:
    """Write the run that `mixed_use.ways` would add, but with its own number of steps."""
    context = context_of(config)
    workspace = context.workspace
    rows, start = workspace.decision(DECISION, MixedRows), workspace.decision(START, Model)
    assert rows is not None
    assert start is not None
    conversations = ConversationRun(context, config.specialist, steps)
    run = MixedRun(MixedPlan(context), conversations, rows.usable, way)
    layout = run.layout()
    assert layout is not None
    tree = run.tree(start.path, steps, layout) | {"name": way}
    training_stage(workspace, tree, layout, "Another way of teaching mixed use.")
    return workspace.config_file(way)


def replay_config(config: RecoverConfig, steps: int) -> Path:
    """Write SFT of the specialist on domain rows and on as many answers of the base model.

    The prompts and the conversations around them are those of the recovery.
    """
    context = context_of(config)
    workspace, turns = context.workspace, domain_turns(context)
    rows = paired_rows(context, turns, turns)
    count = steps * REPLAY_BATCH // 2 // REPLAY_EPOCHS
    general = REPLAY_EPOCHS * _answered(config.base, list(islice(rows["general"], count)))
    domain = [pair.student for pair in islice(rows["domain"], len(general))]
    file = workspace.data / "replay.jsonl"
    write_rows(file, (PairedRow(one, one) for one in general + domain))
    tree = run_tree(context.machine, {"mixture": file}, prompt_tokens=CONTEXT, response_tokens=None)
    tree["data"]["pools"]["mixture"]["turns"] = "last"
    tree["data"]["keep_thinking"] = True
    tree["batch"]["size"] = REPLAY_BATCH
    tree["checkpoint"]["every"] = steps
    tree |= {
        "name": "replay",
        "steps": steps,
        "student": {"path": config.specialist},
        "algorithm": {"kind": "sft", "pool": "mixture"},
        "optimizer": {"lr": REPLAY_RATE, "warmup_steps": WARMUP_STEPS, "decay": "linear"},
    }
    layout = context.machine.training_layout(tree, MixedPlan(context).lengths)
    training_stage(workspace, tree, layout, "SFT with replayed general answers.")
    return workspace.config_file("replay")


def _answered(base: str, pairs: list[PairedRow]) -> list[Record]:
    with respondent(base) as model:
        questions = [(Item.of(pair.teacher, reference=""), REPLAY_TOKENS) for pair in pairs]
        replies = model.replies(questions, REPLAY_TOKENS)
    texts = (one.text if one.ended else complete_part(one.text) for one in replies)
    return [
        replace(pair.student, answer=text)
        for pair, text in zip(pairs, texts, strict=True)
        if split_thought(text).answer
    ]
