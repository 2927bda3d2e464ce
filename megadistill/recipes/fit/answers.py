"""The shards in which each model of a fit answers its prompts that have no answer."""

import json
import math
import statistics
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import astuple, dataclass, replace
from itertools import islice
from pathlib import Path
from typing import Any

from megadistill.common.utils.atomic import write_atomic
from megadistill.config.inference import EngineConfig, ServedConfig
from megadistill.data.tokens.thoughts import OPENING_TOKENS, response_text, split_thought
from megadistill.inference.backend.vllm_arguments import EngineSettings
from megadistill.inference.model_argument import ModelArgument
from megadistill.inference.offline_model import OfflineModel
from megadistill.inference.requests import BatchRequest, SamplingParams
from megadistill.inference.rollout.seeds import seed_for
from megadistill.inference.staging import ShardMaker
from megadistill.launch.workflow.shards import (
    KnownFile,
    Runtime,
    Shard,
    ShardArguments,
    shard_function,
)
from megadistill.models.architectures.families import read_spec
from megadistill.models.resolve import resolve_model
from megadistill.models.tokenizers import load_tokenizer
from megadistill.recipes.fit.calibration import Calibration, CalibrationRows
from megadistill.recipes.fit.decisions import thought_bounds, with_decisions
from megadistill.recipes.fit.rows import TokenRow
from megadistill.recipes.fit.sizes import wordy_tokens

RESULT = "answers.json"
TEMPERATURE = 0.8
MIN_PART = 32
"""The fewest prompts for which it pays to start another engine."""
MAX_WAVES = 4
"""The most waves in which pools are answered. Each lasts as long as its longest answer."""


class AnswerArguments(ShardArguments):
    """A model of the calibration, and the part of its prompts to answer."""

    calibration: KnownFile
    teacher: int
    part: int
    parts: int
    model: ModelArgument
    gpu: Runtime[bool]


@dataclass(frozen=True, slots=True)
class AnswerLength:
    """The length of an answer, and of the thought with which it begins, unless that is empty."""

    tokens: int
    thought_tokens: int

    @property
    def thinks(self) -> bool:
        return self.thought_tokens > 0


def answer_shards(file: Path, engine: EngineConfig, *, engines: int, gpu: bool) -> list[Shard[Any]]:
    """Create the shards for the calibration in `file`, of which `engines` can run at once."""
    return _shards(answer, file, engine, engines=engines, gpu=gpu)


def length_shards(file: Path, engine: EngineConfig, *, gpu: bool) -> list[Shard[Any]]:
    """Create one shard for each model of the length sample in `file`."""
    return _shards(probe, file, engine, engines=1, gpu=gpu)


