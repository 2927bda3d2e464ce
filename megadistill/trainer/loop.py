"""The training loop: collect, step, weight sync, evaluate, log, save.

Every trainer rank runs `train` in lockstep. Many functions here use collectives, so all ranks must
call them in the same order. Each data-parallel replica holds only its own share of a batch.
`setup.py` builds what the loop needs, and the functions below `train` follow the order of its
phases.
"""

import logging
import math
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from statistics import fmean

from megadistill.algorithms import Supervised
from megadistill.algorithms.peers import ALONE, Replicas, shared_errors
from megadistill.algorithms.sharding import select
from megadistill.common.metrics import read_metrics
from megadistill.config.schema import OptimizerConfig
from megadistill.evaluate.report.alarms import closing_lines, news
from megadistill.evaluate.report.metric_history import History
from megadistill.evaluate.report.profile import Recorder
from megadistill.evaluate.report.status import step_lines
from megadistill.launch.run_result import REASONS
from megadistill.launch.rundir import is_whole
from megadistill.models.megatron.training import Accepts
from megadistill.trainer import startup
from megadistill.trainer.best import keep_best
from megadistill.trainer.collect import Batch
from megadistill.trainer.deadline import Plan
from megadistill.trainer.early_checks import ExtraCheckpoints
from megadistill.trainer.export import export_final, export_step
from megadistill.trainer.fp8_check import bf16_scores, check_first_scores, check_fp8_scores
from megadistill.trainer.gradients import compare_gradients
from megadistill.trainer.guard import Guard
from megadistill.trainer.measured_rate import optimizer_of
from megadistill.trainer.pace import Pace, start_pace
from megadistill.trainer.parts import TrainerParts, make_room, reclaim_room
from megadistill.trainer.pending import pending_share
from megadistill.trainer.state import RunState, save
from megadistill.trainer.teacher_setup import check_alignment
from megadistill.trainer.timing import timed
from megadistill.trainer.validation import resumed, with_ending, with_validation
from megadistill.trainer.weight_sync import is_last_idle_step, sync_weights, wakes_engines
from megadistill.types import Sample, Scored, StepResult, TokenScores

log = logging.getLogger(__name__)

COOLDOWN = 0.2
"""The fraction of a run with a deadline over which a constant learning rate falls to 0."""


def train(parts: TrainerParts, state: RunState) -> None:
    """Train from `state` until the run ends, or until it is asked to stop.

    Must be called on all ranks.
    """
    config = parts.config
    trainer = parts.trainer

    history = History(config, read_metrics(parts.run.metrics_file) if trainer.is_writer else ())
    state, pace = begin(parts, state, history)
    optimizer = optimizer_of(config, state)
    guard = Guard(config.checks, state.guard)
    profiler = Recorder(parts.run.profile, config.log.profile if trainer.is_writer else 0)
    extra_checkpoints = ExtraCheckpoints(parts, state, pace)

    while state.ending is None:
        step = state.step
        steps_taken = step + 1
        times: dict[str, float] = {}
        with timed(times, "time/step"):
            # 1. Collect. Sample rollouts from the student, score them with the teachers, and let
            # the algorithm turn the scores into token weights. A run that has chosen to score in
            # FP8 first falls back to bf16 if that has become too inaccurate.
            state, metrics = check_fp8_scores(parts, state)
            state, batch = check_first_scores(parts, state, collect(parts, step))

            # 2. Step. Balance the selected samples over the replicas, run the forward and backward
            # passes, and update the weights. The guard skips the update if the loss or the
            # gradient norm spikes or is not finite.
            with timed(times, "time/train"):
                lr = learning_rate(optimizer, step, config.steps, pace.progress)
                accepts = partial(guard.accepts, batch.branch)
                result = take_step(parts, batch.selection.samples, lr, accepts, state)
            metrics |= utilisation(parts, batch.selection.samples, times["time/train"])
            batch = fill_student_logprobs(parts, batch, result, first=step == 0).for_log()

            # 3. Weight sync. Send the updated student to the rollout engines.
            with timed(times, "time/publish"):
                sync_metrics = sync_weights(parts, steps_taken)

        # 4. Evaluate. Adaptive algorithms learn from the step's result and from the branches'
        # gradients, so the state is captured after both. Then measure the held-out sets if that is
        # due. The run ends when it is out of steps or time, or when they have stopped improving.
        algorithm_metrics = parts.algorithm.observe(result)
        metrics |= algorithm_metrics if result.taken else {"skipped": 1.0}
        metrics |= compare_gradients(parts, steps_taken)
        state = state.after(step, parts.collector.cursors, parts.algorithm.state(), guard.state())
        metrics["memory/trainer_gib"] = trainer.memory_gib()
        plan = pace.after_step(steps_taken)
        state, heldout_metrics = validate(parts, state, plan)
        metrics |= heldout_metrics
        prefetch_teacher(parts, steps_taken)  # Evaluation may have evicted the next teacher.

        # 5. Log. Each replica starts writing its rollouts in the background. Rank 0 writes the
        # metrics and the progress file.
        log_step(parts, plan, batch, result, metrics | times | sync_metrics, history)
        profiler.step()

        # 6. Save. Checkpoints are written in the background while training continues. All ranks
        # follow rank 0's view of the stop file, so that they stop at the same step. One extra
        # checkpoint comes early in the run, and another before the engines begin to work.
        stopping = trainer.broadcast(parts.run.stop_file.exists())
        save_step(parts, state, extra_checkpoints.added_to(plan), stopping=stopping)
        if stopping:
            pace.close()
            return

    finish(parts, state, pace, history)


