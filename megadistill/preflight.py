"""Checks before anything is allocated: no GPU, no torch, all problems at once."""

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
"""Of a parameter in a checkpoint: fp32 master weight and two moments, and the bf16 weight."""

MOST_UNSHARED = 1024
"""Ids of the student that a teacher may lack."""
WEIGHT_COPIES = 4
"""Of the weights on disk beside checkpoints: two published, the next one, and the export."""


ADVICE = (
    "; `megadistill prepare` makes the papers' sets (configs/prepare/), `megadistill refine` refined "
    "answers (configs/refine/)"
)


def machine_problems(config: RunConfig) -> list[str]:
    """Paths, model shapes against the layout, lengths and disk space: each problem with its key."""
    problems: list[str] = []
    specs: dict[str, ModelSpec] = {}
    expected: dict[str, int] = {}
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
            if not expected:  # the student's, which comes first
                expected, unused = vocabulary, unused_tokens(directory)
            check_same(vocabulary or expected, expected, unused)
        except ValueError as error:
            problems.append(f"{key}.path: {error}")
    for key, spec in specs.items():
        found = parallel_problems(spec, config.parallel, gpu=config.on_gpu)
        problems += [f"{problem} ({key})" for problem in found]
    if config.parallel.ep > 1 and specs and not any(spec.mixture for spec in specs.values()):
        problems.append(
            f"parallel.ep: found {config.parallel.ep}, expected 1: no model here has experts"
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
    """What settings of different sections have against each other, whatever the models are."""
    problems = _overlap_problems(config)
    if config.rollout is not None:
        needed = config.data.max_prompt_tokens + config.rollout.max_tokens
        if config.context < needed:
            found = f"found {config.context}, expected at least {needed}"
            problems.append(
                f"rollout.max_model_len: {found} (data.max_prompt_tokens + rollout.max_tokens)"
            )
    return problems


def engine_problems(spec: ModelSpec, tp: int) -> list[str]:
    """Why vLLM cannot deal a model's heads to the GPUs of an engine; keys and values may be there twice."""
    few, many = sorted((tp, spec.num_kv_heads))
    if not (spec.num_heads % tp or many % few):
        return []
    return [
        f"rollout.tp: found {tp}, expected a divisor of the {spec.num_heads} attention heads, and a "
        f"divisor or a multiple of the {spec.num_kv_heads} key/value heads (student)"
    ]


def check_model(directory: Path, *, is_asked: bool = True) -> dict[str, int]:
    """Open what a run, an engine or a server would: weights, tokenizer and, if chats are put to the
    model, the chat template and what ends an answer. Returns the vocabulary, as far as it can be
    read; raises `ValueError`.
    """
    check_weights(directory)
    vocabulary = read_vocabulary(directory)
    if is_asked:
        check_chat_template(directory)
        eos_token_ids(directory)
    return vocabulary


def model_paths(config: RunConfig) -> dict[str, str]:
    """Dotted key -> path of every model the run loads."""
    teachers = {f"teachers.{name}": model.path for name, model in config.teachers.items()}
    return {"student": config.student.path, **teachers}


def used_pools(config: RunConfig) -> list[str]:
    """Pools that the algorithm or a held-out measurement reads."""
    used = set(config.algorithm.pools.values())
    used |= {chosen.pool for chosen in config.evaluate.heldout.values()}
    return sorted(used | {chosen.pool for chosen in config.evaluate.answers.values()})


def data_problems(config: RunConfig) -> list[str]:
    """Files of prompts and data sets that are not on this machine, or that nobody can read."""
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
            is_made = isinstance(source, FileSource) and source.path.startswith("./data/")
            advice = ADVICE if is_made else ""
            problems.append(f"{error}{advice}")
    return problems


def _length_problems(specs: Mapping[str, ModelSpec], config: RunConfig) -> list[str]:
    if config.rollout is None:
        return []
    room = config.context
    return [
        f"{key}: its context is {spec.max_positions} tokens, expected at least {room} "
        "(data.max_prompt_tokens + rollout.max_tokens)"
        for key, spec in specs.items()
        if spec.max_positions < room
    ]


def _unshared_problems(specs: Mapping[str, ModelSpec]) -> list[str]:
    """Engines are told to sample no id that a teacher lacks, of which vLLM takes so many on a GPU."""
    size = specs["student"].vocab_size
    return [
        f"{key}.path: found {spec.vocab_size} token ids, expected at least {size - MOST_UNSHARED}: "
        f"the student's {size} but {MOST_UNSHARED}"
        for key, spec in specs.items()
        if spec.vocab_size < size - MOST_UNSHARED
    ]


def _support_problems(specs: Mapping[str, ModelSpec], config: RunConfig) -> list[str]:
    """A model has no more probable ids than ids."""
    algorithm = config.algorithm
    sizes = {
        f"algorithm.{part}.size": getattr(getattr(algorithm, part, None), "size", 0)
        for part in ("loss", "tokens")
    } | {"algorithm.top_k": getattr(algorithm, "top_k", 0)}
    most = min((spec.vocab_size for spec in specs.values()), default=max(sizes.values()))
    return [
        f"{key}: found {size}, expected at most {most}, the ids that all models have"
        for key, size in sizes.items()
        if size > most
    ]


def _overlap_problems(config: RunConfig) -> list[str]:
    """Engines that sleep while the trainer steps cannot sample ahead. Those that sample for several steps
    have no time for other prompts and no newer weights, and a schedule may not change what they sample."""
    rollout, algorithm = config.rollout, config.algorithm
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
        f"rollout.max_staleness: found {rollout.max_staleness}, expected at most {most} with {key}"
        for key, most in limits.items()
        if rollout.max_staleness > most
    ]


