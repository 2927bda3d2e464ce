"""Startup checks that stop a run before it trains on wrong data, tokens or log-probs."""

import json
import logging
from collections.abc import Callable, Mapping, Sequence
from itertools import takewhile

import numpy as np
from transformers import PreTrainedTokenizerBase

from megadistill.common.utils.atomic import write_atomic
from megadistill.config import ConfigError, RunConfig
from megadistill.config.distillation import BranchConfig
from megadistill.config.rollout import RolloutConfig
from megadistill.data.manifest import FILE
from megadistill.data.pools import PromptPool, token_counts
from megadistill.data.tokens.tokenizer import answer_end
from megadistill.data.tokens.tokenizer_files import check_same_end
from megadistill.data.tokens.vocabularies import Vocabulary, can_stop_at, describe_tokens
from megadistill.inference.backend.model_files import has_delta_net
from megadistill.launch.rundir import RunDir, changed_values
from megadistill.launch.runtime.final_errors import CheckError, KernelError
from megadistill.migrations.files.stored_manifest import read_manifest, update_manifest
from megadistill.models.architectures.config_checks import also_comparing
from megadistill.models.architectures.transformers_checks import reading_differences
from megadistill.models.embedding_rows import num_shared_ids, vocabulary_size
from megadistill.models.resolve import resolve_model, teacher_directory
from megadistill.models.tokenizers import load_tokenizer, teacher_tokenizer
from megadistill.trainer.preflight import check_heldout_sizes, check_teacher_ids, model_problems
from megadistill.trainer.rewards.checks import check_rewards
from megadistill.types import FloatArray, ScoreRequest, TokenScores, TokenSpan

log = logging.getLogger(__name__)

NUM_CHECK_PROMPTS = 2
"""The number of prompts per branch that `check_equal_start` scores."""

MAX_CHECK_TOKENS = 32
"""The number of tokens scored at the end of each such prompt."""

MASS_TOLERANCE = 1e-3
"""How far the fp32 sum of all token probabilities may be from 1."""

PACKING_LIMITS = {True: (1e-3, 1e-3), False: (0.05, 0.5)}
"""The mean change of a log-prob, in nats, that `check_packing` allows in fp32 and otherwise. The
first limit is for another neighbor, and the second for having none, which changes the rounding.
"""

FP32_LIMITS = {"max_mean_log_ratio": 0.02, "max_masked_fraction": 0.005}
BF16_LIMITS = {"max_mean_log_ratio": 0.08, "max_masked_fraction": 0.02}
"""The default limits of the first batch. In bf16, vLLM's and Megatron-Core's log-probs differ by
0.03 nats on SmolLM2-135M. Wrong weights or a wrong tokenizer give 1 or more.
"""
TEMPERED_LIMITS = {"max_masked_fraction": 0.5}
"""The default with a sampling temperature, `top_p` or `top_k`, which masks some tokens."""


def check_models(config: RunConfig) -> None:
    """Repeat the preflight checks of the models, which may have been skipped or be out of date.

    Raises `ConfigError`.
    """
    with also_comparing(reading_differences):
        problems = model_problems(config)
    if problems:
        raise ConfigError("\n".join(problems))


def common_tokenizer(config: RunConfig) -> PreTrainedTokenizerBase:
    """Return the student's tokenizer, after checking the teachers that must share its token IDs.

    Distillation compares probabilities by token ID. Raises `ConfigError` if a teacher lacks a token
    that it must know, or gives it a different ID, or if the chat template or end token is missing.
    """
    student = load_tokenizer(config.student.path)
    if not student.chat_template:
        raise ConfigError(
            f"student.path: {config.student.path} has no chat template. Use a chat model, or add "
            "a template to its tokenizer."
        )
    if (end := answer_end(student)[-1]) != student.eos_token_id:
        log.warning(
            "student.path: the chat template ends a turn with %r, but the tokenizer's end token is "
            "%r. Answers are trained to end as in the template, and sampling stops at both.",
            student.decode([end]),
            student.decode([student.eos_token_id]),
        )
    for name, model in config.teachers.items():
        if model.path != config.student.path and model.tokenizer != "own":
            _check_ids(config, name, student)
    return student


