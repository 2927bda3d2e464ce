"""Do the branches' gradients pull together, and do their teachers agree? CaMOPD section 4.4.

A run measures this every `evaluate.probe.every` steps. Afterwards `probe_runs` has it done for the checkpoints that
are kept, on the newest rollouts of each branch, by ranks without engines and without an optimizer.
"""

import json
import os
import sys
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import combinations
from pathlib import Path

import numpy as np
import pyarrow.parquet as pq

from megadistill.algorithms import Mopd, make_algorithm
from megadistill.algorithms.coherence import agreement, branch_coherence, dot_error
from megadistill.config import RunConfig
from megadistill.evaluate.probe_runs import ProbeArguments
from megadistill.megatron.engine import Engine
from megadistill.rollout.store import read_rollouts
from megadistill.rundir import RunDir
from megadistill.support.atomic import write_atomic
from megadistill.trainer.collect import OnPolicyCollector
from megadistill.trainer.startup import common_tokenizer
from megadistill.types import FloatArray, Rollout, Scored

CONFLICT = 1.0
"""Nats between two teachers' log-probabilities of a token from which they conflict."""


def measure(
    engine: Engine, algorithm: Mopd, scored: Sequence[Scored], *, exact: bool = False
) -> dict[str, float]:
    """Metrics `probe/...`: of each branch, of every pair of them, and of every pair of teachers.

    `scored` are responses of all branches; each takes a backward pass of its own, of which a sketch is
    kept, or all of it (`exact`). Changes no weight. Collective.
    """
    found: dict[str, float] = {}
    gradients: dict[str, FloatArray] = {}
    for branch in algorithm.branches:
        own = [item for item in scored if item.branch == branch]
        selected = algorithm.select(own).selected
        samples = replace(algorithm, selects=False).select(own).samples
        loss = algorithm.loss(partial(engine.measure, samples))
        # Their weights hold 1 / N already; the mean of these rows is the gradient of a step on all.
        gradients[branch] = len(samples) * np.stack(
            [engine.sketch([sample], loss, exact=exact) for sample in samples]
        )
        coherent = branch_coherence(gradients[branch], selected)
        found |= {f"probe/{branch}/{name}": value for name, value in coherent.items()}
    found |= agreement({branch: rows_NM.mean(axis=0) for branch, rows_NM in gradients.items()})
    for first, second in combinations(gradients, 2):
        if min(len(gradients[first]), len(gradients[second])) > 1:
            error = dot_error(gradients[first], gradients[second])
            found[f"probe/{first}_{second}_dot_error"] = error
    return found | _conflicts(engine, algorithm, scored)


def _conflicts(engine: Engine, algorithm: Mopd, scored: Sequence[Scored]) -> dict[str, float]:
    """How far teachers differ on the same tokens: the mean in nats, and the share beyond `CONFLICT`."""
    teachers = dict.fromkeys(branch.teacher for branch in algorithm.branches.values())
    if len(teachers) < 2:
        return {}
    spans = [item.rollout.span for item in scored]
    logprobs = {name: np.concatenate(engine.score(name, spans)) for name in teachers}
    found: dict[str, float] = {}
    for first, second in combinations(teachers, 2):
        difference = np.abs(logprobs[first] - logprobs[second])
        found[f"probe/{first}_{second}_conflict"] = float(difference.mean())
        found[f"probe/{first}_{second}_conflict_share"] = float((difference > CONFLICT).mean())
    return found


def probe(run: RunDir, config: RunConfig, arguments: ProbeArguments) -> dict[str, float]:
    """Metrics of one checkpoint with its `step`, in the layout of `config`. Collective."""
    tokenizer = common_tokenizer(config)
    engine = Engine(config, trains=False)
    state = engine.load(run.checkpoint(arguments.step))
    algorithm = make_algorithm(config, tokenizer, state["algorithm"])
    assert isinstance(algorithm, Mopd)
    newest = {
        name: latest_rollouts(run, name, arguments.step)[: arguments.samples]
        for name in algorithm.branches
    }
    collector = OnPolicyCollector(algorithm, {}, engine, None, {})
    found = measure(engine, algorithm, collector.score(newest), exact=arguments.exact)
    engine.close()
    return {"step": arguments.step} | found


def latest_rollouts(run: RunDir, branch: str, step: int) -> list[Rollout]:
    """A branch's rollouts of the last step that drew from it, up to `step`."""
    for number in range(step, 0, -1):
        file = run.rollout_file(number)
        if file.exists():
            branches = pq.read_table(file, columns=["branch"])["branch"].to_pylist()
            rollouts = zip(read_rollouts(file), branches, strict=True)
            if found := [rollout for rollout, name in rollouts if name == branch]:
                return found
    raise ValueError(f"{run.path}/rollouts: found none of branch {branch} up to step {step}")


def main() -> None:
    """A rank: `python -m megadistill.trainer.probe ARGUMENTS FILE`, of which the first writes the file."""
    arguments = ProbeArguments.model_validate_json(sys.argv[1])
    run = RunDir(arguments.run)
    found = probe(run, arguments.config(), arguments)
    if os.environ.get("RANK", "0") == "0":
        write_atomic(Path(sys.argv[2]), json.dumps(found, indent=2) + "\n")


if __name__ == "__main__":
    main()
