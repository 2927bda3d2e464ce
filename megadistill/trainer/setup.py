"""Setup of a run: load and check its components, and restore its latest checkpoint."""

import logging
import os
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path

from transformers import PreTrainedTokenizerBase

from megadistill.algorithms import OnPolicy, Supervised, make_algorithm
from megadistill.algorithms.peers import shared_errors
from megadistill.algorithms.sharding import whole_batch_reason
from megadistill.common.metrics import MetricWriter
from megadistill.common.utils.hashing import content_hash
from megadistill.common.utils.locks import held_lock
from megadistill.common.version import __version__
from megadistill.config import RunConfig, resolve_path
from megadistill.config.schema import scoring_chunk_tokens
from megadistill.data.manifest import manifest
from megadistill.data.pools import PromptPool
from megadistill.data.tokens.teacher_view import TeacherViews
from megadistill.evaluate.heldout import Heldout, Texts, answer_texts, as_rows, teacher_texts
from megadistill.evaluate.teacher_states import MAX_CACHED_TOKENS, TeacherStates
from megadistill.inference.rollout.pool.client import EnginePool, pool_config
from megadistill.inference.rollout.pool.fetcher import Fetcher
from megadistill.inference.rollout.sampler import Sampler
from megadistill.launch.rundir import RunDir
from megadistill.migrations.files.stored_reading import rules_as_begun
from megadistill.models.megatron.loading import spec_of
from megadistill.models.megatron.timeouts import TEXTS_WAIT_S
from megadistill.models.megatron.trainer import MegatronTrainer
from megadistill.models.tokenizers import load_teacher_views
from megadistill.trainer import startup
from megadistill.trainer.collect import AnswerCollector, Collector, OnPolicyCollector
from megadistill.trainer.draws import Draws
from megadistill.trainer.early_checks import start_engines, try_outputs
from megadistill.trainer.first_rank import from_first_rank
from megadistill.trainer.fp8_check import bf16_scores
from megadistill.trainer.generated import GeneratedAnswers
from megadistill.trainer.measured_rate import with_measured_rate
from megadistill.trainer.parts import TrainerParts, make_room, shares_gpus
from megadistill.trainer.pending import restore_pending
from megadistill.trainer.planning.estimate import engine_working_bytes
from megadistill.trainer.planning.utilisation import Utilisation
from megadistill.trainer.pools import open_pools, read_pools, share_pools, wait_for_pools
from megadistill.trainer.residency import choose_residency
from megadistill.trainer.rewards.rewarder import Rewarder
from megadistill.trainer.rollout_log import open_rollout_log
from megadistill.trainer.sample_tables import open_sample_tables
from megadistill.trainer.scoring import RolloutScorer
from megadistill.trainer.state import RunState, fingerprint, model_fingerprints, restore
from megadistill.trainer.teacher_noise import measure_noise
from megadistill.trainer.teacher_sampling import generate_answers, sample_teacher
from megadistill.trainer.teacher_setup import open_teachers
from megadistill.trainer.teachers import Teachers
from megadistill.trainer.template_check import check_templates
from megadistill.trainer.timing import Clock
from megadistill.types import Prompt, Replica, Rollout, Trainer

log = logging.getLogger(__name__)


