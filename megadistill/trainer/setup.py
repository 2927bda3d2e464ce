"""Loads and checks the parts of a run, and restores its last checkpoint."""

import logging
import math
import os
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

from transformers import PreTrainedTokenizerBase

from megadistill import __version__
from megadistill.algorithms import OnPolicy, Supervised, make_algorithm
from megadistill.algorithms.raft import TEACHER_WORDS
from megadistill.config import ConfigError, RunConfig, resolve_path
from megadistill.config.algorithm import DistillationConfig
from megadistill.config.schema import ModelConfig
from megadistill.convert.families import read_spec
from megadistill.data.manifest import manifest
from megadistill.data.pools import PromptPool, make_pools
from megadistill.evaluate.heldout import Heldout, Texts, answer_texts, as_rows, teacher_texts
from megadistill.megatron.engine import Engine
from megadistill.metrics import MetricWriter
from megadistill.planning.utilisation import Utilisation
from megadistill.preflight import used_pools
from megadistill.resolve import resolve
from megadistill.rollout.client import EnginePool
from megadistill.rollout.protocol import FIRST_TEACHER_VERSION, teacher_version
from megadistill.rollout.sampler import Sampler
from megadistill.rollout.seeds import seed_for
from megadistill.rundir import RunDir
from megadistill.support.hashing import content_hash
from megadistill.support.locks import held_lock
from megadistill.trainer import startup
from megadistill.trainer.collect import AnswerCollector, Collector, OnPolicyCollector
from megadistill.trainer.state import RunState, fingerprint, restore, restore_ahead
from megadistill.types import Prompt, Rollout
from megadistill.weight_sync.files import publish_adapter, publish_files, published_at

TEXTS_WAIT_S = 3600.0
"""For a run that samples texts which this one shares."""


@dataclass
class Parts:
    """The parts of a run on this rank; `metrics` and `sampler` are None except on rank 0."""

    run: RunDir
    config: RunConfig
    engine: Engine
    algorithm: OnPolicy | Supervised = field(init=False)
    collector: Collector = field(init=False)
    sampler: Sampler | None = None
    heldout: Heldout = field(default_factory=Heldout)
    metrics: MetricWriter | None = None
    utilisation: Utilisation | None = None
    """What steps are measured by; `assemble` makes it."""
    published: int = 0
    """Version of the weights that the rollout engines hold; they start with the student's, 0."""

    def close(self) -> None:
        """Leave the other ranks and hand the metrics over."""
        self.engine.close()
        if self.metrics is not None:
            self.metrics.close()


def assemble(run: RunDir) -> tuple[Parts, RunState]:
    """Load models, data and engines; restore the newest whole checkpoint. Collective."""
    config = run.load_config()
    tokenizer = startup.common_tokenizer(config)
    pools = _read_pools(config, tokenizer)
    startup.check_pools(pools, config)
    sampler = None
    if shares_gpus(config) and os.environ.get("RANK", "0") == "0":
        # vLLM takes what is free when it starts; a trainer that loads meanwhile would count as its own.
        sampler = _connect(run, config, int(os.environ.get("WORLD_SIZE", "1")))
    engine = Engine(config)
    marks = manifest(config.data, tokenizer, pools)
    startup.check_data(run, config, marks, writes=engine.is_writer)
    state = restore(run, engine, config)
    engine.scores_fp8 &= state.scores_fp8
    parts = Parts(run=run, config=config, engine=engine)
    startup.check_vocabularies(config, pools, engine.read)
    if engine.is_writer:
        parts.metrics = MetricWriter(run.metrics_file, config.log, config.name, state.step)
        for line in startup.describe_run(run, pools):
            logging.info(line)
    parts.algorithm = algorithm = make_algorithm(config, tokenizer, state.algorithm)
    if engine.is_writer and config.rollout is not None:
        parts.sampler = sampler or _connect(run, config, engine.size)
        if ahead := restore_ahead(run, state):
            size = config.batch.size * config.batch.responses
            parts.sampler.restore_pending(state.step, ahead, size)
    if isinstance(algorithm, Supervised):
        (pool,) = config.algorithm.pools.values()
        parts.collector = AnswerCollector(algorithm, pools[pool], tokenizer, state.cursors)
    else:
        if state.step == 0:
            for branch in {own.teacher: own for own in algorithm.branches.values()}.values():
                startup.check_equal_start(config, branch, pools, engine.score)
        parts.collector = OnPolicyCollector(
            algorithm, pools, engine, parts.sampler, state.cursors, config.batch.responses
        )
    parts.heldout = _heldout(parts, pools, tokenizer)
    if parts.published != state.step:
        publish_student(parts, state.step)
    engine.barrier()
    gpu = engine.world.device.type == "cuda"
    parts.utilisation = Utilisation(config, engine.size, gpu=gpu)
    return parts, state


