"""Preflight checks of a run's models, data and disk space. They need no GPU and no torch.

Each check returns its problems, so that all of them can be reported together.
"""

import logging
import os
import shutil
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path

from megadistill.config import ConfigError, RunConfig, resolve_path
from megadistill.config.algorithm import TEACHER_WORDS, DistillationConfig
from megadistill.config.capabilities import equal_teacher_problems
from megadistill.config.data import FileSource
from megadistill.config.distillation import (
    SAMPLED,
    BranchConfig,
    CounteractionSchedule,
    VelocitySchedule,
)
from megadistill.config.lora import LoraConfig
from megadistill.config.schema import AnswersConfig, HeldoutConfig, ModelConfig, TeacherConfig
from megadistill.data.readers.files import files_of
from megadistill.data.tokens.channels import check_readable
from megadistill.data.tokens.tokenizer_files import (
    check_chat_template,
    check_same,
    check_same_end,
    embedding_rows,
    end_token,
    read_vocabulary,
    reply_channels,
)
from megadistill.data.tokens.vocabularies import Vocabulary, can_stop_at, describe_tokens
from megadistill.inference.backend.long_tail_checks import (
    draft_problems,
    draft_vocabulary_problems,
    option_problems,
)
from megadistill.inference.model_checks import check_tokenizer
from megadistill.inference.rollout.teachers.limits import model_context, teacher_context
from megadistill.inference.weight_sync.memory import sync_problems
from megadistill.launch.run_inputs import trainer_model_paths
from megadistill.launch.rundir import RunDir
from megadistill.migrations.settings.changed_defaults import has_trained
from megadistill.models.architectures.config_checks import check_vllm_config
from megadistill.models.architectures.families import read_spec
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.architectures.parallel_checks import (
    parallel_problems,
    precision_problems,
    recurrent_groups,
)
from megadistill.models.architectures.shapes import check_lora, count_lora_parameters
from megadistill.models.embedding_rows import resized_rows, scoring_teacher, vocabulary_size
from megadistill.models.resolve import resolve_model, teacher_directory
from megadistill.models.run_pairs import unchanged_model_problems
from megadistill.models.weight_checks import check_model_weights, check_served_weights
from megadistill.models.weights.lineage import pretrained_warning
from megadistill.trainer.image_checks import image_problems

log = logging.getLogger(__name__)

CHECKPOINT_BYTES = 14
"""Checkpoint bytes per parameter: the fp32 master weight, two fp32 moments and the bf16 weight."""

MIN_DECAY = 0.9
"""An `ema_rate` from here to just below 1 averages almost nothing, and was meant as a decay."""
CPU_LATENT_SIZES = (512, 64)
CPU_DELTA_NET_SIZES = {64, 128}
MAX_UNSHARED_TOKENS = 1024
"""The number of the student's token IDs that a teacher may lack: vLLM's limit on a logit bias."""
WEIGHT_COPIES = 4
"""Copies of the weights on disk if weight sync uses files: three for that, and the export."""

ADVICE = (
    "; build the papers' datasets with `megadistill prepare` (configs/prepare/), or refined "
    "answers with `megadistill refine` (configs/refine/)"
)


def machine_problems(config: RunConfig) -> list[str]:
    """Check the models, data files and disk space. Return each problem with its key."""
    specs, problems = _open_models(config)
    return [
        *problems,
        *_architecture_problems(specs, config),
        *data_problems(config),
        *_disk_problems(specs, config),
        *_export_problems(config),
    ]


def model_problems(config: RunConfig) -> list[str]:
    """Check the models and how they fit the settings. The trainer repeats this when it starts."""
    specs, problems = _open_models(config)
    return [*problems, *_architecture_problems(specs, config)]


def memory_warnings(config: RunConfig, gpu_bytes: float) -> list[str]:
    """Report a weight sync that is estimated not to fit on GPUs of this size."""
    if config.rollout is None or not config.on_gpu:
        return []
    try:
        student = read_spec(resolve_model(config.student.path, download=False))
    except ValueError:  # `machine_problems` reports it.
        return []
    return sync_problems(student, config, gpu_bytes)


