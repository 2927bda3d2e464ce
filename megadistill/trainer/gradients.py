"""Measures how well the branches' gradients and teachers agree (CaMOPD, section 4.4).

The training loop does so every `evaluate.gradients.every` steps. `evaluate/probe_runs.py` also runs
this module as a program on saved checkpoints. It then uses each branch's latest stored rollouts,
and needs neither rollout engines nor an optimizer. The metrics have the prefix `probe/`.
"""

import json
import os
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import combinations, groupby
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import pyarrow.parquet as pq

from megadistill.algorithms import Mopd, make_algorithm
from megadistill.algorithms.coherence import agreement, branch_coherence, dot_error
from megadistill.algorithms.peers import Total, means
from megadistill.algorithms.sharding import branch_shard, select
from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.own_process import run_alone
from megadistill.config import RunConfig
from megadistill.data.tokens.teacher_view import TeacherViews
from megadistill.inference.rollout.store import read_rollouts
from megadistill.launch.rundir import RunDir
from megadistill.models.megatron.trainer import MegatronTrainer
from megadistill.models.tokenizers import load_teacher_views
from megadistill.trainer.collect import OnPolicyCollector
from megadistill.trainer.parts import TrainerParts, make_room
from megadistill.trainer.scoring import RolloutScorer
from megadistill.trainer.startup import common_tokenizer
from megadistill.trainer.teacher_setup import open_teachers
from megadistill.trainer.teachers import Teachers
from megadistill.trainer.timing import timed
from megadistill.types import FloatArray, Replica, Rollout, Sample, Scored

if TYPE_CHECKING:
    from megadistill.evaluate.probe_runs import ProbeArguments

CONFLICT = 1.0
"""The difference in a token's log-prob, in nats, above which two teachers conflict."""


def compare_gradients(parts: TrainerParts, steps_taken: int) -> dict[str, float]:
    """Compare the branches' gradients if the algorithm or `evaluate.gradients` asks.

    A schedule that adapts to counteracting gradients updates itself here. The setting only reports.

    Must be called on all ranks.
    """
    algorithm = parts.algorithm
    replica = parts.replica
    collector = parts.collector
    config = parts.config.evaluate.gradients
    if not isinstance(algorithm, Mopd):
        return {}
    assert isinstance(collector, OnPolicyCollector)
    metrics: dict[str, float] = {}
    with timed(metrics, "time/probe"):
        if num_prompts := algorithm.num_compared():
            sketches = {
                branch: replica.sketch(samples, algorithm.loss(partial(replica.measure, samples)))
                for branch, samples in collector.compare(steps_taken, num_prompts).items()
            }
            metrics |= algorithm.compare(sketches)
        if config.every and steps_taken % config.every == 0:
            make_room(parts)
            shard = collector.shard_aside(steps_taken, config.prompts)
            metrics |= measure_shard(
                replica, algorithm, shard, views=collector.views, teachers=collector.teachers
            )
    # Do not log `time/probe` for a step that measured nothing.
    return metrics if len(metrics) > 1 else {}


def measure_shard(
    replica: Replica,
    algorithm: Mopd,
    shard: Mapping[int, Scored],
    *,
    exact: bool = False,
    views: TeacherViews,
    teachers: Teachers,
) -> dict[str, float]:
    """Compute the `probe/...` metrics of each branch, branch pair and teacher pair.

    `shard` holds this replica's responses from all branches. Each response gets its own backward
    pass, of which a sketch is kept, or the full gradient if `exact`. The weights do not change.

    Must be called on all ranks.
    """
    metrics: dict[str, float] = {}
    gradients: dict[str, FloatArray] = {}
    for branch in algorithm.branches:
        responses = branch_shard(shard, branch, replica)
        selected = select(algorithm, responses, replica).selected
        samples = select(algorithm.without_selection(), responses, replica).samples
        loss = algorithm.loss(partial(replica.measure, samples))
        # Every replica takes part in every backward pass, but only the owner has a sample in it.
        passes: list[list[Sample]] = [[] for _ in range(sum(replica.gather(len(samples))))]
        positions = list(responses) if replica.count > 1 else range(len(samples))
        for position, sample in zip(positions, samples, strict=True):
            passes[position].append(sample)
        # The token weights already include 1 / N. Undo it, so that the mean of these rows is the
        # gradient of a step on all samples.
        gradients[branch] = len(passes) * np.stack(
            [replica.sketch(local, loss, exact=exact) for local in passes]
        )
        coherence = branch_coherence(gradients[branch], selected)
        metrics |= {f"probe/{branch}/{name}": value for name, value in coherence.items()}
    metrics |= agreement({branch: rows_NM.mean(axis=0) for branch, rows_NM in gradients.items()})
    for first, second in combinations(gradients, 2):
        if min(len(gradients[first]), len(gradients[second])) > 1:
            error = dot_error(gradients[first], gradients[second])
            metrics[f"probe/{first}_{second}_dot_error"] = error
    scored = list(shard.values())
    return metrics | _conflicts(replica, algorithm, scored, views, teachers)