def _shards(
    function: Callable[[Path, AnswerArguments], None],
    file: Path,
    engine: EngineConfig,
    *,
    engines: int,
    gpu: bool,
) -> list[Shard[Any]]:
    calibration = Calibration.read(file)
    known = KnownFile.of(file)
    make = ShardMaker(gpu=gpu, threads=engine.threads)
    asked = {n: one for n, one in enumerate(calibration.teachers) if one.unanswered or one.pools}
    shards = []
    for number, teacher in asked.items():
        pooled = [pool.rows[n] for pool in teacher.pools for n in pool.unanswered]
        longest = max(
            len(row.teacher_prompt) or row.prompt_length for row in (*teacher.unanswered, *pooled)
        )
        context = longest + calibration.answer_tokens + 1
        served = ServedConfig(
            path=teacher.path,
            precision="bf16" if gpu else "fp32",
            max_model_len=context,
            engine=engine if gpu else _with_cache(engine, teacher.path, context),
        )
        name = "base" if number == len(calibration.teachers) - 1 else f"specialist {number + 1}"
        model = ModelArgument.of(name, served)
        count = len(teacher.unanswered) + len(pooled)
        parts = max(1, min(engines // len(asked), count // MIN_PART))
        for part in range(parts):
            arguments = AnswerArguments(
                calibration=known, teacher=number, part=part, parts=parts, model=model, gpu=gpu
            )
            shards.append(make(f"answers of {name}", function, arguments, model.gpus))
    return shards


def _with_cache(engine: EngineConfig, path: str, context: int) -> EngineConfig:
    """Give a CPU engine a KV cache that holds its longest sequence in fp32."""
    needed = math.ceil(4 * context * read_spec(resolve_model(path)).cached_values() / 2**30)
    return engine.model_copy(update={"kv_cache_gib": max(engine.kv_cache_gib, needed)})


@shard_function("fitting.answers:answer")
def answer(directory: Path, arguments: AnswerArguments) -> None:
    """Sample the answers, and store their token IDs."""
    calibration = Calibration.read(arguments.calibration.path)
    teacher = calibration.teachers[arguments.teacher]
    rows = dict(islice(enumerate(teacher.unanswered), arguments.part, None, arguments.parts))
    limit, seed = calibration.answer_tokens, calibration.seed
    with OfflineModel(EngineSettings.of(arguments.model.served, gpu=arguments.gpu)) as offline:
        answers = _sample(offline, rows, limit, seed)
        pooled = _answer_pools(offline, calibration, arguments) if teacher.pools else []
    result = {"teacher": arguments.teacher, "answers": list(answers.items()), "pooled": pooled}
    write_atomic(directory / RESULT, json.dumps(result))


def _answer_pools(
    offline: OfflineModel, calibration: Calibration, arguments: AnswerArguments
) -> list[tuple[int, int, Sequence[int], Sequence[int]]]:
    """Fill a shard's part of the pools. List each answer's pool, row, tokens and decisions."""
    pools = calibration.teachers[arguments.teacher].pools
    tokenizer = load_tokenizer(calibration.teachers[0].path)
    limit = calibration.answer_tokens
    answered: list[dict[int, TokenRow]] = [{} for _ in pools]
    results: list[tuple[int, int, Sequence[int], Sequence[int]]] = []
    for _ in range(MAX_WAVES):
        wave = {
            number * len(pools) + index: pool.rows[number]
            for index, pool in enumerate(pools)
            for number in pool.next_wave(answered[index], limit, arguments.part, arguments.parts)
        }
        for key, token_ids in sorted(_sample(offline, wave, limit, calibration.seed).items()):
            number, index = divmod(key, len(pools))
            row = answered[index][number] = with_decisions(tokenizer, wave[key], token_ids)
            results.append((index, number, token_ids, row.decisions))
    return results


def with_answers(calibration: Calibration, outputs: Sequence[Path]) -> Calibration:
    """Move the unanswered prompts to the rows, given the outputs of the finished shards."""
    answers: dict[tuple[int, int], list[int]] = {}
    pooled: dict[tuple[int, int], dict[int, TokenRow]] = defaultdict(dict)
    for output in outputs:
        stored = _read(output)
        number = stored["teacher"]
        answers |= {(number, key): ids for key, ids in stored["answers"]}
        for index, key, ids, decisions in stored.get("pooled", ()):
            prompt = calibration.teachers[number].pools[index].rows[key]
            pooled[number, index][key] = prompt.with_answer(ids, decisions)
    teachers = []
    for number, teacher in enumerate(calibration.teachers):
        prompts = enumerate(teacher.unanswered)
        answered = (row.with_answer(answers[number, n]) for n, row in prompts)
        complete = replace(teacher, rows=(*teacher.rows, *answered), unanswered=(), pools=())
        for index, pool in enumerate(teacher.pools):
            complete = complete.with_pool(pool, pooled[number, index])
        teachers.append(complete)
    return replace(calibration, teachers=tuple(teachers))


@shard_function("fitting.answers:probe")
def probe(directory: Path, arguments: AnswerArguments) -> None:
    """Store the lengths of a few answers, which go on only if they reason."""
    sample = Calibration.read(arguments.calibration.path)
    teacher = sample.teachers[arguments.teacher]
    tokenizer = load_tokenizer(sample.teachers[0].path)
    rows = teacher.unanswered
    wordy = wordy_limit(teacher)
    can_be_wordy = 0 < wordy < sample.answer_tokens
    first_tokens = wordy + 1 if can_be_wordy else min(OPENING_TOKENS, sample.answer_tokens)

    def measured(offline: OfflineModel, keys: Iterable[int], limit: int) -> dict[int, AnswerLength]:
        answers = {}
        for key, ids in _sample(offline, {n: rows[n] for n in keys}, limit, sample.seed).items():
            bounds = thought_bounds(tokenizer, rows[key].token_ids, ids)
            end = bounds[1] if len(bounds) > 1 else len(ids)
            parts = split_thought(response_text(tokenizer, rows[key].token_ids, ids))
            answers[key] = AnswerLength(len(ids), end if parts.is_thinking else 0)
        return answers

    with OfflineModel(EngineSettings.of(arguments.model.served, gpu=arguments.gpu)) as offline:
        answers = measured(offline, range(len(rows)), first_tokens)
        truncated = [key for key, one in answers.items() if one.tokens == first_tokens]
        is_wordy = can_be_wordy and 2 * len(truncated) >= len(rows)
        reasoning = [key for key in sorted(truncated) if is_wordy or answers[key].thinks]
        answers |= measured(offline, reasoning, sample.answer_tokens)
    lengths = [astuple(answers[key]) for key in sorted(answers)]
    write_atomic(directory / RESULT, json.dumps({"teacher": arguments.teacher, "lengths": lengths}))


def read_lengths(outputs: Sequence[Path]) -> dict[int, list[AnswerLength]]:
    """Return the lengths of each model's answers, by its index, from finished `probe` shards."""
    stored = map(_read, outputs)
    return {one["teacher"]: [AnswerLength(*pair) for pair in one["lengths"]] for one in stored}


def wordy_limit(teacher: CalibrationRows) -> int:
    """Return the length beyond which answers are unlike the references, or 0 without any."""
    lengths = [len(row.token_ids) - row.prompt_length + 1 for row in teacher.rows]
    return wordy_tokens(statistics.fmean(lengths)) if lengths else 0


def _sample(
    offline: OfflineModel, rows: Mapping[int, TokenRow], max_tokens: int, seed: int
) -> dict[int, list[int]]:
    """Sample one answer to each row, with a seed that follows from its key."""
    if not rows:
        return {}
    requests = [
        BatchRequest(key=key, token_ids=row.for_teacher.token_ids, seed=seed_for(seed, 0, str(key)))
        for key, row in rows.items()
    ]
    sampling = SamplingParams(temperature=TEMPERATURE, max_tokens=max_tokens)
    return {one.key: list(one.token_ids) for one in offline.engine.generate(requests, sampling)}


def _read(output: Path) -> Any:
    return json.loads((output / RESULT).read_text(encoding="utf-8"))
