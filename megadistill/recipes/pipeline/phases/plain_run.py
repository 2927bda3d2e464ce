"""The phases of the methods that train on the domain rows alone: SFT, and RAFT with refinement."""

import json
from collections.abc import Generator
from pathlib import Path

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.hashing import fingerprint
from megadistill.common.utils.json_files import read_json
from megadistill.config.loading import apply_overrides
from megadistill.launch.workflow.run_stage import Gang
from megadistill.recipes.pipeline.choosing.candidates import input_models
from megadistill.recipes.pipeline.mixture.branches import validation_settings
from megadistill.recipes.pipeline.mixture.composition import DOMAIN, SPECIALIZATION
from megadistill.recipes.pipeline.mixture.prompts import validation_rows
from megadistill.recipes.pipeline.mixture.records import write_rows
from megadistill.recipes.pipeline.phases.training import run_stage, train
from megadistill.recipes.pipeline.phases.work import Work
from megadistill.recipes.pipeline.plain_runs.passages import show_passages
from megadistill.recipes.pipeline.plain_runs.refining import (
    Refined,
    Refinement,
    RewriterChoice,
    plan_refinement,
    sample_rows,
)
from megadistill.recipes.pipeline.plain_runs.settings import POOL, method_tree
from megadistill.recipes.pipeline.plain_runs.texts import refinement_caveats, refinement_choice
from megadistill.recipes.pipeline.presets import PlainMethod
from megadistill.recipes.pipeline.sizing.durations import KEPT_PER_RUN
from megadistill.recipes.pipeline.sizing.learning_rates import learning_rate
from megadistill.recipes.pipeline.sizing.plan import REFINE
from megadistill.recipes.prompts.contexts import PairedRow
from megadistill.recipes.scheduler.phases import Phase

COMMENTS = {
    "raft": "RAFT: SFT plus distillation from the base model, which sees the answer.",
    "sft": "Plain SFT on the original answers.",
}
VALIDATION_BATCHES = 4
"""The number of batches in each validation inside the training loop."""


def train_plain(work: Work, method: PlainMethod) -> Generator[Phase]:
    """Train the base model with one method, and add the run's best steps to the candidates."""
    context = work.context
    plan = work.plan.runs[method]
    refined = (yield from _refine(work)) if method == "raft" else None
    tree = method_tree(method, context, plan.batch_size)
    if refined is not None:
        (source,) = tree["data"]["pools"][POOL]["sources"]
        source |= {"path": str(refined.file), "prompt": "messages", "answer": "answer"}
    show_passages(tree, context)
    heldout = _heldout_file(work, VALIDATION_BATCHES * plan.batch_size)
    tree = apply_overrides(tree, validation_settings({DOMAIN: heldout}, SPECIALIZATION))
    tree["evaluate"]["best"]["keep"] = KEPT_PER_RUN
    rate = learning_rate(context.machine, plan.layout, on_mixture=False)
    tree["optimizer"] = {"lr": rate, "weight_decay": 0.01}
    run = run_stage(work, method, plan, tree, COMMENTS[method])
    if refined is not None:
        _check_same_answers(work, run, refined)
    yield from train(work, run, method.upper(), method, input_models(work.workspace.config)["base"])


def refinement_of(work: Work) -> Refinement | None:
    """Plan to rewrite the answers that RAFT will see. Raises `ValueError` if a model is missing."""
    if work.preset.rewriter is None:
        return None
    count = work.plan.refined_rows
    sample = work.workspace.data / "domain_train_sample.jsonl"
    sample_rows(work.context.domain.train.path, count, sample)
    return plan_refinement(work.context, work.preset.rewriter, sample, count)


def _refine(work: Work) -> Generator[Phase, None, Refined | None]:
    refined = None
    if (refinement := refinement_of(work)) is not None:
        yield from work.timeline.phase(REFINE, "Refining the answers", refinement.stages)
        refined = refinement.finish()
    choice = work.workspace.decision("rewriter", RewriterChoice)
    assert choice is not None
    work.choices.append(refinement_choice(choice, refined))
    work.caveats += refinement_caveats(refined)
    return refined


def _heldout_file(work: Work, count: int) -> Path:
    if not (file := work.workspace.data / "domain-heldout.jsonl").exists():
        write_rows(file, (PairedRow(one, one) for one in validation_rows(work.context)[:count]))
    return file


def _check_same_answers(work: Work, raft: Gang, refined: Refined) -> None:
    """Raise `ValueError` if the refined answers have changed since RAFT began to train."""
    record = work.workspace.root / "decisions" / "refined.json"
    current = {"fingerprint": fingerprint(refined.file)}
    if read_json(record) == current:
        return
    if record.exists() and raft.run.metrics_file.exists():
        raise ValueError(
            f"{refined.file}: changed after RAFT began to train on it. Undo the edit to "
            f"configs/refine.yaml, or delete {raft.run.path} and rerun the command to train it "
            "again."
        )
    write_atomic(record, json.dumps(current))
