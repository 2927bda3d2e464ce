"""Connects to served teachers, prepares the alignment for other tokenizers, and checks both."""

import logging
from collections.abc import Iterator, Mapping, Sequence

import numpy as np
from transformers import PreTrainedTokenizerBase

from megadistill.algorithms.peers import shared_errors
from megadistill.config import ConfigError, RunConfig
from megadistill.config.capabilities import equal_teacher_problems
from megadistill.config.schema import ChecksConfig
from megadistill.convert.families import num_shared_ids, vocabulary_size
from megadistill.data.alignment import Aligner
from megadistill.data.pools import PromptPool
from megadistill.data.teacher_view import TeacherViews
from megadistill.data.token_bytes import TokenBytes
from megadistill.report.noise import describe_noise
from megadistill.rollout.connection import EngineError
from megadistill.rollout.seeds import seed_for
from megadistill.rollout.teacher_client import ServedTeacher, TeacherServers
from megadistill.rollout.teacher_endpoint import TeacherEndpoint
from megadistill.rollout.teacher_limits import teacher_context
from megadistill.rundir import RunDir
from megadistill.trainer.parts import Parts, make_room
from megadistill.trainer.teachers import Question, Teachers
from megadistill.trainer.whole_batch import WholeBatch
from megadistill.types import FloatArray, Replica, Rollout, ScoreRequest

log = logging.getLogger(__name__)

NOISE_PROMPTS = 4
NOISE_TOKENS = 64
"""The number and the length of the responses on which the noise is measured."""
MIN_SIGNAL = 3.0
"""A mean absolute gap of at most this many times the noise does not tell two models apart."""
MIN_NOISE = 1e-5
"""The noise that is assumed even in fp32, in nats."""
NUM_PROBE_TEXTS = 32
PROBE_TOKENS = 8
"""The number of texts that an endpoint tokenizes, and the vocabulary entries in each."""


def open_teachers(
    config: RunConfig,
    tokenizer: PreTrainedTokenizerBase,
    views: TeacherViews,
    run: RunDir,
    replica: Replica,
) -> Teachers:
    """Build the aligners, and connect a replica's leader to the served teachers.

    Must be called on all ranks.
    """
    own = [name for name, teacher in config.teachers.items() if teacher.tokenizer == "own"]
    contexts = {name: teacher_context(config, name) for name in own}
    served: dict[str, ServedTeacher | None] = {}
    with shared_errors(replica):
        aligners = {name: _aligner(config, name, tokenizer, views) for name in own}
        for name, teacher in config.teachers.items():
            if teacher.is_served:
                served[name] = None
            if teacher.serve is not None and replica.is_leader:
                servers = TeacherServers.connect(run, config, name, replica.index)
                served[name] = ServedTeacher(servers)
            elif teacher.endpoint is not None and replica.is_leader:
                endpoint = TeacherEndpoint(name, teacher.endpoint)
                served[name] = ServedTeacher(endpoint)
                if replica.index == 0:
                    check_endpoint(endpoint, views.tokenizers.get(name, tokenizer))
                contexts[name] = _endpoint_context(config, name, endpoint)
    return Teachers(
        served=served,
        aligners=aligners,
        contexts=replica.share(contexts),
        num_ids=num_shared_ids(config),
    )


def _aligner(
    config: RunConfig, name: str, tokenizer: PreTrainedTokenizerBase, views: TeacherViews
) -> Aligner:
    try:
        student = TokenBytes(tokenizer, num_shared_ids(config))
        teacher = TokenBytes(views.tokenizers[name], vocabulary_size(config.teachers[name]))
    except ValueError as error:
        raise ConfigError(f"teachers.{name}.tokenizer: found own, but {error}") from None
    return Aligner(student, teacher)


def check_endpoint(endpoint: TeacherEndpoint, tokenizer: PreTrainedTokenizerBase) -> None:
    """Raise `ConfigError` unless the server tokenizes as the teacher's local tokenizer does.

    Otherwise it would score other tokens than those that are meant, without any error.
    """
    try:
        endpoint.max_model_len()  # A wrong model name gets its own message.
    except EngineError as error:  # At startup, the cause is usually a wrong URL.
        raise ConfigError(str(error)) from None
    texts = list(_probe_texts(tokenizer))
    for text, found in zip(texts, endpoint.tokenize(texts), strict=True):
        if found != (expected := tokenizer.encode(text, add_special_tokens=False)[1:]):
            raise ConfigError(
                f"{endpoint.name}: the server has another tokenizer than the teacher's `path`. It "
                f"reads {text!r} as {found}, expected {expected}. Set `path` to the model that it "
                "serves, and `tokenizer: own` if that model's tokenizer is not the student's."
            )


def _probe_texts(tokenizer: PreTrainedTokenizerBase) -> Iterator[str]:
    """Yield short texts that cover the end token, the turn markers and the range of the IDs."""
    chat = [{"role": "user", "content": "a"}]
    prompt = tokenizer.apply_chat_template(chat, tokenize=False, add_generation_prompt=True)
    markers = [token for token in tokenizer.get_added_vocab() if token in str(prompt)]
    yield " ".join(["a", str(tokenizer.eos_token), *markers])
    ids = np.linspace(0, tokenizer.vocab_size - 1, NUM_PROBE_TEXTS * PROBE_TOKENS).astype(int)
    for row in ids.reshape(NUM_PROBE_TEXTS, -1):
        yield f"a a {tokenizer.decode(row.tolist(), skip_special_tokens=True)}"


