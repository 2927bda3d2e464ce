"""Samples user prompts from a model that is given only the start of a user turn.

This is the first step of Magpie (arXiv:2406.08464). Directory layout:

    RUN/config.yaml      resolved config
    RUN/stages/sample/   candidate prompts, each with the span of tokens that is scored
    RUN/stages/score/    their scores, if there is a second model
    RUN/stages/choose/   deduplication, decontamination and selection
    RUN/prompts.jsonl, summary.json
"""

import math
from collections import deque
from collections.abc import Iterator
from functools import partial
from typing import Any

from megadistill.common.utils.hashing import fingerprint
from megadistill.common.utils.json_files import read_as
from megadistill.config.data import PoolConfig
from megadistill.config.prompts import PromptsConfig
from megadistill.data.sources import pool_fingerprints
from megadistill.data.tokens.tokenizer_files import check_same, read_vocabulary
from megadistill.data.tokens.vocabularies import Vocabulary
from megadistill.evaluate.benchmarks import locate_files
from megadistill.inference.backend.model_files import read_model_config
from megadistill.inference.model_argument import ModelArgument
from megadistill.inference.requests import SamplingParams
from megadistill.inference.staging import ShardMaker, begin, uses_gpu
from megadistill.launch.workflow.shards import Shard
from megadistill.launch.workflow.staged_work import StagedWork
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.migrations.files.stored_reading import rules_as_begun
from megadistill.models.resolve import resolve_model
from megadistill.prepare import candidates, choosing
from megadistill.prepare.choosing import PROMPTS, SUMMARY, PromptSummary


def run_sampling(config: PromptsConfig, *, wait: bool = False) -> str:
    """Run or submit the unfinished shards, and return a status message."""
    check_inputs(config)
    work = _plan(config)
    return work.run(partial(_finish, config, work), wait=wait)


def read_summary(config: PromptsConfig) -> PromptSummary:
    """Return the counts of finished work. Raises `ValueError` if there are none."""
    summary = read_as(PromptSummary, config.root / SUMMARY)
    if summary is None:
        raise ValueError(f"{config.root}: found no {SUMMARY}. Run `megadistill data generate`.")
    return summary


def check_inputs(config: PromptsConfig) -> None:
    """Check the templates, tokenizers, benchmarks and excluded rows. Raises `ValueError`."""
    for key, model in config.models.items():
        resolve_model(model.path, key=f"{key}.path")
        candidates.open_user_turn(key, model, config.date)
    _check_token_ids(config)
    deque(_benchmark_hashes(config), maxlen=0)
    deque(choosing.excluded_texts(config.exclude), maxlen=0)


def _check_token_ids(config: PromptsConfig) -> None:
    if config.against is None:
        return
    model, against = (resolve_model(m.path, key=f"{k}.path") for k, m in config.models.items())
    ours, theirs = (Vocabulary(directory=one, ids=read_vocabulary(one)) for one in (model, against))
    rows = read_model_config(against).get("vocab_size", math.inf)
    # Each model reads its own template, so it needs only rows for the other's turn markers.
    has_rows = all(ours.added[token] < rows for token in ours.markers)
    try:
        if theirs.ids:  # That of a legacy tokenizer cannot be read.
            check_same(theirs.ids, ours.ids, ours.dispensable(theirs, markers=has_rows))
    except ValueError:
        raise ValueError(
            f"against.path: the tokenizer of {config.against.path} has other token IDs than that "
            f"of {config.model.path}. Use two models that share a tokenizer, or remove `against`."
        ) from None


def _check_gpus(config: PromptsConfig) -> None:
    for key, model in config.models.items():
        if config.cluster is not None and model.engine.tp > config.cluster.gpus_per_node:
            raise ValueError(
                f"cluster.gpus_per_node: found {config.cluster.gpus_per_node}, but "
                f"{key}.engine.tp needs {model.engine.tp} GPUs on the same node."
            )