def _check_ids(config: RunConfig, name: str, student: PreTrainedTokenizerBase) -> None:
    """Require equal IDs for the tokens that a teacher must know, and log any other differences."""
    model = config.teachers[name]
    teacher = teacher_tokenizer(model)
    teacher_vocab = teacher.get_vocab()
    student_vocab = student.get_vocab()
    theirs = Vocabulary(directory=teacher_directory(model), ids=teacher_vocab)
    ours = Vocabulary(directory=resolve_model(config.student.path), ids=student_vocab)
    try:
        check_teacher_ids(model, theirs, ours)
        if not can_stop_at(theirs.directory, str(student.eos_token), student.eos_token_id):
            check_same_end(teacher.eos_token_id, student.eos_token_id)
    except ValueError as error:
        raise ConfigError(f"teachers.{name}.path: {error}") from None
    if added := ours.new_tokens(theirs):
        shared = num_shared_ids(config)
        effect = "It gives them almost no probability, so the student unlearns them on its prompts"
        if any(student_vocab[token] >= shared for token in added):
            effect = "It cannot be resized, so the student cannot write them in this run"
        log.warning(
            "teachers.%s: lacks the student's %s. %s.", name, describe_tokens(added), effect
        )
    if conflicts := ours.conflicts(theirs):
        log.warning(
            "teachers.%s: reads the student's %s as %s, which it has at the same IDs. If its "
            "prompts or responses contain them, set its `tokenizer: own`.",
            name,
            describe_tokens([ours.tokens[token_id] for token_id in conflicts]),
            describe_tokens([theirs.tokens[token_id] for token_id in conflicts]),
        )
    extra_tokens = {
        "student": student_vocab.keys() - teacher_vocab,
        "teacher": teacher_vocab.keys() - student_vocab,
    }
    for owner, tokens in extra_tokens.items():
        if tokens:
            examples = ", ".join(sorted(tokens)[:5])
            log.info("teachers.%s: only the %s knows %s", name, owner, examples)
    for kind in ("bos_token", "pad_token"):
        if (token := getattr(teacher, kind)) != (expected := getattr(student, kind)):
            log.info("teachers.%s: its %s is %r, the student's is %r", name, kind, token, expected)


def check_vocabularies(
    config: RunConfig,
    pools: Mapping[str, PromptPool],
    read: Callable[[str, Sequence[TokenSpan], ScoreRequest], list[TokenScores]],
) -> None:
    """Check that every model puts all its probability on the shared token IDs.

    Embedding rows that only pad the vocabulary must have zero probability.

    Must be called on all ranks.
    """
    prompt = next(pool.train[0] for pool in pools.values() if pool.train)
    for name, size in _vocabulary_sizes(config).items():
        token_ids_N = np.asarray(prompt.token_ids, dtype=np.int32) % size
        span = TokenSpan(token_ids_N=token_ids_N, num_scored=1)
        (scores,) = read(name, [span], ScoreRequest(top_k=size))
        top = scores.top_k
        assert top is not None
        mass = float(np.exp(top.logprobs_RK.astype(np.float64)).sum())
        num_ids = len(np.unique(top.ids_RK[(top.ids_RK >= 0) & (top.ids_RK < size)]))
        if num_ids != size or not abs(mass - 1) <= MASS_TOLERANCE:  # NaN also fails.
            raise KernelError(
                f"{name}: padded vocabulary rows have nonzero probability. {num_ids} of its {size} "
                f"token ids have a total probability of {mass:.6f}; expected all of them to sum "
                f"to 1 (within {MASS_TOLERANCE})."
            )


def _vocabulary_sizes(config: RunConfig) -> dict[str, int]:
    """Return the number of token IDs that each model in the trainer gives probability to."""
    shared = num_shared_ids(config)
    return {"student": shared} | {
        name: vocabulary_size(teacher) if teacher.tokenizer == "own" else shared
        for name, teacher in config.trainer_teachers.items()
    }


