"""The trainer: collect, step, publish, evaluate, log, save. The rest of the project serves this page.

Every trainer rank runs it in lockstep (`trainer.py` is the process).
"""

import logging
import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from megadistill.algorithms import Mopd, Supervised
from megadistill.algorithms.fp8_budget import over_budget
from megadistill.config import resolve_path
from megadistill.config.schema import OptimizerConfig
from megadistill.convert.hf_files import copy_companions, writing_model
from megadistill.convert.model_card import CARD_FILE, model_card
from megadistill.convert.peft_files import write_adapter
from megadistill.megatron.training import Accepts
from megadistill.preflight import foreign_export
from megadistill.report.model_card import origin_of
from megadistill.report.profile import Recorder
from megadistill.report.status import step_line
from megadistill.resolve import resolve
from megadistill.rundir import is_whole
from megadistill.support.atomic import atomic_directory, remove_torn
from megadistill.trainer import startup
from megadistill.trainer.collect import Batch, OnPolicyCollector, timed
from megadistill.trainer.guard import Guard
from megadistill.trainer.rollout_log import store_rollouts
from megadistill.trainer.setup import Parts, make_room, publish_student, shares_gpus
from megadistill.trainer.state import RunState, save
from megadistill.types import Sample, StepResult, TokenScores

log = logging.getLogger(__name__)


def train(parts: Parts, state: RunState) -> None:
    """The run, from where `state` stands to its end or to a stop request."""
    config = parts.config
    if state.step == 0:
        together, apart = parts.engine.weights_gib()
        memory = {"memory/weights_gib": together, "memory/weights_apart_gib": apart}
        log_start(parts, {**memory, **evaluate(parts, 0)})
    export_step(parts, state.step)  # a kill may have come between checkpoint and export
    guard = Guard(config.checks, state.guard)
    recorder = Recorder(parts.run.profile, config.log.profile if parts.engine.is_writer else 0)
    for step in range(state.step, config.steps):
        times: dict[str, float] = {}
        with timed(times, "time/step"):
            state, errors = check_fp8_scores(parts, state)
            batch = collect(parts, step)
            if step == 0:
                startup.check_first_batch(batch.selection.metrics, config.checks)
            with timed(times, "time/train"):
                rate = learning_rate(config.optimizer, step, config.steps)
                accepts = partial(guard.accepts, batch.branch)
                result = take_step(parts, batch.selection.samples, rate, accepts, state)
            batch = complete(parts, batch, result, first=step == 0)
            with timed(times, "time/publish"):
                published = publish_step(parts, step + 1)
        told = parts.algorithm.observe(result)
        observed = told if result.taken else {"skipped": 1.0}
        observed |= compare_gradients(parts, step + 1)
        learnt = parts.algorithm.state(), guard.state()
        state = state.after(step, parts.collector.cursors, *learnt)
        observed |= {"memory/trainer_gib": parts.engine.memory_gib(), **evaluate(parts, state.step)}
        look_ahead(parts, state.step)
        log_step(parts, state.step, batch, result, {**errors, **observed, **times, **published})
        recorder.step()
        stopping = parts.engine.broadcast(parts.run.stop_file.exists())
        if stopping or state.step % config.checkpoint.every == 0 or state.step == config.steps:
            ahead = parts.sampler.wait_pending() if parts.sampler else []
            save(parts.run, parts.engine, state, config.checkpoint.keep, ahead)
        if stopping:
            parts.engine.await_save(wait=True)
            return
        export_step(parts, state.step)
        parts.engine.await_save(wait=False)
    finish(parts)


def look_ahead(parts: Parts, step: int) -> None:
    """Have the teacher that scores next fetched while others work; where engines share the GPUs, they go first."""
    if not shares_gpus(parts.config):
        parts.collector.prefetch(step)


def collect(parts: Parts, step: int) -> Batch:
    """What the step trains on; engines that wake for it find their memory free."""
    make_room(parts)
    batch = parts.collector.collect(step)
    look_ahead(parts, step + 1)
    return batch