def make_room(parts: Parts) -> None:
    """Engines that share the trainers' GPUs are about to wake: give back what nobody needs meanwhile. Collective."""
    if shares_gpus(parts.config):
        parts.engine.make_room()


def shares_gpus(config: RunConfig) -> bool:
    """Whether engines and trainers take turns on the same GPUs."""
    rollout = config.rollout
    return config.on_gpu and rollout is not None and rollout.placement == "colocated"


def publish_student(parts: Parts, version: int) -> dict[str, float]:
    """Stream the student to the running engines, which echo version and checksum. Collective.

    Nothing to do without engines, or where answers are trained on: engines then sample the student
    at its start alone. Waits for rollouts that are under way. Returns what rank 0 logs of it.
    """
    config, found = parts.config, dict[str, float]()
    if config.rollout is None or not config.algorithm.needs_rollouts:
        return found
    make_room(parts)
    student = config.student
    alone = student.lora is not None and student.lora.publish == "adapter"
    tensors = parts.engine.adapter_tensors() if alone else parts.engine.hf_tensors()
    if parts.sampler is None:
        for _ in tensors:
            raise AssertionError("only rank 0 receives tensors")
    else:
        parts.sampler.wait_pending()
        if alone and parts.published >= FIRST_TEACHER_VERSION:
            # An adapter changes the student's start, and the engines hold a teacher.
            parts.sampler.publish(0, published_at(resolve("model", student.path)))
        begun = time.perf_counter()
        if alone or config.publishes_files:
            if alone:
                published = publish_adapter(tensors, parts.run.weights, version, student)
            else:
                published = publish_files(tensors, parts.run.weights, version)
            parts.sampler.publish(version, published)
            num_bytes = published.num_bytes
        else:
            num_bytes = parts.sampler.stream(version, tensors).num_bytes
        seconds = time.perf_counter() - begun
        found = {"publish/gb": num_bytes / 1e9, "publish/gb_per_s": num_bytes / 1e9 / seconds}
    parts.published = version
    parts.engine.barrier()
    return found


def _read_pools(config: RunConfig, tokenizer: PreTrainedTokenizerBase) -> dict[str, PromptPool]:
    """The pools that the run reads; where answers are trained on, those that fit with theirs."""
    names, longest = used_pools(config), longest_answered(config)
    answered = config.algorithm.answered_pools
    return make_pools(
        config.data, tokenizer, config.seed, names, max_answered=longest, answered=answered
    )