def _open_models(config: RunConfig) -> tuple[dict[str, ModelSpec], list[str]]:
    """Return the architectures that could be read, and the problems of the models' files."""
    problems: list[str] = []
    specs: dict[str, ModelSpec] = {}
    student: Path | None = None
    passed: set[Path] = set()
    resuming = bool(RunDir.of(config).whole_checkpoints())
    for key, path in trainer_model_paths(config).items():
        try:
            directory = resolve_model(path, key=f"{key}.path", download=False)
        except ValueError as error:
            problems.append(str(error))
            continue
        try:
            specs[key] = read_spec(directory)
            if directory not in passed:
                check_model_weights(directory, resuming=resuming)
                passed.add(directory)
            if key == "student":
                _check_student(directory, for_vllm=config.rollout is not None and not resuming)
                student = directory
            elif directory != student:
                teacher = config.teachers[key.removeprefix("teachers.")]
                _check_teacher_tokenizer(teacher, directory, student)
                if student is not None:
                    specs[key] = read_spec(scoring_teacher(config, teacher))
        except ValueError as error:
            problems.append(f"{key}.path: {error}")
    for name, teacher in config.teachers.items():
        if teacher.is_served:
            problems += _served_problems(config, name, student)
    return specs, problems or unchanged_model_problems(config)


def _served_problems(config: RunConfig, name: str, student: Path | None) -> list[str]:
    """Check a served teacher, which may be any model that vLLM supports."""
    teacher = config.teachers[name]
    key = f"teachers.{name}"
    try:
        directory = teacher_directory(teacher, key=f"{key}.path", download=False)
    except ValueError as error:
        return [str(error)]
    try:
        if teacher.serve is not None:
            check_served_weights(directory)
        _check_teacher_tokenizer(teacher, directory, student)
        size = (student and resized_rows(config, teacher)) or vocabulary_size(teacher)
    except ValueError as error:
        return [f"{key}.path: {error}"]
    problems = []
    if student is not None and teacher.tokenizer != "own":
        problems += _unshared_problem(config, key, size, read_spec(student).vocab_size)
    if student is not None and directory.resolve() == student.resolve():
        problems += equal_teacher_problems(config, name)
    variable = teacher.endpoint and teacher.endpoint.api_key_env
    if variable and variable not in os.environ and variable not in config.cluster.environment:
        problems.append(f"{key}.endpoint.api_key_env: {variable} is not set")
    if (context := teacher_context(config, name)) < config.context:
        setting = ".serve.max_model_len" if teacher.serve and teacher.serve.max_model_len else ""
        problems.append(
            f"{key}{setting}: its context is {context + 1} tokens, expected at least "
            f"{config.context + 1} (data.max_prompt_tokens + rollout.max_tokens + 1)"
        )
    if teacher.serve is not None:
        wanted, limit = teacher.serve.max_model_len or 0, model_context(config, name)
        if wanted > limit and "hf_overrides" not in teacher.serve.vllm_options:
            problems.append(f"{key}.serve.max_model_len: found {wanted}, expected at most {limit}")
        with suppress(ValueError):  # vLLM itself checks the families that are unknown here.
            problems += engine_problems(read_spec(directory), teacher.serve.tp, f"{key}.serve", key)
    return problems


def _check_student(directory: Path, *, for_vllm: bool) -> None:
    if for_vllm:
        check_vllm_config(directory)
    check_tokenizer(directory, is_asked=True)
    if end_token(directory) == "":
        raise ValueError(
            f"{directory}: its tokenizer has no end token. Set eos_token in tokenizer_config.json."
        )