def check_fp8_scores(parts: Parts, state: RunState) -> tuple[RunState, dict[str, float]]:
    """Where this step calls for it, hold FP8 scores against their budget; beyond it go on without them.

    Returns what was measured. Raises `RuntimeError` where the run shall rather end. Collective.
    """
    limits, collector, found = parts.config.checks, parts.collector, dict[str, float]()
    if not (parts.engine.scores_fp8 and limits.fp8_every) or state.step % limits.fp8_every:
        return state, found
    if not isinstance(collector, OnPolicyCollector):
        return state, found
    make_room(parts)
    with timed(found, "time/fp8"):
        found |= collector.fp8_errors(state.step, limits.fp8_prompts)
    if not (problems := over_budget(found, limits)):
        return state, found
    message = f"scores in FP8, against bf16 at step {state.step}: {'; '.join(problems)}"
    if limits.fp8_over_budget == "refuse":
        raise RuntimeError(f"{message} (checks.fp8_over_budget=bf16 would go on in bf16)")
    log.warning("%s: from here on all models score in bf16, training stays FP8", message)
    parts.engine.scores_fp8 = False
    return replace(state, scores_fp8=False), found


def take_step(
    parts: Parts, samples: Sequence[Sample], rate: float, accepts: Accepts, state: RunState
) -> StepResult:
    """One optimizer step on the algorithm's loss of `samples`; if it ends the run, `state` is saved."""
    samples = counting(samples)
    loss = parts.algorithm.loss(partial(parts.engine.measure, samples))
    try:
        return parts.engine.step(samples, loss, learning_rate=rate, accepts=accepts)
    except FloatingPointError:  # on every rank
        parts.engine.await_save(wait=True)
        if state.step and not parts.engine.broadcast(is_whole(parts.run.checkpoint(state.step))):
            save(parts.run, parts.engine, state, parts.config.checkpoint.keep)
            parts.engine.await_save(wait=True)
        raise


def counting(samples: Sequence[Sample]) -> Sequence[Sample]:
    """Those that take part in a step: not where all weights are 0, but one at least."""
    return [sample for sample in samples if sample.counts] or samples[:1]


def complete(parts: Parts, batch: Batch, result: StepResult, *, first: bool) -> Batch:
    """The batch with what the step has told of the student, where nothing was asked before it.

    The `first` is checked by it, before anybody sees the step's weights.
    """
    algorithm = parts.algorithm
    if not (batch.scored and result.taken) or isinstance(algorithm, Supervised):
        return batch
    if algorithm.scoring.student:
        return batch
    scored = list(batch.scored)
    for index, logprobs_R in zip(batch.selection.selected, result.logprobs, strict=False):
        scored[index] = replace(scored[index], student=TokenScores(logprobs_R=logprobs_R))
    selection = algorithm.select(scored)
    if first:
        startup.check_first_batch(selection.metrics, parts.config.checks)
    metrics = {**batch.metrics, **selection.metrics}
    return replace(batch, selection=selection, scored=scored, metrics=metrics)


def publish_step(parts: Parts, steps_taken: int) -> dict[str, float]:
    """Give the engines the student of this step, unless they have sampled the next ones already. Collective."""
    rollout = parts.config.rollout
    if rollout is not None and steps_taken % max(rollout.max_staleness, 1):
        return {}
    return publish_student(parts, steps_taken)


def compare_gradients(parts: Parts, steps_taken: int) -> dict[str, float]:
    """What the algorithm learns of its branches' gradients at these weights, and what `probe` asks for."""
    algorithm, engine, collector = parts.algorithm, parts.engine, parts.collector
    probe = parts.config.evaluate.probe
    if not isinstance(algorithm, Mopd):
        return {}
    assert isinstance(collector, OnPolicyCollector)
    found: dict[str, float] = {}
    with timed(found, "time/probe"):
        if count := algorithm.num_compared():
            batches = collector.compare(steps_taken, count)
            sketches = {
                name: engine.sketch(own, algorithm.loss(partial(engine.measure, own)))
                for name, own in batches.items()
            }
            found |= algorithm.compare(sketches)
        if probe.every and steps_taken % probe.every == 0:
            from megadistill.trainer.probe import measure  # noqa: PLC0415 - takes all of the report along

            make_room(parts)
            scored = collector.sample_aside(steps_taken, probe.prompts)
            found |= measure(engine, algorithm, scored)
    return found if len(found) > 1 else {}


def evaluate(parts: Parts, steps_taken: int) -> dict[str, float]:
    """What is held out, measured where this number of steps calls for it."""
    every = parts.config.evaluate.every
    if not parts.heldout.texts or (steps_taken % every and steps_taken != parts.config.steps):
        return {}
    found: dict[str, float] = {}
    with timed(found, "time/evaluate"):
        file = parts.run.heldout_file(steps_taken) if parts.engine.is_writer else None
        found |= parts.heldout.measure(parts.engine, file, at_start=steps_taken == 0)
    return found