def assemble(run: RunDir, started: float | None = None) -> tuple[TrainerParts, RunState]:
    """Load the data and models, connect to the engines, and restore the run.

    `started` is the `time.monotonic()` from which the attempt counts against `minutes`.

    Must be called on all ranks.
    """
    clock = Clock(started)
    config = rules_as_begun(run.load_config(), run.path)
    tokenizer = startup.common_tokenizer(config)
    startup.check_models(config)
    views = load_teacher_views(config, tokenizer)
    pools, engines, trainer = _start(run, config, tokenizer, views)
    state = restore(run, trainer, config)
    _check_trainer(trainer, pools, state)
    state = with_measured_rate(state, trainer, tokenizer)
    generating = config.algorithm.generating_branches
    generated = {name: GeneratedAnswers.of(run, config, name, state.models) for name in generating}
    parts = _build(run, trainer, engines, pools, tokenizer, views, state, generated)
    if trainer.is_writer:
        run.record_inputs(config)
    try_outputs(parts, state)
    restore_pending(parts, state)
    generate_answers(parts, state, pools, generated)
    heldout = _heldout(parts, pools, tokenizer, views)
    start_engines(parts, state, pools)
    start_metrics = measure_noise(parts, pools, views, is_new=state.step == 0)
    if parts.rewarder is not None:
        with shared_errors(parts.replica):
            parts.rewarder.wait_until_ready()
    trainer.barrier()
    return replace(parts, heldout=heldout, start_metrics=start_metrics, clock=clock), state


def _build(  # noqa: PLR0913 - everything that `assemble` has loaded
    run: RunDir,
    trainer: MegatronTrainer,
    engines: EnginePool | None,
    pools: Mapping[str, PromptPool],
    tokenizer: PreTrainedTokenizerBase,
    views: TeacherViews,
    state: RunState,
    generated: Mapping[str, GeneratedAnswers],
) -> TrainerParts:
    """Build the components that need no sampling. Only colocated `engines` are connected yet."""
    config = trainer.config
    metrics = None
    if trainer.is_writer:
        metrics = MetricWriter(run.metrics_file, config.log, config.name, state.step, config)
        for line in startup.describe_run(run, pools):
            logging.info(line)
    algorithm = make_algorithm(config, tokenizer, state.algorithm, views)
    replica = replica_for(trainer, algorithm)
    rewarder = None
    if config.algorithm.rewarded_pools:
        rewarder = Rewarder(config, tokenizer, is_leader=replica.is_leader)

    draws = None if isinstance(algorithm, Supervised) else Draws(algorithm, pools)
    sampler = None
    fetcher = None
    if config.rollout is not None:
        fetcher = Fetcher.connect(run, config.rollout)
        if trainer.is_writer:
            sampler = _sampler(
                engines or EnginePool.connect(run, pool_config(config)), trainer, draws
            )

    collector: Collector
    if isinstance(algorithm, Supervised):
        teachers = Teachers()
        (pool,) = config.algorithm.pools.values()
        collector = AnswerCollector(algorithm, pools[pool], tokenizer, state.cursors, replica)
    else:
        teachers = open_teachers(config, tokenizer, views, run, replica)
        if state.step == 0:
            _check_equal_starts(trainer, algorithm, pools)
        scorer = RolloutScorer(
            algorithm=algorithm,
            trainer=trainer,
            replica=replica,
            views=views,
            teachers=teachers,
            rewarder=rewarder,
        )
        collector = OnPolicyCollector(
            Draws(algorithm, pools),
            scorer,
            state.cursors,
            config.batch.responses,
            sampler=sampler if config.algorithm.needs_rollouts else None,
            fetcher=fetcher,
            generated=generated,
        )
        if sampler and sampler.scheduler.continuous and config.algorithm.needs_rollouts:
            max_age = sampler.scheduler.max_age()
            logging.info("continuous sampling: a trained token is at most %d steps old", max_age)

    return TrainerParts(
        run=run,
        config=config,
        trainer=trainer,
        algorithm=algorithm,
        collector=collector,
        sampler=sampler,
        metrics=metrics,
        utilisation=Utilisation(config, trainer.size, gpu=trainer.world.device.type == "cuda"),
        fetcher=fetcher,
        rollout_log=open_rollout_log(run, replica),
        sample_tables=open_sample_tables(run, config, metrics),
        teachers=teachers,
        rewarder=rewarder,
        engine_working_bytes=engine_working_bytes(spec_of(config, config.student), config),
    )


