"""The replay baseline: SFT on the domain's answers and the base model's answers to general prompts.

It has the same prompts, batch, validation and fallback as the default method of `recover`.
"""

import json
import random
from collections.abc import Generator
from pathlib import Path

from megadistill.launch.workflow.phases import Phase
from megadistill.launch.workflow.shards import KnownFile
from megadistill.pipelines.comparison import sample_shard
from megadistill.pipelines.measuring import Prompts, read_responses
from megadistill.pipelines.recover import WARMUP_STEPS, Model, Recovery
from megadistill.pipelines.run_configs import drop_checkpoints, run_tree, training_stage
from megadistill.planning.estimate import Lengths

ANSWER_TOKENS = 384
"""The length limit of a replayed answer. One that is empty or does not end is left out."""


def train_with_replay(recovery: Recovery) -> Generator[Phase, None, None]:
    """Yield the phases of a recovery that trains with replay, at the config's steps and rate."""
    criteria = yield from recovery.measure_inputs()
    rows = yield from _mixture(recovery, (yield from recovery.general_prompts()))
    config, batch, machine = recovery.config, recovery.plan.batch, recovery.comparison.machine
    prompt_tokens = recovery.plan.sizes.prompt_tokens
    tree = run_tree(machine, {"mixture": rows}, prompt_tokens=prompt_tokens, response_tokens=None)
    tree["batch"]["size"] = batch.general + batch.domain
    tree["checkpoint"]["every"] = config.steps
    tree |= {
        "name": "replay",
        "steps": config.steps,
        "student": {"path": recovery.choose_start(criteria).path},
        "algorithm": {"kind": "sft", "pool": "mixture"},
        "optimizer": {"lr": config.learning_rate, "warmup_steps": WARMUP_STEPS, "decay": "linear"},
    }
    fit = machine.fit(tree, Lengths(prompt=64, response=ANSWER_TOKENS / 2, longest=ANSWER_TOKENS))
    run = training_stage(recovery.workspace, tree, fit, "SFT with replayed general answers.")
    yield recovery.timeline.phase("train 2", "Training with replay", [run])
    drop_checkpoints(run)
    model = Model("SFT with replay", "checkpoint", str(run.run.export))
    measured = yield from recovery.validate("validate 2", "Validating", {"replay": model})
    yield from recovery.blend(criteria, *recovery.record(criteria, measured))


def _mixture(recovery: Recovery, prompts_file: Path) -> Generator[Phase, None, Path]:
    """Write general and domain rows in the proportion of the default method's batch."""
    config, comparison, batch = recovery.config, recovery.comparison, recovery.plan.batch
    count = recovery.plan.prompts
    prompts = Prompts(file=KnownFile.of(prompts_file), count=count, max_tokens=ANSWER_TOKENS)
    served = comparison.machine.served(config.base, 2 * ANSWER_TOKENS)
    shard = sample_shard(comparison.machine, "base", served, {"replay": prompts})
    stage = recovery.workspace.stage("replayed", [shard], concurrency=1)
    yield recovery.timeline.phase("prompts", "Sampling the answers to replay", [stage])
    answers = read_responses(stage.upstream([shard]))["replay"]
    general = [
        json.dumps({"messages": _chat(item.text, answer.text)})
        for item, answer in zip(prompts.items(), answers, strict=True)
        if answer.ended and answer.text.strip()
    ]
    assert config.steps is not None
    # The general rows repeat, so that every domain row is new, as in the default method.
    repeats = max(1, round(config.steps * batch.general / len(general)))
    domain = comparison.domain.train.path.read_text(encoding="utf-8").splitlines()
    domain = random.Random(0).sample(domain, repeats * len(general) * batch.domain // batch.general)
    file = recovery.workspace.data / "replay.jsonl"
    file.write_text("\n".join(repeats * general + domain) + "\n", encoding="utf-8")
    return file


def _chat(prompt: str, answer: str) -> list[dict[str, str]]:
    return [{"role": "user", "content": prompt}, {"role": "assistant", "content": answer}]
