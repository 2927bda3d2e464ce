"""Preflight checks of a run's long-tail settings. They import neither vLLM nor torch."""

from collections.abc import Iterator, Mapping

from megadistill.common.utils.model_files import read_settings
from megadistill.common.utils.text_config import text_config
from megadistill.config import RunConfig
from megadistill.config.algorithm import DistillationConfig
from megadistill.config.distillation import SAMPLED, PrefixTokens
from megadistill.config.long_tail import LoopConfig, SpeculativeConfig
from megadistill.config.rollout import RolloutConfig
from megadistill.config.teachers import TeacherServerConfig
from megadistill.inference.backend.vllm_arguments import step_tokens
from megadistill.inference.backend.vllm_source import argument_problems
from megadistill.inference.rollout.teachers.limits import top_k_size
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.resolve import resolve_model

SET_ON_CPU = (
    "enable_chunked_prefill",
    "enforce_eager",
    "kv_cache_memory_bytes",
    "max_num_batched_tokens",
)
"""The vLLM arguments that megadistill sets in CPU runs. In GPU runs, the user may set them."""
WITHOUT_EAGLE3 = ("gemma3_text", "glm4_moe_lite", "granitemoehybrid", "qwen2_moe")
"""The model families whose vLLM implementations do not return the hidden states for EAGLE-3."""
SLOW_TOP_K = 4
"""The top-K size from which the formatting of its replies may limit an endpoint's speed."""
OVERSAMPLING = 2
"""The tolerated ratio of sampled tokens to trained tokens in a response."""


def option_problems(config: RunConfig) -> list[str]:
    """Check the settings that are passed to vLLM, as far as that needs no model."""
    if config.rollout is None:
        return []
    options = config.rollout.vllm_options
    problems = argument_problems(options) or [*_budget_problems(config, "rollout", config.rollout)]
    if not config.on_gpu:
        problems += [
            f"{name}: megadistill sets this vLLM option in CPU runs. Remove it."
            for name in SET_ON_CPU
            if name in options
        ]
    if config.rollout.replay_routing and "async_scheduling" in options:
        problems.append(
            "async_scheduling: rollout.replay_routing sets this vLLM option. Remove it."
        )
    problems = [f"rollout.vllm_options.{problem}" for problem in problems]
    for name, server in dict(config.teacher_servers).items():
        key = f"teachers.{name}.serve"
        found = argument_problems(server.vllm_options) or _budget_problems(config, key, server)
        problems += [f"{key}.vllm_options.{problem}" for problem in found]
    if config.rollout.speculative and not config.on_gpu:
        # In vLLM 0.32, `_expand_kernel_impl` writes to an integer copy of its output, so draft
        # tokens are verified at a temperature that is read from uninitialized memory.
        problems.append(
            "rollout.speculative: needs a GPU. vLLM's CPU build verifies draft tokens at the wrong "
            "temperature and returns NaN log-probs. Set it to null."
        )
    return problems


def _budget_problems(
    config: RunConfig, key: str, engine: RolloutConfig | TeacherServerConfig
) -> Iterator[str]:
    """Check the tokens per engine step as vLLM's `SchedulerConfig` will when a GPU job starts."""
    options = engine.vllm_options
    budget = options.get("max_num_batched_tokens", step_tokens(engine))
    context = engine.max_model_len or config.context
    least, reason = engine.max_num_seqs, f"{key}.max_num_seqs"
    if options.get("enable_chunked_prefill") is False and context > least:
        least, reason = context, "the context length, because chunked prefill is off"
    if config.on_gpu and isinstance(budget, int) and budget < least:
        yield f"max_num_batched_tokens: found {budget}, expected at least {least} ({reason})"


