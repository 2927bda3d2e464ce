"""Samples from the teachers at startup: held-out texts, and the answers of `fixed.generate`.

The run's rollout engines take a teacher's weights for this, and get the student's back afterward.
"""

import logging
from collections.abc import Mapping, Sequence
from functools import partial

from megadistill.algorithms import Mopd
from megadistill.config import resolve_path
from megadistill.config.algorithm import CustomMopdConfig
from megadistill.data.pools import PromptPool
from megadistill.inference.rollout.protocol import teacher_version
from megadistill.inference.rollout.seeds import seed_for
from megadistill.inference.weight_sync.files import published_at
from megadistill.launch.runtime.stopping import StoppedAtStartup
from megadistill.models.embedding_rows import sampling_teacher
from megadistill.trainer.first_rank import from_first_rank
from megadistill.trainer.generated import GeneratedAnswers
from megadistill.trainer.parts import TrainerParts, make_room
from megadistill.trainer.state import RunState
from megadistill.types import Prompt, Rollout

log = logging.getLogger(__name__)


def sample_teacher(
    parts: TrainerParts,
    teacher: str,
    prompts: Sequence[Prompt],
    max_tokens: int,
    *,
    seed: int,
    settings: Mapping[str, float] | None = None,
) -> list[Rollout]:
    """Sample a teacher's responses, with any `settings` in place of those of `rollout`.

    Only rank 0 calls this, after all ranks have called `make_room`.
    """
    config = parts.config
    sampler = parts.sampler
    assert sampler is not None
    model = config.teachers[teacher]
    is_student = resolve_path(model.path) == resolve_path(config.student.path)
    version = 0 if is_student else teacher_version(list(config.teachers).index(teacher))
    if sampler.version != version:
        sampler.publish(version, published_at(sampling_teacher(config, model)))
    seeds = [seed_for(seed, version, prompt.id) for prompt in prompts]
    return sampler.generate(prompts, seeds, max_tokens, settings=settings)


def generate_answers(
    parts: TrainerParts,
    state: RunState,
    pools: Mapping[str, PromptPool],
    generated: Mapping[str, GeneratedAnswers],
) -> None:
    """Let each branch's teacher answer the prompts that the run will draw and that lack an answer.

    Raises `StoppedAtStartup` between two batches if the run is asked to stop. Must be called on all
    ranks.
    """
    for name, answers in generated.items():
        pool = pools[parts.config.algorithm.generating_branches[name].pool]
        count = min(len(pool.train), _num_drawn(parts, state, pool.name))
        missing: list[int] = []
        if parts.trainer.is_writer:
            answers.open(answers.file_names())
            rows = pool.rows(0, count)
            missing = [row for row in rows if not answers.has(pool.train[row])]
        # A step's batch is known to fit `rollout.timeout_s`, and a smaller one would idle engines.
        rollout = parts.config.rollout
        assert rollout is not None
        size = max(parts.config.batch.size, rollout.engines * rollout.max_num_seqs)
        num_missing = parts.trainer.broadcast(len(missing))
        for first in range(0, num_missing, size):
            if parts.trainer.broadcast(parts.run.stop_file.exists()):
                parts.close()
                raise StoppedAtStartup("The answers that were generated so far are saved.")
            done = count - num_missing + first
            make_room(parts)
            prompts = [pool.train[row] for row in missing[first : first + size]]
            progress = f"{done} of {count}"
            from_first_rank(
                parts.trainer, partial(_answer, parts, name, answers, prompts, progress)
            )
        answers.open(from_first_rank(parts.trainer, answers.file_names))
        if parts.trainer.is_writer:
            log.info("branch %s: %s", name, answers.describe())


def _answer(
    parts: TrainerParts,
    branch: str,
    answers: GeneratedAnswers,
    prompts: Sequence[Prompt],
    progress: str,
) -> None:
    teacher = parts.config.algorithm.generating_branches[branch].teacher
    assert teacher is not None
    log.info("branch %s: teacher %s has answered %s prompts", branch, teacher, progress)
    rollouts = sample_teacher(
        parts,
        teacher,
        prompts,
        answers.max_tokens,
        seed=parts.config.seed,
        settings=answers.sampling,
    )
    answers.save(prompts, rollouts)


def _num_drawn(parts: TrainerParts, state: RunState, pool: str) -> int:
    """Return an upper bound on the prompts that the whole run draws from a pool."""
    config = parts.config
    algorithm = parts.algorithm
    assert isinstance(algorithm, Mopd)
    steps = range(state.step, config.steps)
    schedule = getattr(config.algorithm, "schedule", None)
    adapts = getattr(schedule, "kind", None) in ("velocity", "counteraction")
    if adapts or isinstance(config.algorithm, CustomMopdConfig):
        remaining = len(steps) * config.batch.size
    else:
        names = [name for name, branch in algorithm.branches.items() if branch.pool == pool]
        remaining = sum(algorithm.draws(step).get(name, 0) for step in steps for name in names)
    # Gradient measurements and the FP8 check use the pool's first prompts.
    aside = (
        config.evaluate.gradients.prompts,
        config.checks.fp8_prompts,
        getattr(schedule, "prompts", 0),
    )
    return max(state.cursors.get(pool, 0) + remaining, *aside)