def _endpoint_context(config: RunConfig, name: str, endpoint: TeacherEndpoint) -> int:
    """Return the longest sequence that an endpoint can score, which must cover the run's."""
    length = endpoint.max_model_len()
    if length is not None and length <= config.context:
        raise ConfigError(
            f"{endpoint.name}: the server's context is {length} tokens, expected at least "
            f"{config.context + 1} (data.max_prompt_tokens + rollout.max_tokens + 1)"
        )
    return teacher_context(config, name) if length is None else length - 1


def measure_noise(
    parts: Parts, pools: Mapping[str, PromptPool], views: TeacherViews, *, is_new: bool
) -> dict[str, float]:
    """Measure and log how much of each served teacher's gap is rounding.

    The trainer cannot load every served model, so the difference between vLLM and the trainer is
    measured on the student, which both have. The teacher's own noise is the change of its scores
    with the batch. In a new run, raises `ConfigError` if a branch would select by noise.

    Must be called on all ranks.
    """
    config = parts.config
    metrics: dict[str, float] = {}
    for name in parts.teachers.served:
        rollouts = _sample(parts, pools, name)
        student = parts.engine.score("student", [rollout.span for rollout in rollouts])
        viewed = zip(rollouts, views.rollouts(name, rollouts), strict=True)
        questions = [Question(rollout=rollout, span=view.span) for rollout, view in viewed]
        together = _logprobs(parts, name, questions)
        alone = [_logprobs(parts, name, [question])[0] for question in questions]
        noise = {
            "engines": _mean_difference(student, [rollout.logprobs_R for rollout in rollouts]),
            "batching": _mean_difference(together, alone),
            "gap": _mean_difference(together, student),
        }
        metrics |= {f"noise/{name}/{kind}": value for kind, value in noise.items()}
        is_noise = noise["gap"] <= MIN_SIGNAL * max(noise["engines"], noise["batching"], MIN_NOISE)
        if is_noise and is_new and (problems := list(equal_teacher_problems(config, name))):
            raise ConfigError("\n".join([*problems, describe_noise(name, noise)]))
        if parts.engine.is_writer:
            warning = " The gap is at the level of the noise." if is_noise else ""
            log.info("%s%s", describe_noise(name, noise), warning)
    return metrics


def check_alignment(metrics: Mapping[str, float], limits: ChecksConfig) -> None:
    """Raise `ConfigError` if a teacher with its own tokenizer scored too little of a batch."""
    for key, value in metrics.items():
        branch, _, quantity = key.partition("/")
        if quantity == "aligned_fraction" and value < limits.min_aligned_fraction:
            raise ConfigError(
                f"checks.min_aligned_fraction: the teacher of branch {branch!r} could score "
                f"{value:.0%} of the student's tokens, expected at least "
                f"{limits.min_aligned_fraction:.0%}. The two tokenizers cut this text too "
                "differently, or the responses exceed the teacher's context. Use another teacher, "
                "or lower this limit."
            )


def _sample(parts: Parts, pools: Mapping[str, PromptPool], teacher: str) -> list[Rollout]:
    """Sample a few short responses to the teacher's prompts, without affecting the training."""
    config = parts.config
    assert config.rollout is not None
    branches = list(config.algorithm.all_branches().values())
    branch = next((branch for branch in branches if branch.teacher == teacher), branches[0])
    prompts = pools[branch.pool].train[:NOISE_PROMPTS]
    seeds = [seed_for(config.seed, -1, prompt.id) for prompt in prompts]
    make_room(parts)
    rollouts = []
    with shared_errors(parts.replica):
        if parts.sampler is not None:
            limit = min(NOISE_TOKENS, config.rollout.max_tokens)
            rollouts = parts.sampler.generate(prompts, seeds, limit)
    return parts.engine.broadcast(rollouts)


def _logprobs(parts: Parts, teacher: str, questions: Sequence[Question]) -> list[FloatArray]:
    """Score the same responses on every rank. Unaligned tokens get NaN."""
    whole = WholeBatch(parts.engine)
    asked = parts.teachers
    if not parts.engine.is_writer:  # The other leaders would only repeat rank 0's requests.
        asked = Teachers(served={teacher: None}, aligners=asked.aligners, contexts=asked.contexts)
    answers = asked.ask(whole, teacher, questions, ScoreRequest())()
    return [
        np.where(True if one.aligned_R is None else one.aligned_R, one.scores.logprobs_R, np.nan)
        for one in answers
    ]


def _mean_difference(first: Sequence[FloatArray], second: Sequence[FloatArray]) -> float:
    difference = np.abs(np.concatenate(first) - np.concatenate(second))
    scored = difference[~np.isnan(difference)]
    return float(scored.mean()) if len(scored) else 0.0