def begin(parts: TrainerParts, state: RunState, history: History) -> tuple[RunState, Pace]:
    """Prepare the first step of this attempt. Must be called on all ranks."""
    # A new run first evaluates the untrained student, as the baseline of every curve.
    if state.step == 0:
        metrics = weight_memory(parts) | teacher_lengths(parts) | evaluate(parts, 0)
        if state.measured_lr is not None:
            metrics["measured_lr"] = state.measured_lr
        log_start(parts, metrics, history)
        state = with_validation(parts.config, state, metrics)
    else:
        log_resume(history)
    state = resumed(parts.config, state)
    pace = start_pace(parts, state)
    # After a kill, the exports may be ahead of the checkpoint or behind it.
    keep_best(parts, state)
    export_step(parts, state)
    return state, pace


def collect(parts: TrainerParts, step: int) -> Batch:
    """Free GPU memory for colocated engines if they have to sample, and collect the step's batch.

    Must be called on all ranks.
    """
    if wakes_engines(parts, step):
        make_room(parts)
    batch = parts.collector.collect(step)
    prefetch_teacher(parts, step + 1)
    check_alignment(batch.selection.metrics, parts.config.checks)
    return batch


def prefetch_teacher(parts: TrainerParts, step: int) -> None:
    """Start copying the first teacher of `step` to the GPU in the background.

    Nothing is prefetched if colocated engines need that memory first.
    """
    if not wakes_engines(parts, step):
        parts.collector.prefetch(step)


def learning_rate(
    config: OptimizerConfig, step: int, num_steps: int, progress: float | None = None
) -> float:
    """Return the learning rate: linear warmup, then constant, or cosine or linear decay to 0.

    In a run with a deadline, the decay follows its `progress` and can cut the warmup short.
    """
    assert config.lr != "auto"
    warming = config.lr * (step + 1) / (config.warmup_steps + 1)
    if progress is not None:
        return min(warming, decayed_rate(config, progress))
    if step < config.warmup_steps:
        return warming
    if config.decay == "constant":
        return config.lr
    progress = (step - config.warmup_steps) / max(num_steps - config.warmup_steps, 1)
    return decayed_rate(config, progress)