def check_packing(
    config: RunConfig, score: Callable[[str, Sequence[TokenSpan]], list[FloatArray]]
) -> None:
    """Require that a packed sequence gets the same scores as the sequence alone.

    A kernel that ignores the boundaries would make student and teachers err alike, which no other
    check notices. `score` must pack its spans on one replica, and must not use FP8.

    Must be called on all ranks.
    """
    rng = np.random.default_rng(0)
    size = min(_vocabulary_sizes(config).values())
    # The longer sequence is packed first.
    short, first, second = (
        TokenSpan(token_ids_N=rng.integers(0, size, length, dtype=np.int32), num_scored=length - 1)
        for length in (7, 9, 9)
    )
    for name, model in {"student": config.student, **config.trainer_teachers}.items():
        packed_R, *others = (
            score(name, spans)[-1] for spans in ([first, short], [second, short], [short])
        )
        limits = PACKING_LIMITS[(model.precision or config.precision) == "fp32"]
        for other_R, limit in zip(others, limits, strict=True):
            if not (change := float(np.abs(packed_R - other_R).mean())) <= limit:  # NaN also fails.
                raise KernelError(
                    f"{name}: a sequence's log-probs change by {change:.3g} on average ({limit} "
                    "allowed) with the sequences that are packed beside it, so a kernel ignores "
                    "their boundaries. Run `megadistill verify` on this machine."
                )


def check_equal_start(
    config: RunConfig,
    branch: BranchConfig,
    pools: Mapping[str, PromptPool],
    score: Callable[[str, Sequence[TokenSpan]], list[FloatArray]],
) -> None:
    """Require bitwise identical scores if the student starts as this teacher.

    Any difference between the two forward passes would become a positive domain score and drive the
    selection (requirement 1 of CaMOPD's implementation).

    Must be called on all ranks.
    """
    teacher_model = config.trainer_teachers.get(branch.teacher or "")
    if branch.teacher is None or teacher_model is None or teacher_model.tokenizer == "own":
        return
    paths = [resolve_model(model.path).resolve() for model in (config.student, teacher_model)]
    if paths[0] != paths[1]:
        return
    precisions = [model.precision or config.precision for model in (config.student, teacher_model)]
    if precisions[0] != precisions[1]:
        log.info(
            "Not checking that student and teacher score identically, because the student is in "
            "%s and the teacher in %s.",
            *precisions,
        )
        return
    prompts = pools[branch.pool].train[:NUM_CHECK_PROMPTS]
    spans = [
        TokenSpan(
            token_ids_N=np.asarray(prompt.token_ids, dtype=np.int32),
            num_scored=len(
                [*takewhile(lambda i: i >= 0, prompt.token_ids[:0:-1][:MAX_CHECK_TOKENS])]
            ),
        )
        for prompt in prompts
    ]
    student = np.concatenate(score("student", spans))
    teacher = np.concatenate(score(branch.teacher, spans))
    max_difference = float(np.abs(student - teacher).max())
    if max_difference != 0:  # Also true for NaN.
        raise CheckError(
            f"The student starts as teacher {branch.teacher!r}, but their log-probs differ by up "
            f"to {max_difference:.3g} (0 allowed). The two models are not running the same code."
        )


def first_batch_limits(config: RunConfig) -> dict[str, float]:
    """Return the limits of the first batch by their keys in `checks`, with defaults filled in."""
    is_fp32 = (
        (config.student.precision or config.precision) == "fp32"
        and (config.rollout is None or config.rollout.kv_cache_dtype == "auto")
        and not has_delta_net(resolve_model(config.student.path))  # vLLM runs it in bf16.
    )
    defaults = FP32_LIMITS if is_fp32 else BF16_LIMITS
    if config.rollout is not None and config.rollout.off_policy_settings:
        defaults = defaults | TEMPERED_LIMITS
    return defaults | config.checks.model_dump(include=set(defaults), exclude_none=True)