def _check_teacher_tokenizer(teacher: TeacherConfig, directory: Path, student: Path | None) -> None:
    """Check a teacher's tokenizer, and compare it with the student's if they must be the same."""
    vocabulary = read_vocabulary(directory)
    if student is not None and teacher.has_own_template:
        check_readable(reply_channels(student), reply_channels(directory))
    if teacher.tokenizer == "own":
        check_chat_template(directory)
        return
    if student is None or not vocabulary or not (expected := read_vocabulary(student)):
        return
    theirs = Vocabulary(directory=directory, ids=vocabulary)
    check_teacher_ids(teacher, theirs, Vocabulary(directory=student, ids=expected))
    end, student_end = end_token(directory), end_token(student)
    if end is None or student_end is None:
        return
    if not can_stop_at(directory, student_end, expected.get(student_end)):
        check_same_end(vocabulary.get(end), expected.get(student_end))
    if end != student_end and (
        warning := pretrained_warning(f"The teacher {teacher.path}", directory)
    ):
        log.warning("%s", warning)


def check_teacher_ids(teacher: TeacherConfig, theirs: Vocabulary, student: Vocabulary) -> None:
    """Raise `ValueError` unless a teacher knows the student's tokens, except for added ones."""
    optional = student.dispensable(theirs, markers=teacher.endpoint is None)
    check_same(theirs.ids, student.ids, optional)
    unknown = [token for token in student.new_tokens(theirs) if token in student.markers]
    if unknown and not teacher.has_own_template:
        raise ValueError(
            f"it lacks {describe_tokens(unknown)}, which the student's chat template or end token "
            "uses. Set its `chat_template: own`, so that it reads prompts in its own template."
        )
    end = end_token(theirs.directory) or ""
    if theirs.ids.get(end, 0) >= embedding_rows(student.directory):
        raise ValueError(
            f"its end token is {end!r}, for which the student's embedding has no row, so the "
            "student would learn never to stop. Set its `tokenizer: own`, or use a student that "
            "has this token, such as the two models' `megadistill convert merge`."
        )


def _architecture_problems(specs: Mapping[str, ModelSpec], config: RunConfig) -> list[str]:
    """Check the run's settings against the models' architectures."""
    problems: list[str] = []
    for key, spec in specs.items():
        model = config.teachers.get(key.removeprefix("teachers.")) if "." in key else config.student
        precision = (model and model.precision) or config.precision
        own_problems = [
            *parallel_problems(spec, config.parallel, gpu=config.on_gpu),
            *precision_problems(spec, precision, config.parallel.tp),
        ]
        problems += [f"{problem} ({key})" for problem in own_problems]
    if config.parallel.ep > 1 and specs and not any(spec.mixture for spec in specs.values()):
        problems.append(
            f"parallel.ep: found {config.parallel.ep}, expected 1, because no model is an MoE"
        )
    if config.rollout is not None and "student" in specs:
        problems += engine_problems(specs["student"], config.rollout.tp)
        problems += _cpu_engine_problems(specs["student"], config)
        problems += _unshared_problems(specs, config)
    return [
        *problems,
        *_length_problems(specs, config),
        *_support_problems(specs, config),
        *setting_problems(config),
        *_device_problems(config),
        *image_problems(specs, config),
        *_lora_problems(specs, config),
        *_replay_problems(specs, config),
        *draft_problems(specs, config),
        *_sampled_teacher_problems(specs, config),
    ]


def setting_problems(config: RunConfig) -> list[str]:
    """Return the conflicts between config sections that do not depend on the models."""
    problems = _overlap_problems(config) + option_problems(config)
    for name, teacher in config.teachers.items():
        rate = teacher.ema_rate or 0
        if MIN_DECAY <= rate < 1 and not has_trained(RunDir.of(config).path):
            problems.append(
                f"teachers.{name}.ema_rate: found {rate}, which looks like a decay. The rate is "
                f"the student's share of each update, so write {1 - rate:.6g} for that decay, or 1 "
                "for the current student."
            )
    if config.rollout is not None:
        needed = config.data.max_prompt_tokens + config.rollout.max_tokens
        if config.context < needed:
            problems.append(
                f"rollout.max_model_len: found {config.context}, expected at least {needed} "
                "(data.max_prompt_tokens + rollout.max_tokens)"
            )
    return problems