def _benchmark_hashes(config: PromptsConfig) -> Iterator[str]:
    for name, path in config.contamination.benchmarks.items():
        try:
            yield from map(fingerprint, [] if path is None else locate_files(name, path))
        except ValueError as error:
            key = f"contamination.benchmarks.{name}"
            raise ValueError(f"{key}: {error}\nTo skip this check, set {key}=null.") from None


def _plan(config: PromptsConfig) -> StagedWork:
    """Create the directory and the stages."""
    config = rules_as_begun(config.begun(), config.root)
    gpu = uses_gpu(config)
    if gpu:
        _check_gpus(config)
    _check_token_ids(config)
    excluded = pool_fingerprints(PoolConfig(sources=config.exclude), "exclude")
    contents = (*_benchmark_hashes(config), *excluded)
    shared = {
        key: candidates.CandidateArguments(
            model=ModelArgument.of(key, model),
            prefer=config.prefer if config.against else None,
            date=config.date,
            block=config.shards.block,
            gpu=gpu,
        )
        for key, model in config.models.items()
    }
    work = begin(config, "data", "generate")
    sampled = work.stage("sample", _sample_shards(config, shared["model"]))
    score_shards = _score_shards(sampled, shared["against"]) if config.against else []
    scored = work.stage("score", score_shards, needs=["sample"])
    arguments = choosing.ChooseArguments(
        candidates=sampled.upstream(sampled.shards),
        scores=scored.upstream(score_shards) if score_shards else None,
        count=config.count,
        duplicates=config.duplicates,
        contamination=config.contamination,
        exclude=config.exclude,
        contents=contents,
        root=config.root,
    )
    shard = ShardMaker(gpu=False)("choose", choosing.choose, arguments)
    work.stage("choose", [shard], needs=[work.stages[-1].name])
    return work


def _sample_shards(
    config: PromptsConfig, shared: candidates.CandidateArguments
) -> list[Shard[Any]]:
    engine = config.model.engine
    make_shard = ShardMaker(gpu=shared.gpu, threads=engine.threads)
    num_shards = min(config.shards.count, config.num_candidates)
    # The first token is chosen before the engine is asked for the rest.
    sampling = SamplingParams(
        temperature=config.temperature, top_p=config.top_p, max_tokens=config.max_tokens - 1
    )
    shards = []
    for part in range(num_shards):
        arguments = candidates.CandidateSampleArguments(
            **dict(shared),
            limit=config.num_candidates,
            part=part,
            of=num_shards,
            seed=config.seed,
            sampling=sampling,
            first_token_temperature=config.first_token_temperature,
            min_words=config.min_words,
            answer_tokens=config.answer_tokens if shared.prefer == "divergence" else 0,
        )
        shards.append(make_shard(f"sample {part}", candidates.sample, arguments, engine.tp))
    return shards


def _score_shards(sampled: ShardedStage, shared: candidates.CandidateArguments) -> list[Shard[Any]]:
    engine = shared.model.served.engine
    make_shard = ShardMaker(gpu=shared.gpu, threads=engine.threads)
    shards = []
    for part, shard in enumerate(sampled.shards):
        arguments = candidates.CandidateScoreArguments(
            **dict(shared), items=sampled.upstream([shard])
        )
        shards.append(make_shard(f"score {part}", candidates.score, arguments, engine.tp))
    return shards


def _finish(config: PromptsConfig, work: StagedWork) -> str:
    """Return a printable summary. Raises `ValueError` if a stage is not done."""
    for stage in work.stages:
        stage.check()
    choosing.publish(work.stages[-1].outputs[0], config.root)
    summary = read_summary(config)
    lines = [
        f"Sampled {summary.sampled} prompts of {summary.mean_tokens:.0f} tokens on average.",
        *(f"  dropped {count:>6}  {reason}" for reason, count in summary.dropped.items()),
        f"Checked for overlap with: {', '.join(summary.benchmarks) or 'no benchmarks'}.",
        f"Kept {summary.kept} in {config.root / PROMPTS}",
    ]
    return "\n".join([*lines, f"warning: {summary.warning}"] if summary.warning else lines)