def draft_problems(specs: Mapping[str, ModelSpec], config: RunConfig) -> list[str]:
    """Check `rollout.speculative` against the run's models, which `specs` holds by config key."""
    draft = config.rollout.speculative if config.rollout else None
    if draft is None or "student" not in specs:
        return []
    student = specs["student"]
    problems = []
    if draft.method == "eagle3" and student.family in WITHOUT_EAGLE3:
        problems.append(
            f"rollout.speculative.method: found eagle3, which vLLM does not support for a "
            f"{student.family} student. Use ngram."
        )
    try:
        _check_draft_files(draft, student)
    except ValueError as error:
        problems.append(str(error))
    return problems


def draft_vocabulary_problems(
    config: RunConfig, teacher: str, size: int, student_size: int
) -> list[str]:
    """Check `rollout.speculative` against a teacher that has `size` of the student's token IDs."""
    if config.rollout is None or config.rollout.speculative is None or size >= student_size:
        return []
    return [
        f"rollout.speculative: {teacher} has {size} token ids and the student has {student_size}. "
        "Engines ban the others with a logit bias, which vLLM 0.32 does not support with "
        "speculative decoding. Remove this section."
    ]


def _check_draft_files(draft: SpeculativeConfig, student: ModelSpec) -> None:
    """Raise `ValueError` unless the draft exists, is of its method and fits the student."""
    if draft.path is None:
        return
    key = "rollout.speculative.path"
    directory = resolve_model(draft.path, key=key, download=False)
    settings = text_config(read_settings(directory / "config.json"))
    if not settings:
        raise ValueError(f"{key}: {directory} has no config.json; expected a model directory")
    is_head = "draft_vocab_size" in settings or "eagle3" in str(settings).lower()
    if is_head != (draft.method == "eagle3"):
        found = "an EAGLE-3 head" if is_head else "not an EAGLE-3 head"
        raise ValueError(f"{key}: {draft.path} is {found}, but the method is {draft.method}")
    # Heads in the format of the `speculators` library nest their shape.
    shape = settings.get("transformer_layer_config", settings)
    sizes = {"vocab_size": (shape.get("vocab_size"), student.vocab_size)}
    if is_head:
        hidden_size = settings.get("target_hidden_size") or shape.get("hidden_size")
        sizes["hidden_size"] = (hidden_size, student.hidden_size)
    for name, (size, expected) in sizes.items():
        if size not in (None, expected):
            raise ValueError(
                f"{key}: its {name} is {size}, expected the student's {expected}. Use a draft that "
                "was made for the student's base model."
            )


def sampling_warnings(config: RunConfig) -> Iterator[str]:
    """Report engine settings that are valid, but do nothing, waste work or bias the gradient."""
    yield from _endpoint_warnings(config)
    rollout = config.rollout
    algorithm = config.algorithm
    if rollout is None or not isinstance(algorithm, DistillationConfig):
        return
    rule = algorithm.tokens
    if isinstance(rule, PrefixTokens) and rollout.max_tokens > OVERSAMPLING * rule.tokens:
        yield (
            f"rollout.max_tokens: responses are sampled and scored up to {rollout.max_tokens} "
            f"tokens, but algorithm.tokens trains only on the first {rule.tokens}. Set it to "
            f"{rule.tokens} to skip that work."
        )
    if rollout.loops != LoopConfig() and not rollout.stop_loops:
        yield "rollout.loops: this has no effect unless rollout.stop_loops is true."
    is_uncorrected = algorithm.loss.kind in SAMPLED and algorithm.importance.kind == "none"
    if rollout.kv_cache_dtype == "fp8" and is_uncorrected:
        yield (
            "rollout.kv_cache_dtype: with fp8, the engines sample from a slightly different "
            "policy, and algorithm.importance none does not correct for that. Use mask or truncate."
        )


def _endpoint_warnings(config: RunConfig) -> Iterator[str]:
    for name, teacher in config.teachers.items():
        if teacher.endpoint is not None and (size := top_k_size(config, name)) >= SLOW_TOP_K:
            yield (
                f"teachers.{name}.endpoint: the run needs the top {size} log-probs of every token. "
                "vLLM's API server formats them on one CPU thread, which is slow whatever its "
                "GPUs. Use `serve` instead, or start the server with --api-server-count."
            )
