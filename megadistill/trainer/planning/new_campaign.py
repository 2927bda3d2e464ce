"""`megadistill new raft --campaign`: generate one file that refines, trains and evaluates."""

import math
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
from transformers import PreTrainedTokenizerBase

from megadistill.config import RunConfig, parse
from megadistill.config.algorithm import TEACHER_WORDS
from megadistill.config.core_yaml import read_yaml
from megadistill.config.data import DataConfig, FileSource, PoolConfig
from megadistill.config.fields import matching_paths
from megadistill.config.inference import EngineConfig
from megadistill.config.refine import InputConfig
from megadistill.config.rows import SidecarConfig
from megadistill.data.images.store import images_in
from megadistill.data.pools import EmptyPoolError, PromptPool, make_pools
from megadistill.data.readers.files import BadRowError
from megadistill.data.records import TURN, Record
from megadistill.data.rows import unused
from megadistill.data.rows.conversion import to_record
from megadistill.data.sources import source_rows
from megadistill.data.tokens.controls import UnreadableTextError
from megadistill.data.tokens.targets import record_target
from megadistill.data.tokens.thoughts import may_think
from megadistill.data.tokens.tokenizer import chat_options
from megadistill.models.architectures.families import read_spec
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.convert.model_card import render
from megadistill.models.resolve import resolve_model, with_tokenizer
from megadistill.models.tokenizers import load_tokenizer
from megadistill.trainer.planning import new
from megadistill.trainer.planning.estimate import GIB
from megadistill.trainer.planning.hardware import GPUS
from megadistill.trainer.planning.inputs import MAX_MEASURED, has_reasoning
from megadistill.trainer.planning.lengths import Lengths
from megadistill.trainer.planning.plan import make_job
from megadistill.trainer.planning.suggest import SIZES
from megadistill.types import Int64Array

TEMPLATE = new.TEMPLATE.with_name("campaign.yaml")
HELD_OUT = 100
"""The number of rows to hold out, as long as that is between 2% and 25% of them."""
INSTRUCTION_TOKENS = 128
"""Room for the instruction to rewrite an answer."""
JUDGE_TOKENS = 2048
"""Room for a judge's instruction and its reply."""
ROWS_PER_SHARD = 256
POOL = "original"


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """The length limits of a campaign, in tokens."""

    prompt: int
    example: int
    """A prompt with its answer."""
    response: int
    """A response that the student samples in training."""
    rewrite: int
    """A rewritten answer, or an answer in the evaluation."""
    rewrite_prompt: int
    general: int
    """An answer to a general prompt."""
    thought: int
    """A response that thinks, or 0 if none does."""
    context: int
    """The context of the engines that rewrite and evaluate."""


def new_campaign(options: new.NewRunOptions, fuser: str | None = None) -> str:
    """Return a campaign as YAML. Raises `ValueError` for bad inputs, or if no layout fits."""
    _check_options(options)
    spec = read_spec(resolve_model(options.student, key="--student", files=["config.json"]))
    tokenizer = load_tokenizer(with_tokenizer(options.student, key="--student"))
    domain = new.read_prompts("--domain-prompts", options.domain_prompts, needs_answers=True)
    if any(images_in(record.messages) for record in domain.records):
        raise ValueError(
            "--campaign: the rows have images, which refinement cannot read. Leave out this "
            "option, to train on the original answers."
        )
    is_direct = may_think(tokenizer) and not any(
        has_reasoning(record.raw_answer, record.answer_fields) for record in domain.records
    )
    thinking = False if is_direct else None
    prompts_N, answers_N = _token_counts(domain.records, tokenizer, thinking)
    limits = _limits(prompts_N, answers_N, spec, options.gpus, may_think(tokenizer, thinking))
    values = _template_values(options, domain, spec, limits, tokenizer, thinking) | {
        "may_think": may_think(tokenizer),
        "is_direct": is_direct,
        "fuser": fuser and _fuser(fuser, limits, options),
    }
    stages = read_yaml(render(TEMPLATE, values))["stages"]
    # The refined rows do not exist yet, so the planner is given the lengths of the original ones.
    answer = float(answers_N.mean())
    for name, longest in (("sft", 0), ("raft", limits.response)):
        job = make_job(parse(RunConfig, stages[name]["config"]), options.hardware)
        lengths = Lengths(
            prompt=float(prompts_N.mean()),
            response=min(answer, longest),
            longest=longest,
            answer=answer,
            longest_prompt=min(limits.example, float((prompts_N + answers_N).max())),
        )
        values[name] = new.layout_values(new.fitted(replace(job, lengths=lengths)))
    return render(TEMPLATE, values)