def log_start(parts: Parts, measured: Mapping[str, float]) -> None:
    """The state before any training is line 0 of the metrics."""
    if parts.metrics is not None:
        parts.metrics.write(0, {"branch": "start", **measured})
        report_progress(parts, 0, "start")


def log_step(
    parts: Parts, steps_taken: int, batch: Batch, result: StepResult, extra: Mapping[str, float]
) -> None:
    """One line of metrics, the browsable rollouts, and the progress that `status` shows."""
    if parts.metrics is None:
        return
    clip = parts.config.optimizer.clip_grad
    values = {
        "loss": result.loss,
        "grad_norm": result.grad_norm,
        "clipped": float(0 < clip < result.grad_norm),
        "learning_rate": result.learning_rate,
        "train/tokens": result.num_tokens,
        "train/tokens_per_s": result.num_tokens / extra["time/train"],
        **result.experts,
        **batch.metrics,
        **extra,
    }
    if parts.utilisation is not None:
        trained = counting(batch.selection.samples)
        values["train/mfu"] = parts.utilisation.of(trained, extra["time/train"])
    store_rollouts(parts.run.rollout_file(steps_taken), batch)
    row: dict[str, float | str] = {"branch": batch.branch, **values}
    parts.metrics.write(steps_taken, row)
    report_progress(parts, steps_taken, batch.branch)
    log.info("%s", step_line(parts.run, {"step": steps_taken, **row}))


def report_progress(parts: Parts, steps_taken: int, phase: str, done: bool = False) -> None:
    """What `megadistill status` and the launcher read."""
    steps = parts.config.steps
    parts.run.write_progress({"step": steps_taken, "steps": steps, "phase": phase, "done": done})


def finish(parts: Parts) -> None:
    """Write the student in Hugging Face format and say that the run is done. Collective."""
    checkpoint = parts.config.checkpoint
    if checkpoint.export:
        named = checkpoint.export_dir
        target = Path(resolve_path(named)) if named else parts.run.export
        if named and parts.engine.is_writer and target.exists():
            check_own(parts, target)
        export(parts, target)
    parts.engine.await_save(wait=True)
    parts.engine.barrier()
    if parts.metrics is not None:
        parts.metrics.close()
        report_progress(parts, parts.config.steps, "done", done=True)


def check_own(parts: Parts, target: Path) -> None:
    """Raise `ValueError` unless this run has written `target`, and was killed before it could say so."""
    card = target / CARD_FILE
    own = model_card(origin_of(parts.run, parts.config))
    if not card.is_file() or card.read_text(encoding="utf-8") != own:
        raise ValueError(foreign_export(str(target)))


def export_step(parts: Parts, steps_taken: int) -> None:
    """Write the student of this step, where the configuration asks for it. Collective."""
    every = parts.config.checkpoint.export_every
    if every and steps_taken % every == 0 and 0 < steps_taken < parts.config.steps:
        export(parts, parts.run.step_export(steps_taken))


def export(parts: Parts, target: Path) -> None:
    """Stream the student to `target`, whole or absent; one that is there is this run's. Collective."""
    student = parts.config.student
    alone = student.lora is not None and student.lora.export == "adapter"
    tensors = parts.engine.adapter_tensors() if alone else parts.engine.hf_tensors()
    if not parts.engine.is_writer or target.exists():
        for _ in tensors:
            pass  # every rank takes part to the end
        return
    if student.lora is not None and alone:
        remove_torn(target.parent, target.name)
        with atomic_directory(target) as made:
            write_adapter(made, tensors, student.lora, student.path)
            copy_companions(resolve("model", student.path), made)
            card = model_card(origin_of(parts.run, parts.config))
            (made / CARD_FILE).write_text(card, encoding="utf-8")
        return
    with writing_model(target) as writer:
        for name, tensor in tensors:
            writer.write(name, tensor)
        writer.copy_metadata(resolve("model", student.path))
        writer.write_card(origin_of(parts.run, parts.config))


def learning_rate(config: OptimizerConfig, step: int, num_steps: int) -> float:
    """Linear warm-up, then constant, or a cosine or linear decay towards 0 at the end."""
    if step < config.warmup_steps:
        return config.lr * (step + 1) / (config.warmup_steps + 1)
    if config.decay == "constant":
        return config.lr
    done = (step - config.warmup_steps) / max(num_steps - config.warmup_steps, 1)
    if config.decay == "linear":
        return config.lr * (1 - done)
    return config.lr * 0.5 * (1 + math.cos(math.pi * done))