def decayed_rate(config: OptimizerConfig, progress: float) -> float:
    """Return the learning rate of a schedule that reaches 0 at a `progress` of 1."""
    assert config.lr != "auto"
    if config.decay == "constant":
        return config.lr * min((1 - progress) / COOLDOWN, 1)
    if config.decay == "linear":
        return config.lr * (1 - progress)
    return config.lr * 0.5 * (1 + math.cos(math.pi * progress))


def take_step(
    parts: TrainerParts, samples: Sequence[Sample], rate: float, accepts: Accepts, state: RunState
) -> StepResult:
    """Take one optimizer step on every replica's `samples` at learning rate `rate`.

    The result's log-probs are those of this replica's trainable samples, wherever they ran.

    If `accepts` aborts the run, the weights are still those of `state`, which is checkpointed
    before the error propagates.

    Must be called on all ranks.
    """
    replica = parts.replica
    balanced = replica.rebalance(trainable_samples(samples, replica))
    loss = parts.algorithm.loss(partial(replica.measure, balanced.samples))
    try:
        result = replica.step(balanced.samples, loss, learning_rate=rate, accepts=accepts)
    except FloatingPointError:  # Raised on every rank, so collectives are safe here.
        flush_rollouts(parts)
        parts.trainer.await_save(wait=True)
        if state.step and not parts.trainer.broadcast(is_whole(parts.run.checkpoint(state.step))):
            save(parts.run, parts.trainer, state, parts.config.checkpoint.keep, config=parts.config)
            parts.trainer.await_save(wait=True)
        raise
    return replace(result, logprobs=balanced.send_back(result.logprobs))


def trainable_samples(samples: Sequence[Sample], peers: Replicas = ALONE) -> Sequence[Sample]:
    """Drop samples whose token weights are all zero. If no replica has any other, each keeps one.

    A step needs at least one sample. Must be called on all ranks.
    """
    trainable = [sample for sample in samples if sample.counts]
    return trainable if any(peers.gather(len(trainable))) else samples[:1]


def utilisation(parts: TrainerParts, samples: Sequence[Sample], seconds: float) -> dict[str, float]:
    """Return the MFU metrics of a step, to which each replica's `samples` contribute their part.

    Must be called on all ranks.
    """
    if parts.utilisation is None:
        return {}
    local = parts.utilisation.metrics(trainable_samples(samples, parts.replica), seconds)
    shares = parts.replica.gather(local)
    return {name: sum(share[name] for share in shares) for name in shares[0]}


def fill_student_logprobs(
    parts: TrainerParts, batch: Batch, result: StepResult, *, first: bool
) -> Batch:
    """Fill in student log-probs from the training forward pass if there was no scoring pass.

    Until now such a batch held the rollout engine's log-probs in their place. The `first` batch is
    therefore checked again here, before the updated weights are synced or saved. Fixed answers get
    theirs in any case, for the rollout log.

    Must be called on all ranks.
    """
    algorithm = parts.algorithm
    if not result.taken or isinstance(algorithm, Supervised):
        return batch
    if algorithm.scoring.student:
        trained = with_trained_logprobs(batch, result).items()
        fixed = {index: item for index, item in trained if item.rollout.is_fixed}
        shard = dict(zip(batch.indices, batch.scored, strict=True)) | fixed
        return replace(batch, scored=list(shard.values()))
    if not any(parts.replica.gather(len(batch.scored))):
        return batch
    shard = dict(zip(batch.indices, batch.scored, strict=True))
    shard |= with_trained_logprobs(batch, result)
    selection = select(algorithm, shard, parts.replica)
    if first or batch.checks_engines:
        startup.check_first_batch(selection.metrics, parts.config)
    metrics = {**batch.metrics, **selection.metrics}
    return replace(batch, selection=selection, scored=list(shard.values()), metrics=metrics)


def with_trained_logprobs(batch: Batch, result: StepResult) -> dict[int, Scored]:
    """Return the responses that the step trained on by position, with that pass's log-probs."""
    shard = dict(zip(batch.indices, batch.scored, strict=True))
    selected = [index for index in batch.selection.selected if index in shard]
    samples = zip(selected, batch.selection.samples, strict=False)
    trained = [index for index, sample in samples if sample.counts]
    return {
        index: replace(shard[index], student=TokenScores(logprobs_R=logprobs_R))
        for index, logprobs_R in zip(trained, result.logprobs, strict=False)
    }