def _check_options(options: new.NewRunOptions) -> None:
    new.check_hardware(options)
    if options.kind != "raft":
        raise ValueError(f"--campaign: only raft has one. {options.kind} is a single run.")
    if options.general not in (None, options.student):
        raise ValueError("--general: a campaign compares with --student itself. Leave it out.")
    if len(set(options.domain_prompts)) > 1:
        raise ValueError(
            "--domain-prompts: a campaign refines one file, directory or glob pattern. Name all "
            "of your files with one of those."
        )


def _template_values(
    options: new.NewRunOptions,
    domain: new.Pool,
    spec: ModelSpec,
    limits: Limits,
    tokenizer: PreTrainedTokenizerBase,
    thinking: bool | None,
) -> dict[str, Any]:
    """Choose the split, the steps and the engines, and the layouts that the planner starts from."""
    (source,) = domain.sources
    rows = len(domain.records)
    fraction = round(min(0.25, max(0.02, HELD_OUT / rows)), 2)
    data = DataConfig(
        pools={POOL: PoolConfig(sources=[source])},
        max_prompt_tokens=limits.prompt,
        heldout_fraction=fraction,
        enable_thinking=thinking,
        unusable=rows,
    )
    longest = min(max(limits.example, new.ROW_TOKENS), spec.max_positions)
    # SFT trains the turns of a chat as one example, and RAFT samples each of them.
    sft_pool = _original_pool(data, tokenizer, longest, is_merged=True)
    longest = min(longest, spec.max_positions - limits.response - TEACHER_WORDS)
    raft_pool = _original_pool(data, tokenizer, longest, is_merged=False)
    heldout = len({one.id.partition(TURN)[0] for one in raft_pool.heldout})
    if raft_pool.dropped:
        new.check_losses(raft_pool, data, "--domain-prompts")
    if not (heldout and raft_pool.train):
        raise ValueError(
            f"--domain-prompts: {source.path} has too few different questions to train on some "
            f"and evaluate on others ({heldout} of {rows} rows would be held out). Add rows."
        )
    general = options.general_prompts or [new.PACKAGED_PROMPTS]
    engine = _engine(spec, limits.context, options)
    name = f"raft_{new.run_name(Path(source.path).stem)}"
    return {
        "name": name,
        "root": f"runs/{name}",
        "student": options.student,
        "gpus": options.gpus,
        "input": new.flow_style(_refinement_input(source, domain.records)),
        "inputs": [source.path] if matching_paths(source.path) else [],
        "general": new.read_prompts("--general-prompts", general).flow_sources,
        "limits": limits,
        "engine": new.flow_style(engine),
        "shards": min(options.gpus // engine.tp, math.ceil(rows / ROWS_PER_SHARD)),
        "rows": rows,
        "fraction": fraction,
        "heldout": heldout,
        "schedules": {
            name: new.supervised_schedule(options, spec, count) | {"examples": count}
            for name, count in (("sft", len(sft_pool.train)), ("raft", len(raft_pool.train)))
        },
        "sft": new.first_layout(options, response_tokens=0),
        "raft": new.first_layout(options, response_tokens=limits.response),
    }


def _original_pool(
    data: DataConfig, tokenizer: PreTrainedTokenizerBase, longest: int, *, is_merged: bool
) -> PromptPool:
    """Read the original answers as a run will read the refined ones."""
    names = [POOL]
    merged = names if is_merged else []
    try:
        with unused.silenced():
            pools = make_pools(
                data, tokenizer, 0, names, max_answered=longest, answered=names, supervised=merged
            )
    except EmptyPoolError as error:
        return error.pool
    return pools[POOL]


def _refinement_input(source: FileSource, records: Sequence[Record]) -> InputConfig:
    """Return the settings with which `refine` reads the same conversations as the source."""
    settings = source.model_dump(include=set(SidecarConfig.model_fields), exclude_defaults=True)
    if source.row is not None:
        settings |= {"format": source.row.format, **source.row.model_dump(exclude_defaults=True)}
    elif source.prompt != "prompt":
        is_chat = not isinstance(records[0].prompt, str) and source.answer is None
        settings["messages" if is_chat else "question"] = source.prompt
    if source.answer is not None:
        settings["answer"] = source.answer
    config = InputConfig(path=source.path, **settings)
    with suppress(BadRowError):
        read = (to_record(row, config).conversation for row in source_rows(source))
        if all(one == record.conversation for one, record in zip(read, records, strict=True)):
            return config
    raise ValueError(
        f"--domain-prompts: the rows of {source.path} cannot be refined as they are. Write them "
        "as chats, or as questions with answers in free text."
    )


def _token_counts(
    records: Sequence[Record], tokenizer: PreTrainedTokenizerBase, thinking: bool | None
) -> tuple[Int64Array, Int64Array]:
    """Return the lengths of the prompts and of the answers, for evenly spaced records."""
    answered = [record for record in records if record.answer is not None]
    counts = []
    for record in answered[:: math.ceil(len(answered) / MAX_MEASURED) or 1]:
        with suppress(UnreadableTextError):  # Refinement and training report these rows.
            prompt = record_target(record, tokenizer, chat_options(record, thinking))
            assert prompt.target is not None
            counts.append((len(prompt.token_ids), len(prompt.target.token_ids)))
    if not counts:
        raise ValueError("--domain-prompts: the student's chat template accepts none of the rows.")
    prompts_N, answers_N = np.array(counts).T
    return prompts_N, answers_N


def _limits(
    prompts_N: Int64Array, answers_N: Int64Array, spec: ModelSpec, gpus: int, thinks: bool
) -> Limits:
    """Size the limits so that few rows are cut. A rewrite may be twice as long as its original."""
    positions = spec.max_positions

    def limit(tokens: float, most: int) -> int:
        return min(64 * math.ceil(tokens / 64), most)

    answer = float(np.percentile(answers_N, 95))
    rewrite = limit(2 * answer + 64, positions // 3)
    prompt = limit(max(256, 1.25 * prompts_N.max()), positions - rewrite)
    longest = prompt + max(rewrite, 1.25 * answers_N.max())
    rewrite_prompt = limit(longest + INSTRUCTION_TOKENS, positions - rewrite)
    general = min(1024 if gpus else 128, positions - prompt)
    thought = limit(max(rewrite, 8192), positions - rewrite_prompt) if thinks else 0
    return Limits(
        prompt=prompt,
        example=limit(longest, positions),
        response=limit(answer, positions // 4),
        rewrite=rewrite,
        rewrite_prompt=rewrite_prompt,
        general=general,
        thought=thought,
        context=min(rewrite_prompt + max(rewrite, general, thought), positions),
    )


def _fuser(path: str, limits: Limits, options: new.NewRunOptions) -> dict[str, Any]:
    """Size the model that fuses and judges. It reads two answers and writes a third."""
    spec = read_spec(resolve_model(path, key="--fuser", files=["config.json"]))
    max_tokens = 2 * limits.rewrite
    context = min(limits.context + max_tokens + JUDGE_TOKENS, spec.max_positions)
    engine = new.flow_style(_engine(spec, context, options))
    return {"path": path, "max_tokens": max_tokens, "context": context, "engine": engine}


def _engine(spec: ModelSpec, context: int, options: new.NewRunOptions) -> EngineConfig:
    """Return an engine with room for a model's weights, and to cache several whole sequences."""
    cached_values = 4 * context * spec.cached_values()
    if not options.gpus:
        return EngineConfig(max_num_seqs=32, kv_cache_gib=math.ceil(4 * cached_values / GIB))
    memory = EngineConfig().memory_fraction * GPUS[options.hardware or "h100"].memory
    needed = 2 * (spec.num_parameters + cached_values)
    for tp in SIZES:
        if tp <= options.gpus and needed < tp * memory:
            return EngineConfig(tp=tp)
    raise ValueError(
        f"--gpus: found {options.gpus}, but serving a model of {spec.num_parameters / 1e9:.0f}B "
        f"parameters needs {needed / GIB:.0f} GiB on one node. Use more or larger GPUs."
    )