def _replay_problems(specs: Mapping[str, ModelSpec], config: RunConfig) -> list[str]:
    """vLLM says which experts it chose in its second model runner alone, which needs Triton."""
    if config.rollout is None or not config.rollout.replay_routing:
        return []
    found = "rollout.replay_routing: found true, expected false"
    if "student" in specs and specs["student"].mixture is None:
        return [f"{found}: the student has no experts"]
    if not config.on_gpu:
        return [f"{found} on CPUs, where vLLM does not say which experts it chose"]
    return []


def _heldout_problems(specs: Mapping[str, ModelSpec], config: RunConfig) -> list[str]:
    """The student's engines sample with these teachers' weights, so they must be of one shape."""
    problems: list[str] = []
    for name, heldout in config.evaluate.heldout.items():
        if (teacher := specs.get(f"teachers.{heldout.teacher}")) is None:
            continue
        student = specs.get("student", teacher)
        found = asdict(replace(teacher, max_positions=0))
        expected = asdict(replace(student, max_positions=0))
        if differing := [key for key, value in found.items() if value != expected[key]]:
            numbers = [key for key in differing if key != "attention"]
            what = ", ".join(f"{key} {found[key]} ({expected[key]})" for key in numbers)
            what = what or "other windows or rotary embeddings"
            problems.append(
                f"evaluate.heldout.{name}.teacher: teachers.{heldout.teacher} has {what}, expected "
                "the student's, in parentheses, whose engines sample its texts"
            )
    return problems


def num_trained(spec: ModelSpec, lora: LoraConfig | None) -> int:
    """Parameters that have gradients and are saved: all, or those of the adapters."""
    if lora is None:
        return spec.num_parameters
    queries, keys = spec.num_heads * spec.head_dim, spec.num_kv_heads * spec.head_dim
    widths = {"q_proj": queries, "o_proj": queries, "k_proj": keys, "v_proj": keys}
    sides = [spec.hidden_size + widths.get(module, spec.ffn_size) for module in lora.modules]
    return spec.num_layers * lora.rank * sum(sides)


def _export_problems(config: RunConfig) -> list[str]:
    """A run that begins must not find its export made by another."""
    named = config.checkpoint.export_dir
    if named is None or not Path(resolve_path(named)).exists():
        return []
    if RunDir.of(config).whole_checkpoints():
        return []
    return [foreign_export(resolve_path(named))]


def foreign_export(path: str) -> str:
    """What is said of an export that is not the run's own."""
    return (
        f"checkpoint.export_dir: found {path!r}, which another run has written; "
        "delete it or name another"
    )


def _disk_problems(specs: Mapping[str, ModelSpec], config: RunConfig) -> list[str]:
    """Room for checkpoints, one more while the oldest is still there, and copies of the weights."""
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
        f"runs_dir: {free / 2**30:.1f} GiB are free at {folder}, expected {(needed - used) / 2**30:.1f}"
        f" for checkpoint.keep = {config.checkpoint.keep} and one more of "
        f"{CHECKPOINT_BYTES} bytes a parameter, and {WEIGHT_COPIES} copies of the weights"
    ]