def engine_problems(
    spec: ModelSpec, tp: int, section: str = "rollout", model: str = "student"
) -> list[str]:
    """Check that vLLM can split the attention heads over `tp` GPUs. It can replicate KV heads."""
    if spec.recurrent and spec.recurrent.num_groups % tp:
        return [
            f"{section}.tp: found {tp}, expected a divisor of the {spec.recurrent.num_groups} "
            f"{recurrent_groups(spec)} ({model})"
        ]
    return [
        f"{section}.tp: found {tp}, expected a divisor of the {spec.num_heads} attention heads, "
        f"and a divisor or a multiple of the {heads} key/value heads ({model})"
        for heads in sorted({layer.num_kv_heads for layer in spec.layers or (spec,)})
        if spec.num_heads % tp or max(tp, heads) % min(tp, heads)
    ]


def _cpu_engine_problems(spec: ModelSpec, config: RunConfig) -> list[str]:
    """Check that vLLM's CPU build has kernels for the student."""
    problem = None if config.on_gpu else _missing_cpu_kernel(spec)
    return [f"student.path: {problem} on a CPU"] if problem else []


def _missing_cpu_kernel(spec: ModelSpec) -> str | None:
    if (net := spec.delta_net) and not {net.key_dim, net.value_dim} <= CPU_DELTA_NET_SIZES:
        return (
            f"its Gated DeltaNet heads have {net.key_dim} and {net.value_dim} channels, but vLLM "
            f"supports only {sorted(CPU_DELTA_NET_SIZES)}"
        )
    if (latent := spec.latent) and (latent.kv_rank, latent.rotary_dim) != CPU_LATENT_SIZES:
        return (
            f"its kv_lora_rank and qk_rope_head_dim are {latent.kv_rank} and {latent.rotary_dim}, "
            f"but vLLM supports only {CPU_LATENT_SIZES}"
        )
    if spec.mixture and not spec.gated_mlp:
        return f"the experts of {spec.family} models have no gate, which vLLM does not support"
    return None


def data_problems(config: RunConfig) -> list[str]:
    """Report the prompt files and datasets that are missing from this machine or unreadable."""
    sources = {
        f"data.pools.{name}.sources[{index}].path": source
        for name in set(config.used_pools) & config.data.pools.keys()
        for index, source in enumerate(config.data.pools[name].sources)
    }
    problems: list[str] = []
    for key, source in sources.items():
        try:
            files_of(source.location, key=key, download=False)
        except ValueError as error:
            is_generated = isinstance(source, FileSource) and source.path.startswith("./data/")
            advice = ADVICE if is_generated else ""
            problems.append(f"{error}{advice}")
    return problems


def longest_answered(config: RunConfig) -> int | None:
    """Return the token limit for a prompt plus its answer, or None if answers are not used.

    Both must fit in the context of the student, and of each teacher that scores fixed answers.
    A teacher that sees the answer also reads a short instruction and a response. Raises
    `ConfigError` if the response leaves no room for the rest.
    """
    algorithm = config.algorithm
    if algorithm.longest_answered is None:
        return None
    return min(
        algorithm.longest_answered,
        _context(config, config.student),
        *(teacher_context(config, name) for name in algorithm.fixed_teachers.values()),
        *(_longest_conditioned(config, branch) for branch in algorithm.conditioned_branches),
    )