def _conflicts(
    replica: Replica,
    algorithm: Mopd,
    scored: Sequence[Scored],
    views: TeacherViews,
    others: Teachers,
) -> dict[str, float]:
    """Compute the teachers' mean log-prob difference, and how often it exceeds `CONFLICT`.

    Served teachers and those with their own tokenizer are left out. So are those with their own
    chat template if there are trajectories, whose turns the student's template has joined. All
    teachers read a response in the `teacher_context` of its branch.
    """
    named = (branch.teacher for branch in algorithm.branches.values())
    teachers = dict.fromkeys(name for name in named if name and others.is_plain(name))
    if algorithm.config.environments:
        teachers = dict.fromkeys(name for name in teachers if name not in views.tokenizers)
    if len(teachers) < 2:
        return {}
    logprobs: dict[str, FloatArray] = {}
    for name in teachers:
        viewed: list[Rollout] = []
        for branch, items in groupby(scored, key=lambda item: item.branch):
            context = algorithm.branches[branch].teacher_context
            viewed += views.rollouts(name, [item.rollout for item in items], context)
        scores = replica.score(name, [rollout.span for rollout in viewed])
        logprobs[name] = np.concatenate([np.empty(0, np.float32), *scores])
    totals: dict[str, Total] = {}
    for first, second in combinations(teachers, 2):
        difference = np.abs(logprobs[first] - logprobs[second])
        totals[f"probe/{first}_{second}_conflict"] = Total.of(difference)
        totals[f"probe/{first}_{second}_conflict_share"] = Total.of(difference > CONFLICT)
    return means(replica, totals)


def measure_checkpoint(
    run: RunDir, config: RunConfig, arguments: ProbeArguments
) -> dict[str, float]:
    """Measure one checkpoint in the layout of `config`; return its step and metrics.

    Must be called on all ranks.
    """
    tokenizer = common_tokenizer(config)
    trainer = MegatronTrainer(config, trains=False)
    state = trainer.load(run.checkpoint(arguments.step))
    views = load_teacher_views(config, tokenizer)
    algorithm = make_algorithm(config, tokenizer, state["algorithm"], views)
    assert isinstance(algorithm, Mopd)
    rollouts = {
        name: latest_rollouts(run, name, arguments.step)[: arguments.samples]
        for name in algorithm.branches
    }
    replica = trainer.whole_batch
    teachers = open_teachers(config, tokenizer, views, run, replica)
    scorer = RolloutScorer(
        algorithm=algorithm, trainer=trainer, replica=replica, views=views, teachers=teachers
    )
    shard = scorer.score_shared(rollouts)
    metrics = measure_shard(
        replica, algorithm, shard, exact=arguments.exact, views=views, teachers=teachers
    )
    trainer.close()
    return {"step": arguments.step} | metrics


def latest_rollouts(run: RunDir, branch: str, step: int) -> list[Rollout]:
    """Return the branch's rollouts from the last step up to `step` that trained on it."""
    for number in range(step, 0, -1):
        file = run.rollout_file(number)
        if file.exists():
            branches = pq.read_table(file, columns=["branch"])["branch"].to_pylist()
            rollouts = zip(read_rollouts(file), branches, strict=True)
            if matching := [rollout for rollout, name in rollouts if name == branch]:
                return matching
    raise ValueError(f"{run.path}/rollouts: branch {branch} has no rollouts up to step {step}.")


def main() -> None:
    """Run one rank of this module with the arguments `JSON FILE`; rank 0 writes FILE."""
    # Imported here because it loads the plotting code, which the training loop does not need.
    from megadistill.evaluate.probe_runs import ProbeArguments  # noqa: PLC0415

    arguments = ProbeArguments.model_validate_json(sys.argv[1])
    run = RunDir(arguments.run)
    metrics = measure_checkpoint(run, arguments.config(), arguments)
    if os.environ.get("RANK", "0") == "0":
        write_atomic(Path(sys.argv[2]), json.dumps(metrics, indent=2) + "\n")


if __name__ == "__main__":
    run_alone(main)