def replica_for(trainer: Trainer, algorithm: OnPolicy | Supervised) -> Replica:
    """Return the replica that `algorithm` can work on, and log why if batches are not sharded."""
    reason = whole_batch_reason(algorithm)
    if reason is None:
        return trainer.replica
    if trainer.replica.count > 1 and trainer.is_writer:
        log.warning(
            "Every trainer rank holds the whole batch, because %s. Host memory therefore grows "
            "with batch.size; see docs/extending.md.",
            reason,
        )
    return trainer.whole_batch


def _start(
    run: RunDir, config: RunConfig, tokenizer: PreTrainedTokenizerBase, views: TeacherViews
) -> tuple[dict[str, PromptPool], EnginePool | None, MegatronTrainer]:
    """Return the pools, rank 0's connection to any colocated engines, and the trainer."""
    pools = None
    engines = None
    if os.environ.get("RANK", "0") != "0":
        wait_for_pools(run)
    else:
        pools = _load_pools(run, config, tokenizer, views)
        if shares_gpus(config):
            # Wait for colocated engines before loading any model. vLLM may size its KV cache from
            # the free memory at startup, and what it leaves decides what stays on the GPU.
            engines = EnginePool.connect(run, pool_config(config))
    choose = partial(choose_residency, run, config, engines)
    trainer = MegatronTrainer(config, choose_residency=choose)
    return pools or open_pools(run), engines, trainer


def _check_trainer(
    trainer: MegatronTrainer, pools: Mapping[str, PromptPool], state: RunState
) -> None:
    """Check the models' scores, and restore whether they are computed in FP8."""
    trainer.scores_fp8 = trainer.scores_fp8 and state.scores_fp8
    with bf16_scores(trainer):  # FP8 scales depend on all the sequences of a micro-batch.
        startup.check_packing(trainer.config, trainer.replica.score)
    startup.check_vocabularies(trainer.config, pools, trainer.whole_batch.read)


def _load_pools(
    run: RunDir, config: RunConfig, tokenizer: PreTrainedTokenizerBase, views: TeacherViews
) -> dict[str, PromptPool]:
    """Build and check the pools, and share them with any other ranks. Only rank 0 calls this."""
    pools = read_pools(config, tokenizer)
    startup.check_pools(pools, config)
    check_templates(config, tokenizer, pools, views)
    marks = manifest(config.data, tokenizer, pools) | views.fingerprints()
    startup.check_data(run, config, marks, writes=True)
    if int(os.environ.get("WORLD_SIZE", "1")) == 1:
        return pools
    share_pools(run, pools)
    return open_pools(run)


def _sampler(engines: EnginePool, trainer: MegatronTrainer, draws: Draws | None) -> Sampler:
    """Build rank 0's sampler. Without `draws`, it only samples held-out texts."""
    config = trainer.config
    assert config.rollout is not None
    return Sampler(
        engines,
        config.rollout,
        draws.sampled_branches if draws else lambda _: (),
        seed=config.seed,
        num_steps=config.steps,
        part_tokens=scoring_chunk_tokens(config, trainer.size),
        residency=trainer.residency if shares_gpus(config) else "all",
        group_sizes=dict.fromkeys(config.algorithm.rewarded_pools, config.batch.responses),
        environments=dict.fromkeys(config.algorithm.environments, config.batch.responses),
    )


def _check_equal_starts(
    trainer: MegatronTrainer, algorithm: OnPolicy, pools: Mapping[str, PromptPool]
) -> None:
    """Check each of a new run's teachers against the student."""
    branch_by_teacher = {branch.teacher: branch for branch in algorithm.branches.values()}
    for branch in branch_by_teacher.values():
        startup.check_equal_start(trainer.config, branch, pools, trainer.whole_batch.score)