def validate(parts: TrainerParts, state: RunState, plan: Plan) -> tuple[RunState, dict[str, float]]:
    """Compute the held-out metrics if they are due, and decide whether the run ends here.

    Must be called on all ranks.
    """
    metrics = evaluate(parts, state.step) if plan.validates else {}
    state = with_validation(parts.config, state, metrics)
    return with_ending(parts.config, state, is_last=plan.is_last), metrics


def evaluate(parts: TrainerParts, steps_taken: int) -> dict[str, float]:
    """Compute the held-out metrics, if the run has any.

    They never use FP8. The export does not either, and its rounding can exceed the KL itself.

    Must be called on all ranks.
    """
    if not parts.heldout.texts:
        return {}
    reclaim_room(parts)
    metrics: dict[str, float] = {}
    with timed(metrics, "time/evaluate"), parts.clock.pause("evaluate"), bf16_scores(parts.trainer):
        file = parts.run.heldout_file(steps_taken) if parts.trainer.is_writer else None
        metrics |= parts.heldout.measure(parts.trainer, file, at_start=steps_taken == 0)
    return metrics


def weight_memory(parts: TrainerParts) -> dict[str, float]:
    """Return the size of this rank's weights, with and without sharing between models."""
    shared_gib, unshared_gib = parts.trainer.weights_gib()
    return {"memory/weights_gib": shared_gib, "memory/weights_apart_gib": unshared_gib}


def teacher_lengths(parts: TrainerParts) -> dict[str, float]:
    """Measure the teachers' held-out responses, as a baseline for the student's.

    A response counts as truncated if it reaches either its own length limit or the rollouts'.
    """
    config = parts.config
    metrics: dict[str, float] = {}
    for name, heldout in config.evaluate.heldout.items():
        lengths = [span.num_scored for span in parts.heldout.texts.get(name, ())]
        if lengths and config.rollout is not None:
            limit = min(heldout.max_tokens, config.rollout.max_tokens)
            metrics[f"texts/{name}/tokens"] = fmean(lengths)
            metrics[f"texts/{name}/truncated"] = fmean(length >= limit for length in lengths)
    return metrics


def log_start(parts: TrainerParts, measured: Mapping[str, float], history: History) -> None:
    """Log the measurements of the untrained student as step 0."""
    if parts.trainer.is_writer:
        write_metrics(parts, 0, {"branch": "start", **parts.start_metrics, **measured}, history)
        report_progress(parts, 0, parts.config.steps, "start")
        for line in history.gaps.lines():
            log.info("%s", line)
        log_warnings(parts, 0, history)


def log_resume(history: History) -> None:
    """Repeat the latest KLs and the current warnings, since every attempt has its own log."""
    for line in history.gaps.lines():
        log.info("%s", line)
    for alarm in history.warnings.alarms:
        if alarm.is_active:
            log.warning("%s", alarm)


def log_step(
    parts: TrainerParts,
    plan: Plan,
    batch: Batch,
    result: StepResult,
    extra: Mapping[str, float],
    history: History,
) -> None:
    """Write the step's rollouts, and on rank 0 its metrics, progress, log line and new warnings.

    Must be called on all ranks.
    """
    steps_taken = plan.step
    with shared_errors(parts.replica):
        if parts.rollout_log is not None:
            parts.rollout_log.write(steps_taken, batch)
    if not parts.trainer.is_writer:
        return
    max_norm = parts.config.optimizer.clip_grad
    values = {
        "loss": result.loss,
        "grad_norm": result.grad_norm,
        "clipped": float(0 < max_norm < result.grad_norm),
        "learning_rate": result.learning_rate,
        "train/tokens": result.num_tokens,
        "train/tokens_per_s": result.num_tokens / extra["time/train"],
        **result.experts,
        **batch.metrics,
        **extra,
    }
    if parts.config.minutes is not None:
        values |= {"progress": plan.progress, "time/used": parts.clock.seconds}
    write_metrics(parts, steps_taken, {"branch": batch.branch, **values}, history)
    if parts.sample_tables is not None:
        parts.sample_tables.write(steps_taken, plan.total_steps, batch)
    report_progress(parts, steps_taken, plan.total_steps, batch.branch)
    for line in step_lines(parts.run, history):
        log.info("%s", line)
    log_warnings(parts, steps_taken, history)