def _longest_conditioned(config: RunConfig, branch: BranchConfig) -> int:
    """Return the limit for a prompt plus its answer in a branch whose teacher sees the answer."""
    assert branch.teacher is not None
    context = teacher_context(config, branch.teacher)
    # The teacher reads a fixed answer twice: in its prompt, and as the response.
    longest = (context - TEACHER_WORDS) // 2 if branch.fixed else context
    if not branch.samples:
        return longest
    assert config.rollout is not None
    room = context - config.rollout.max_tokens - TEACHER_WORDS
    if room <= 0:
        raise ConfigError(
            f"rollout.max_tokens: {config.rollout.max_tokens} leaves no room for the prompt and "
            f"answer in the context of teachers.{branch.teacher} ({context} tokens). Lower it."
        )
    return min(longest, room // config.algorithm.answers_in_context)


def _context(config: RunConfig, model: ModelConfig) -> int:
    return read_spec(resolve_model(model.path)).for_context(config.context).max_positions


def check_heldout_sizes(config: RunConfig, sizes: Mapping[str, int]) -> None:
    """Raise `ConfigError` if an evaluation asks for more prompts than its pool holds out.

    `sizes` holds the number of held-out prompts by pool.
    """
    for key, section in heldout_sections(config).items():
        if (available := sizes[section.pool]) < (section.prompts or 1):
            raise ConfigError(
                f"{key}.prompts: found {section.prompts or 'null'}, but pool {section.pool!r} "
                f"holds out {available}. Raise data.heldout_fraction or ask for fewer prompts."
            )


def heldout_sections(config: RunConfig) -> dict[str, HeldoutConfig | AnswersConfig]:
    """Return the evaluations that use held-out prompts, by config key."""
    evaluate = config.evaluate
    return {
        **{f"evaluate.heldout.{name}": section for name, section in evaluate.heldout.items()},
        **{f"evaluate.answers.{name}": section for name, section in evaluate.answers.items()},
    }


def _device_problems(config: RunConfig) -> list[str]:
    """Report the settings that need a GPU, in a run without one."""
    if config.device == "cuda" or config.on_gpu:
        return []
    models = (config.student, *config.trainer_teachers.values())
    precisions = {model.precision or config.precision for model in models}
    problems = [
        f"precision: {precision!r} needs a GPU. Use 'bf16', 'fp32' or 'fp8_emulated' on a CPU."
        for precision in sorted(precisions & {"fp8_current", "fp8_blockwise"})
    ]
    if config.head == "triton":
        problems.append("head: 'triton' needs a GPU. Use 'auto' or 'torch' on a CPU.")
    return problems


def _lora_problems(specs: Mapping[str, ModelSpec], config: RunConfig) -> list[str]:
    if config.student.lora is None or "student" not in specs:
        return []
    try:
        parallel = config.parallel
        check_lora(specs["student"], config.student.lora.modules, parallel.tp, parallel.pp)
    except ValueError as error:
        return [str(error)]
    return []


def context_problems(specs: Mapping[str, ModelSpec], config: RunConfig) -> list[str]:
    """Report the models whose context is too short for a prompt and its response."""
    return [
        f"{key}: its context is {spec.max_positions} tokens, expected at least {config.context} "
        "(data.max_prompt_tokens + rollout.max_tokens)"
        for key, spec in specs.items()
        if config.rollout is not None and spec.max_positions < config.context
    ]


def _length_problems(specs: Mapping[str, ModelSpec], config: RunConfig) -> list[str]:
    if config.rollout is None:
        return []
    problems = context_problems(specs, config)
    if not problems and specs.keys() == trainer_model_paths(config).keys():
        try:
            longest_answered(config)
        except ValueError as error:
            problems.append(str(error))
    return problems


def _unshared_problems(specs: Mapping[str, ModelSpec], config: RunConfig) -> list[str]:
    """Check that the teachers lack few of the student's token IDs.

    Engines must not sample those IDs, and on a GPU vLLM can mask only a limited number of them.
    """
    student_size = specs["student"].vocab_size
    return [
        problem
        for name, teacher in config.teachers.items()
        if (key := f"teachers.{name}") in specs and teacher.tokenizer != "own"
        for problem in _unshared_problem(config, key, specs[key].vocab_size, student_size)
    ]


def _unshared_problem(config: RunConfig, key: str, size: int, student_size: int) -> list[str]:
    minimum = student_size - MAX_UNSHARED_TOKENS
    if size >= minimum:
        return draft_vocabulary_problems(config, key, size, student_size)
    return [
        f"{key}.path: found {size} token ids, expected at least {minimum}. A teacher may lack at "
        f"most {MAX_UNSHARED_TOKENS} of the student's {student_size}."
    ]


def _support_problems(specs: Mapping[str, ModelSpec], config: RunConfig) -> list[str]:
    """Check that no top-k size exceeds the smallest vocabulary."""
    algorithm = config.algorithm
    sizes = {
        f"algorithm.{part}.size": getattr(getattr(algorithm, part, None), "size", 0)
        for part in ("loss", "tokens")
    } | {"algorithm.top_k": getattr(algorithm, "top_k", 0)}
    for name, branch in algorithm.all_branches().items():
        key = f"algorithm.{algorithm.branch_key.format(name)}.fixed.loss.size"
        sizes[key] = getattr(branch.fixed and branch.fixed.loss, "size", 0)
    limit = min((spec.vocab_size for spec in specs.values()), default=max(sizes.values()))
    return [
        f"{key}: found {size}, expected at most {limit}, the size of the smallest vocabulary"
        for key, size in sizes.items()
        if size > limit
    ]


def _overlap_problems(config: RunConfig) -> list[str]:
    """Check that the other settings allow asynchronous rollouts at `rollout.max_staleness`.

    Colocated engines sleep while the trainer steps, so they cannot sample ahead. Engines that
    sample several steps ahead have no time for other prompts and get no newer weights in between,
    and a schedule must not change what they are sampling.
    """
    rollout = config.rollout
    algorithm = config.algorithm
    if rollout is None or not rollout.max_staleness:
        return []
    limits = {"rollout.placement colocated": 0} if rollout.placement == "colocated" else {}
    if config.evaluate.gradients.every and not rollout.is_continuous:
        limits["evaluate.gradients"] = 1
    if isinstance(algorithm, DistillationConfig) and algorithm.needs_rollouts:
        is_sampled = algorithm.loss.kind in SAMPLED or algorithm.rewarded_pools
        if is_sampled and algorithm.importance.kind == "none":
            # A carried token can be several steps older than `max_staleness`.
            carry = " and rollout.tail carry" if rollout.is_continuous else ""
            limits[f"algorithm.importance none{carry}"] = 0 if carry else 1
        schedule = getattr(algorithm, "schedule", None)
        if isinstance(schedule, CounteractionSchedule):
            limits["algorithm.schedule counteraction"] = 1
        if isinstance(schedule, VelocitySchedule):
            limits[f"algorithm.schedule.every {schedule.every}"] = schedule.every - 1
    return [
        f"rollout.max_staleness: found {rollout.max_staleness}, expected at most {limit} with {key}"
        for key, limit in limits.items()
        if rollout.max_staleness > limit
    ]


def _replay_problems(specs: Mapping[str, ModelSpec], config: RunConfig) -> list[str]:
    """Check routing replay. Only vLLM's second model runner, which needs Triton, supports it."""
    if config.rollout is None or not config.rollout.replay_routing:
        return []
    problem = "rollout.replay_routing: found true, expected false"
    if "student" in specs and specs["student"].mixture is None:
        return [f"{problem}: the student has no experts"]
    if not config.on_gpu:
        return [f"{problem} on CPU, where vLLM does not report its expert routing"]
    return []


def _sampled_teacher_problems(specs: Mapping[str, ModelSpec], config: RunConfig) -> list[str]:
    """Check that the teachers that are sampled have the student's shape, as its engines need.

    `sampling_teacher` resizes a teacher's embedding and unties its LM head to that end.
    """
    problems: list[str] = []
    algorithm = config.algorithm
    uses = {f"evaluate.heldout.{n}.teacher": h.teacher for n, h in config.evaluate.heldout.items()}
    for name, branch in algorithm.generating_branches.items():
        uses[algorithm.generate_key(name)] = str(branch.teacher)
    for use, name in uses.items():
        if (teacher := specs.get(f"teachers.{name}")) is None:
            continue
        student = specs.get("student", teacher)
        is_tied = teacher.tied_embeddings and student.tied_embeddings
        loaded = replace(teacher, tied_embeddings=is_tied)
        if config.teachers[name].tokenizer != "own":
            loaded = replace(loaded, vocab_size=student.vocab_size)
        actual = asdict(replace(loaded, max_positions=0))
        expected = asdict(replace(student, max_positions=0))
        if differing := [key for key, value in actual.items() if value != expected[key]]:
            numbers = [key for key in differing if key not in ("attention", "layers")]
            details = ", ".join(f"{key} {actual[key]} ({expected[key]})" for key in numbers)
            details = details or "different attention windows, rotary embeddings or layer shapes"
            problems.append(
                f"{use}: teachers.{name} has {details}, "
                "expected the same architecture as the student (whose values are in parentheses), "
                "because the student's rollout engines sample this teacher's texts"
            )
    return problems


def num_trained(spec: ModelSpec, lora: LoraConfig | None) -> int:
    """Return the number of trainable parameters: all of them, or those of the LoRA adapters."""
    return spec.num_parameters if lora is None else count_lora_parameters(spec, lora)


def export_bytes(spec: ModelSpec, config: RunConfig) -> int:
    """Estimate the size of an export of the student, whose `spec` this is."""
    lora = config.student.lora
    adapter = lora if lora is not None and lora.export == "adapter" else None
    return num_trained(spec, adapter) * (4 if config.precision == "fp32" else 2)


def _export_problems(config: RunConfig) -> list[str]:
    """Check that a new run's export directory does not exist yet."""
    export_dir = config.checkpoint.export_dir
    if export_dir is None or not Path(resolve_path(export_dir)).exists():
        return []
    if RunDir.of(config).whole_checkpoints():
        return []
    return [export_conflict_message(resolve_path(export_dir))]


def export_conflict_message(path: str) -> str:
    """Return the error message for an export directory that belongs to another run."""
    return (
        f"checkpoint.export_dir: found {path!r}, which another run has written. "
        "Delete it or choose another directory."
    )


def _disk_problems(specs: Mapping[str, ModelSpec], config: RunConfig) -> list[str]:
    """Check for enough free disk space for the checkpoints and the copies of the weights.

    A new checkpoint is written before the oldest is deleted, so there is one more than `keep`.
    """
    if "student" not in specs:
        return []
    run = RunDir.of(config)
    weight = 4 if config.precision == "fp32" else 2
    checkpoints = CHECKPOINT_BYTES * (config.checkpoint.keep + 1)
    copies = WEIGHT_COPIES if config.rollout and config.publishes_files else 1
    needed = specs["student"].num_parameters * weight * copies
    needed += num_trained(specs["student"], config.student.lora) * checkpoints
    if best := config.evaluate.best:  # The best models as of the last checkpoint stay too.
        kept = 2 * (best.keep + len(best.single_metrics))
        needed += kept * export_bytes(specs["student"], config)
        copies += kept
    used = sum(
        file.stat().st_size
        for folder in ("checkpoints", "weights", "best")
        for file in (run.path / folder).rglob("*")
        if file.is_file()
    )
    folder = run.path
    while not folder.exists():
        folder = folder.parent
    free = shutil.disk_usage(folder).free
    if free + used >= needed:
        return []
    return [
        f"runs_dir: {free / 2**30:.1f} GiB are free at {folder}, but the run needs "
        f"{(needed - used) / 2**30:.1f} GiB for {config.checkpoint.keep + 1} checkpoints "
        f"(checkpoint.keep = {config.checkpoint.keep}, plus one being written) of "
        f"{CHECKPOINT_BYTES} bytes per parameter and {copies} model(s). Free some "
        "space or choose another runs_dir."
    ]