def longest_answered(config: RunConfig) -> int | None:
    """Tokens of the longest prompt with its answer that is trained on; None without answers.

    The student reads both. RAFT's teacher reads the prompt, its own or another's answer, a few words
    around them, and a response. Raises `ConfigError` when responses leave no room for that.
    """
    algorithm = config.algorithm
    if algorithm.longest_answered is None:
        return None
    longest = min(algorithm.longest_answered, _context(config, config.student))
    if not algorithm.answers_in_context:
        return longest
    assert config.rollout is not None
    (teacher,) = algorithm.teachers.values()
    context = _context(config, config.teachers[teacher])
    room = context - config.rollout.max_tokens - TEACHER_WORDS
    if room <= 0:
        raise ConfigError(
            f"rollout.max_tokens: found {config.rollout.max_tokens}, which leaves no room for prompt "
            f"and answer in the context of teachers.{teacher}, {context}"
        )
    return min(longest, room // algorithm.answers_in_context)


def _context(config: RunConfig, model: ModelConfig) -> int:
    return read_spec(resolve("model", model.path)).for_context(config.context).max_positions


def _connect(run: RunDir, config: RunConfig, num_trainers: int) -> Sampler:
    assert config.rollout is not None
    engines = EnginePool.connect(run, config.rollout)
    return Sampler(
        engines,
        config.rollout,
        seed=config.seed,
        num_steps=config.steps,
        part_tokens=scored_together(config, num_trainers),
    )


def scored_together(config: RunConfig, num_trainers: int) -> float:
    """Tokens of finished rollouts that are scored while others are still sampled.

    A micro-batch for each data-parallel rank and each teacher, which may have to be fetched. Infinite
    where all have to be there: with fixed turns, which promise the same bits, where engines and trainer
    share GPUs, where a teacher reads the answer to another prompt of the batch, or where the student's
    graphs wait for the choice among all.
    """
    rollout, parallel = config.rollout, config.parallel
    assert rollout is not None
    algorithm = config.algorithm
    together = rollout.dealing == "turns" or rollout.placement == "colocated"
    keeps = isinstance(algorithm, DistillationConfig) and algorithm.selection == "kept_graph"
    if together or keeps or algorithm.answers_in_context > 1:
        return math.inf
    num_shares = num_trainers // (parallel.tp * parallel.pp * parallel.cp)
    num_teachers = len(set(algorithm.teachers.values()))
    return num_shares * num_teachers * config.batch.micro_batch_tokens


def _heldout(
    parts: Parts, pools: Mapping[str, PromptPool], tokenizer: PreTrainedTokenizerBase
) -> Heldout:
    """What the configuration wants measured."""
    evaluate = parts.config.evaluate
    if not evaluate.every:
        return Heldout()
    texts = _teacher_texts(parts, pools) if evaluate.heldout else {}
    texts |= answer_texts(evaluate.answers, pools, tokenizer)
    teachers = {name: config.teacher for name, config in evaluate.heldout.items()}
    return Heldout(texts=texts, teachers=teachers, start_file=start_file(parts.config, texts))


def start_file(config: RunConfig, texts: Texts) -> Path | None:
    """Where runs that share `texts` keep what they measure before the first step; None where nothing is shared.

    Named by the models, the texts and the settings that change rounding, so that it is the same which run comes first.
    """
    if config.evaluate.texts is None:
        return None
    models = (config.student, *config.teachers.values())
    how = {"student", "teachers", "precision", "head", "parallel", "batch"}
    asked = [
        [fingerprint(model.path) for model in models],
        config.model_dump(mode="json", include=how),
        [__version__, config.on_gpu, config.context],
        {name: own.teacher for name, own in config.evaluate.heldout.items()},
        as_rows(texts),
    ]
    return Path(resolve_path(config.evaluate.texts)) / f"start-{content_hash(asked)}.json"


def _teacher_texts(parts: Parts, pools: Mapping[str, PromptPool]) -> Texts:
    """Sample the teachers' held-out answers once; leaves the last teacher in the engines.

    Runs that share them wait for the first that samples, whose seed does not count.
    """
    config = parts.config
    shared = config.evaluate.texts
    seed = config.seed if shared is None else 0

    def sample(teacher: str, prompts: Sequence[Prompt], max_tokens: int) -> list[Rollout]:
        make_room(parts)
        path = resolve_path(config.teachers[teacher].path)
        if path == resolve_path(config.student.path):
            version = 0
        else:
            version = teacher_version(list(config.teachers).index(teacher))
        rollouts: list[Rollout] = []
        if parts.sampler is not None:
            if parts.published != version:
                parts.sampler.publish(version, published_at(resolve("model", path)))
            seeds = [seed_for(seed, version, prompt.id) for prompt in prompts]
            rollouts = parts.sampler.generate(prompts, seeds, max_tokens)
        parts.published = version
        return parts.engine.broadcast(rollouts)

    heldout = config.evaluate.heldout
    if shared is None:
        return teacher_texts(heldout, pools, parts.run.texts_file, sample, parts.engine)
    file = Path(resolve_path(shared)).absolute() / f"{texts_key(config, pools)}.json"
    with ExitStack() as stack:
        if parts.engine.is_writer:
            file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            busy = f"evaluate.texts: another run has sampled {file} for an hour; end it, or wait"
            stack.enter_context(held_lock(file.with_suffix(".lock"), TEXTS_WAIT_S, lambda: busy))
        return teacher_texts(heldout, pools, file, sample, parts.engine)


def texts_key(config: RunConfig, pools: Mapping[str, PromptPool]) -> str:
    """Identifies the answers that a run measures on: by teachers, their prompts and lengths."""
    asked = {
        name: [
            *(fingerprint(config.teachers[own.teacher].path), own.max_tokens),
            *(prompt.token_ids for prompt in pools[own.pool].heldout[: own.prompts]),
        ]
        for name, own in config.evaluate.heldout.items()
    }
    return content_hash(asked)