def first_batch_problem(metrics: Mapping[str, float], config: RunConfig) -> str | None:
    """Describe how the engines and the trainer disagree on the student, or return None."""
    limits = first_batch_limits(config)
    keys = {"log_ratio_absolute": "max_mean_log_ratio", "masked_fraction": "max_masked_fraction"}
    if config.rollout is not None and config.rollout.off_policy_settings:
        del keys["log_ratio_absolute"]  # They are meant to differ, so a trial tests the engines.
    for name, value in metrics.items():
        branch, _, quantity = name.partition("/")
        if (key := keys.get(quantity)) and not value <= limits[key]:  # NaN also fails.
            return (
                f"In the first batch of branch {branch!r}, {quantity} is {value:.4f}, but "
                f"checks.{key} allows {limits[key]}"
            )
    return None


def check_first_batch(metrics: Mapping[str, float], config: RunConfig) -> None:
    """Raise `CheckError` if the engines and the trainer disagree on the student's policy."""
    if problem := first_batch_problem(metrics, config):
        advice = disagreement_advice(config.rollout)
        if config.rollout is not None and (settings := config.rollout.off_policy_settings):
            advice = (
                f"With {settings}, the importance weights drop these tokens. Sample with the "
                "defaults, or set algorithm.importance.kind=truncate to keep them."
            )
        raise CheckError(f"{problem}. {advice}")


def disagreement_advice(rollout: RolloutConfig | None) -> str:
    """Name the likely reason that the engines' log-probs differ from the trainer's, and its fix."""
    if rollout is not None and rollout.kv_cache_dtype == "fp8":
        return (
            "The engines' FP8 KV cache changes their log-probs. Set rollout.kv_cache_dtype=auto, "
            "or raise the limit if the difference is acceptable."
        )
    return (
        "The rollout engine is not sampling from the student being trained; check its weights, "
        "tokenizer and precision. Such a fault gives a difference of 1 or more, so raise the limit "
        "if this model's rounding only just exceeds it."
    )


def check_pools(pools: Mapping[str, PromptPool], config: RunConfig) -> None:
    """Raise `ConfigError` if a pool lacks held-out prompts or fields that the run needs."""
    check_heldout_sizes(config, {name: len(pool.heldout) for name, pool in pools.items()})
    check_rewards(config, pools)


def check_data(run: RunDir, config: RunConfig, marks: Mapping[str, str], *, writes: bool) -> None:
    """Raise `CheckError` if the prompts have changed, unless `data.accept_changes` is set.

    `marks` is the current data manifest. If `writes` is true, it is saved in the run directory.
    """
    if writes and (reread := update_manifest(run.path, config.data, marks)):
        run.note_event("data reread", reread)
    stored = read_manifest(run.path)
    changed = changed_values(stored, marks) if stored else {}
    if all(FILE in key for key in changed):  # Changed files are fine if the prompts are the same.
        changed = {}
    if changed and not config.data.accept_changes:
        lines = [f"{key}: {change}" for key, change in changed.items()]
        problem = "The prompts have changed since the run began:"
        advice = "Restore them, or set data.accept_changes=true to continue with the new ones."
        raise CheckError("\n  ".join([problem, *lines, advice]))
    if writes and (changed or not stored):
        write_atomic(run.data_file, json.dumps(marks, indent=1))
    if writes and changed:
        log.warning("data.accept_changes: continuing with changed prompts: %s", changed)
        run.note_event("data changed", changed)


def describe_run(run: RunDir, pools: Mapping[str, PromptPool]) -> list[str]:
    """Return log lines that describe the run directory and the training data."""
    lines = [f"run directory {run.path}"]
    for pool in pools.values():
        lengths = token_counts(pool.train or pool.heldout)
        lines.append(
            f"pool {pool.name}: {len(pool.train)} prompts to train on, {len(pool.heldout)} held "
            f"out, {pool.num_dropped} too long; {np.mean(lengths):.0f} tokens on average, "
            f"{max(lengths)} at most"
        )
        lines += [f"pool {pool.name}: dropped {n} because {why}" for why, n in pool.dropped.items()]
    return lines