def write_metrics(
    parts: TrainerParts, step: int, row: Mapping[str, float | str], history: History
) -> None:
    """Add a step's metrics to the history, and write them with the closed gaps that follow."""
    assert parts.metrics is not None
    history.add({"step": step, **row})
    parts.metrics.write(step, {**row, **history.gaps.metrics(step)})


def log_warnings(parts: TrainerParts, step: int, history: History) -> None:
    """Log the warnings that appeared or cleared at `step`, and update Weights & Biases."""
    assert parts.metrics is not None
    alarms = history.warnings.alarms
    for text in news(alarms, step):
        log.warning("%s", text)
    parts.metrics.show_warnings({alarm.title: str(alarm) for alarm in alarms if alarm.is_active})


def report_progress(
    parts: TrainerParts, steps_taken: int, steps: int, phase: str, done: bool = False
) -> None:
    """Write the progress file that the launcher and `megadistill status` read."""
    parts.run.write_progress({"step": steps_taken, "steps": steps, "phase": phase, "done": done})


def save_step(parts: TrainerParts, state: RunState, plan: Plan, *, stopping: bool) -> None:
    """Write the checkpoint and the exports that are due. Must be called on all ranks."""
    if plan.validates:
        keep_best(parts, state)
    if plan.saves or stopping or state.ending:
        save_checkpoint(parts, state)
    if plan.saves and not stopping:
        export_step(parts, state)
    parts.trainer.await_save(wait=stopping)


def save_checkpoint(parts: TrainerParts, state: RunState) -> None:
    """Start saving `state`, the weights, and the rollouts that are pending for later steps.

    Must be called on all ranks.
    """
    config = parts.config
    with parts.clock.pause("save"):
        flush_rollouts(parts)
        pending = pending_share(parts)
        save(
            parts.run, parts.trainer, state, config.checkpoint.keep, pending=pending, config=config
        )
        if config.minutes is not None and "save" not in parts.clock.longest:
            parts.trainer.await_save(wait=True)  # This measures how long the last one will take.
        elif is_last_idle_step(parts, state.step):
            parts.trainer.await_save(wait=True)  # An engine's failure would also kill the writers.


def flush_rollouts(parts: TrainerParts) -> None:
    """Wait until the rollout log is complete, so that no checkpoint is ahead of it.

    Must be called on all ranks.
    """
    with shared_errors(parts.replica):
        if parts.rollout_log is not None:
            parts.rollout_log.flush()


def finish(parts: TrainerParts, state: RunState, pace: Pace, history: History) -> None:
    """Wait for the last checkpoint, export the student, and mark the run as done.

    The checkpoint comes first, so that no training is lost if the export fails.

    Must be called on all ranks.
    """
    assert state.ending is not None
    parts.trainer.await_save(wait=True)
    export_final(parts)
    pace.close()
    keep_best(parts, state)  # No earlier checkpoint needs its models any more.
    parts.trainer.barrier()
    if parts.trainer.is_writer:
        assert parts.metrics is not None
        shutil.rmtree(parts.run.pools, ignore_errors=True)
        report_progress(parts, state.step, state.step, "done", done=True)
        if result := parts.run.read_result():
            why = REASONS[state.ending.reason]
            log.info("The run ended because %s. Its result is step %s.", why, result.export_step)
        for line in (*history.skip_lines(), *closing_lines(history.warnings.alarms)):
            log.warning("%s", line)
        parts.metrics.close()  # This comes last, because it may wait for Weights & Biases.
