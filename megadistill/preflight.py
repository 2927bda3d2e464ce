"""Preflight checks of a run's models, data and disk space. They need no GPU and no torch.

Each check returns its problems, so that all of them can be reported together.
"""

import shutil
from collections.abc import Mapping
from dataclasses import asdict, replace
from pathlib import Path

from megadistill.config import RunConfig, resolve_path
from megadistill.config.algorithm import SAMPLED, DistillationConfig
from megadistill.config.data import FileSource
from megadistill.config.distillation import CounteractionSchedule, VelocitySchedule
from megadistill.config.lora import LoraConfig
from megadistill.convert.families import ModelSpec, parallel_problems, read_spec
from megadistill.convert.weight_files import check_weights
from megadistill.data.files import files_of
from megadistill.data.tokenizer_files import (
    check_chat_template,
    check_same,
    read_vocabulary,
    unused_tokens,
)
from megadistill.resolve import resolve
from megadistill.rollout.model_files import eos_token_ids
from megadistill.rundir import RunDir

CHECKPOINT_BYTES = 14
"""Checkpoint bytes per parameter: the fp32 master weight, two fp32 moments and the bf16 weight."""

MAX_UNSHARED_TOKENS = 1024
"""The number of the student's token IDs that a teacher may lack."""
WEIGHT_COPIES = 4
"""Copies of the weights on disk besides checkpoints: three for weight sync, and the export."""

ADVICE = (
    "; build the papers' datasets with `megadistill prepare` (configs/prepare/), or refined "
    "answers with `megadistill refine` (configs/refine/)"
)


def machine_problems(config: RunConfig) -> list[str]:
    """Check paths, model shapes, lengths and disk space. Return each problem with its key."""
    problems: list[str] = []
    specs: dict[str, ModelSpec] = {}
    student_vocabulary: dict[str, int] = {}
    unused: set[str] = set()
    for key, path in model_paths(config).items():
        try:
            directory = resolve("model", path, key=f"{key}.path", download=False)
        except ValueError as error:
            problems.append(str(error))
            continue
        try:
            specs[key] = read_spec(directory)
            vocabulary = check_model(directory, is_asked=key == "student")
            if not student_vocabulary:  # the student comes first
                student_vocabulary = vocabulary
                unused = unused_tokens(directory)
            check_same(vocabulary or student_vocabulary, student_vocabulary, unused)
        except ValueError as error:
            problems.append(f"{key}.path: {error}")
    for key, spec in specs.items():
        layout_problems = parallel_problems(spec, config.parallel, gpu=config.on_gpu)
        problems += [f"{problem} ({key})" for problem in layout_problems]
    if config.parallel.ep > 1 and specs and not any(spec.mixture for spec in specs.values()):
        problems.append(
            f"parallel.ep: found {config.parallel.ep}, expected 1, because no model is an MoE"
        )
    if config.rollout is not None and "student" in specs:
        problems += engine_problems(specs["student"], config.rollout.tp)
        problems += _unshared_problems(specs)
    return [
        *problems,
        *data_problems(config),
        *_length_problems(specs, config),
        *_support_problems(specs, config),
        *setting_problems(config),
        *_replay_problems(specs, config),
        *_heldout_problems(specs, config),
        *_disk_problems(specs, config),
        *_export_problems(config),
    ]


def setting_problems(config: RunConfig) -> list[str]:
    """Return the conflicts between config sections that do not depend on the models."""
    problems = _overlap_problems(config)
    if config.rollout is not None:
        needed = config.data.max_prompt_tokens + config.rollout.max_tokens
        if config.context < needed:
            problems.append(
                f"rollout.max_model_len: found {config.context}, expected at least {needed} "
                "(data.max_prompt_tokens + rollout.max_tokens)"
            )
    return problems


def engine_problems(spec: ModelSpec, tp: int) -> list[str]:
    """Check that vLLM can split the attention heads over `tp` GPUs. It can replicate KV heads."""
    smaller, larger = sorted((tp, spec.num_kv_heads))
    if not (spec.num_heads % tp or larger % smaller):
        return []
    return [
        f"rollout.tp: found {tp}, expected a divisor of the {spec.num_heads} attention heads, and "
        f"a divisor or a multiple of the {spec.num_kv_heads} key/value heads (student)"
    ]


def check_model(directory: Path, *, is_asked: bool = True) -> dict[str, int]:
    """Check a model's weights and tokenizer, and return as much of its vocabulary as is readable.

    With `is_asked`, the model will be prompted, so its chat template and EOS tokens are checked
    too. Raises `ValueError`.
    """
    check_weights(directory)
    vocabulary = read_vocabulary(directory)
    if is_asked:
        check_chat_template(directory)
        eos_token_ids(directory)
    return vocabulary