def _heldout(
    parts: TrainerParts,
    pools: Mapping[str, PromptPool],
    tokenizer: PreTrainedTokenizerBase,
    views: TeacherViews,
) -> Heldout:
    """Build the held-out evaluation that the config asks for."""
    evaluate = parts.config.evaluate
    if not evaluate.every:
        return Heldout()
    texts = _teacher_texts(parts, pools, views) if evaluate.heldout else {}
    texts |= answer_texts(evaluate.answers, pools, tokenizer, views)
    return Heldout(
        texts=texts,
        teachers=evaluate.teachers,
        start_file=start_file(parts.config, texts),
        states=_teacher_states(parts.trainer, texts),
    )


def _teacher_states(trainer: MegatronTrainer, texts: Texts) -> dict[str, TeacherStates]:
    """Run the teachers on the held-out answers whose hidden states can be kept."""
    config = trainer.config
    states = {}
    room = MAX_CACHED_TOKENS * trainer.replica.count
    for name, metric in config.evaluate.answers.items():
        num_tokens = sum(span.num_scored for span in texts[name])
        if metric.teacher is not None and num_tokens <= room:
            with bf16_scores(trainer):
                states[name] = TeacherStates(trainer.replica, metric.teacher, texts[name])
            room -= num_tokens
    return states


def start_file(config: RunConfig, texts: Texts) -> Path | None:
    """Return the file that caches step-0 metrics between runs sharing `texts`, or None.

    Its name hashes the models, the texts and every setting that affects rounding, so the contents
    do not depend on which run writes it first. A run with a deadline has to time them itself.
    """
    if config.evaluate.texts is None or config.minutes is not None:
        return None
    rounding_keys = {"student", "teachers", "precision", "head", "parallel", "batch"}
    identity = [
        list(model_fingerprints(config).values()),
        config.model_dump(mode="json", include=rounding_keys),
        [__version__, config.on_gpu, config.context],
        config.evaluate.teachers,
        as_rows(texts),
    ]
    return Path(resolve_path(config.evaluate.texts)) / f"start-{content_hash(identity)}.json"


def _teacher_texts(
    parts: TrainerParts, pools: Mapping[str, PromptPool], views: TeacherViews
) -> Texts:
    """Sample the teachers' held-out answers once, leaving the last teacher in the engines.

    Runs that share the texts wait for whichever samples them first, so shared texts use a fixed
    seed.
    """
    config = parts.config
    shared = config.evaluate.texts
    seed = config.seed if shared is None else 0

    def sample(teacher: str, prompts: Sequence[Prompt], max_tokens: int) -> list[Rollout]:
        make_room(parts)
        work = partial(sample_teacher, parts, teacher, prompts, max_tokens, seed=seed)
        return from_first_rank(parts.trainer, work)

    heldout = config.evaluate.heldout
    if shared is None:
        return teacher_texts(heldout, pools, parts.run.texts_file, sample, parts.trainer, views)
    file = Path(resolve_path(shared)).absolute() / f"{texts_key(config, pools, views)}.json"
    with ExitStack() as stack:
        if parts.trainer.is_writer:
            file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            busy = (
                f"evaluate.texts: another run has been sampling {file} for an hour. "
                "Stop that run, or wait for it to finish."
            )
            stack.enter_context(held_lock(file.with_suffix(".lock"), TEXTS_WAIT_S, lambda: busy))
        return teacher_texts(heldout, pools, file, sample, parts.trainer, views)


def texts_key(
    config: RunConfig, pools: Mapping[str, PromptPool], views: TeacherViews | None = None
) -> str:
    """Hash the teachers, prompts and length limits that determine the held-out texts."""
    identity: dict[str, list[object]] = {}
    for name, heldout in config.evaluate.heldout.items():
        teacher = heldout.teacher
        prompts = pools[heldout.pool].heldout[: heldout.prompts]
        identity[name] = [
            fingerprint(config.teachers[teacher].path),
            heldout.max_tokens,
            *(prompt.token_ids for prompt in prompts),
        ]
        if views and (teacher in views.tokenizers or views.heldout_context(teacher, heldout.pool)):
            identity[name].append([views.heldout_prompt(teacher, p).token_ids for p in prompts])
    return content_hash(identity)