def model_paths(config: RunConfig) -> dict[str, str]:
    """Return the path of every model that the run loads, by config key."""
    teachers = {f"teachers.{name}": model.path for name, model in config.teachers.items()}
    return {"student": config.student.path, **teachers}


def used_pools(config: RunConfig) -> list[str]:
    """Return the pools that the algorithm or a held-out metric reads."""
    used = set(config.algorithm.pools.values())
    used |= {metric.pool for metric in config.evaluate.heldout.values()}
    return sorted(used | {metric.pool for metric in config.evaluate.answers.values()})


def data_problems(config: RunConfig) -> list[str]:
    """Report the prompt files and datasets that are missing from this machine or unreadable."""
    sources = {
        f"data.pools.{name}.sources[{index}].path": source
        for name in set(used_pools(config)) & config.data.pools.keys()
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


def _length_problems(specs: Mapping[str, ModelSpec], config: RunConfig) -> list[str]:
    if config.rollout is None:
        return []
    return [
        f"{key}: its context is {spec.max_positions} tokens, expected at least {config.context} "
        "(data.max_prompt_tokens + rollout.max_tokens)"
        for key, spec in specs.items()
        if spec.max_positions < config.context
    ]


def _unshared_problems(specs: Mapping[str, ModelSpec]) -> list[str]:
    """Check that the teachers lack few of the student's token IDs.

    Engines must not sample those IDs, and on a GPU vLLM can mask only a limited number of them.
    """
    size = specs["student"].vocab_size
    minimum = size - MAX_UNSHARED_TOKENS
    return [
        f"{key}.path: found {spec.vocab_size} token ids, expected at least {minimum}. A teacher "
        f"may lack at most {MAX_UNSHARED_TOKENS} of the student's {size}."
        for key, spec in specs.items()
        if spec.vocab_size < minimum
    ]


def _support_problems(specs: Mapping[str, ModelSpec], config: RunConfig) -> list[str]:
    """Check that no top-k size exceeds the smallest vocabulary."""
    algorithm = config.algorithm
    sizes = {
        f"algorithm.{part}.size": getattr(getattr(algorithm, part, None), "size", 0)
        for part in ("loss", "tokens")
    } | {"algorithm.top_k": getattr(algorithm, "top_k", 0)}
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
    if config.evaluate.probe.every:
        limits["evaluate.probe"] = 1
    if isinstance(algorithm, DistillationConfig):
        if algorithm.loss.kind in SAMPLED and algorithm.importance.kind == "none":
            limits["algorithm.importance none"] = 1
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


def _heldout_problems(specs: Mapping[str, ModelSpec], config: RunConfig) -> list[str]:
    """Check that held-out teachers have the student's shape, so its engines can load them."""
    problems: list[str] = []
    for name, heldout in config.evaluate.heldout.items():
        if (teacher := specs.get(f"teachers.{heldout.teacher}")) is None:
            continue
        student = specs.get("student", teacher)
        actual = asdict(replace(teacher, max_positions=0))
        expected = asdict(replace(student, max_positions=0))
        if differing := [key for key, value in actual.items() if value != expected[key]]:
            numbers = [key for key in differing if key != "attention"]
            details = ", ".join(f"{key} {actual[key]} ({expected[key]})" for key in numbers)
            details = details or "different attention windows or rotary embeddings"
            problems.append(
                f"evaluate.heldout.{name}.teacher: teachers.{heldout.teacher} has {details}, "
                "expected the same architecture as the student (whose values are in parentheses), "
                "because the student's rollout engines sample this teacher's texts"
            )
    return problems


def num_trained(spec: ModelSpec, lora: LoraConfig | None) -> int:
    """Return the number of trainable parameters: all of them, or those of the LoRA adapters."""
    if lora is None:
        return spec.num_parameters
    queries = spec.num_heads * spec.head_dim
    keys = spec.num_kv_heads * spec.head_dim
    widths = {"q_proj": queries, "o_proj": queries, "k_proj": keys, "v_proj": keys}
    sides = [spec.hidden_size + widths.get(module, spec.ffn_size) for module in lora.modules]
    return spec.num_layers * lora.rank * sum(sides)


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
    needed = specs["student"].num_parameters * weight * WEIGHT_COPIES
    needed += num_trained(specs["student"], config.student.lora) * checkpoints
    used = sum(
        file.stat().st_size
        for folder in ("checkpoints", "weights")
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
        f"{CHECKPOINT_BYTES} bytes per parameter and {WEIGHT_COPIES} copies of the weights. Free "
        "some space or choose another runs_dir."
    ]
