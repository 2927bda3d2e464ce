"""Shards and table columns for an evaluation's held-out metrics.

The texts are a teacher's samples or the pool's reference answers. They are written once and shared
by all systems, and the trainer scores them just as it does during training.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa
from pydantic import TypeAdapter

from megadistill.common.utils.hashing import content_hash
from megadistill.config import EvaluateConfig
from megadistill.config.data import MAX_DROPPED_FRACTION, DataConfig
from megadistill.config.evaluate import HeldoutMetricConfig
from megadistill.config.fields import added_setting
from megadistill.config.inference import ServedConfig
from megadistill.config.stored_split import with_split
from megadistill.data.images.store import images_in
from megadistill.data.pools import answer_ids, make_pools
from megadistill.data.records import TURN
from megadistill.data.sources import pool_fingerprints, read_pool
from megadistill.data.tokens.controls import UnreadableTextError
from megadistill.data.tokens.targets import answered_ids, describe, with_target
from megadistill.data.tokens.teacher_view import paired
from megadistill.data.tokens.template_diff import first_difference, representatives
from megadistill.data.tokens.tokenizer import generation_ids
from megadistill.data.tokens.vocabularies import Vocabulary
from megadistill.evaluate.benchmarks.recorded import scored
from megadistill.evaluate.heldout import load_scorer, measure_texts, text_span
from megadistill.evaluate.inputs import unseen_records
from megadistill.evaluate.scoring import COLUMNS
from megadistill.evaluate.splits import system_runs
from megadistill.inference.backend.vllm_arguments import EngineSettings
from megadistill.inference.blocks import Row, read_rows_of, write_rows
from megadistill.inference.model_argument import ModelArgument
from megadistill.inference.offline_model import OfflineModel
from megadistill.inference.requests import BatchRequest, SamplingParams
from megadistill.inference.rollout.seeds import seed_for
from megadistill.launch.workflow.shards import Runtime, ShardArguments, Upstream, shard_function
from megadistill.migrations.files.id_split import sides_by_id
from megadistill.migrations.files.stored_reading import data_as_begun
from megadistill.models.architectures.families import read_spec
from megadistill.models.resolve import resolve_model
from megadistill.models.tokenizers import load_tokenizer
from megadistill.types import Prompt

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

    from megadistill.models.megatron.frozen import FrozenModels


PROMPT = TypeAdapter(Prompt)
TEXTS = "texts.parquet"
TEXT_COLUMNS = {
    "item": "string",
    "messages": "string",
    "token_ids": pa.list_(pa.int32()),
    "num_scored": "int64",
    "prompt": "string",  # JSON without token IDs. A stored file may lack it.
}


class TextsArguments(ShardArguments):
    """Arguments of the shard that writes a metric's texts. Metrics on the same texts share it."""

    signal: HeldoutMetricConfig
    data: DataConfig
    """The data config, reduced to the metric's pool. Here, an unset `split` means `id`."""
    files: tuple[str, ...]
    """Content hashes of the pool's source files."""
    trained: tuple[str, ...] = added_setting(())
    """The IDs of the held-out records that a system was trained on."""
    writer: ModelArgument
    seed: int
    gpu: Runtime[bool]


class HeldoutArguments(ShardArguments):
    """Arguments of the shard that computes all held-out metrics of one system."""

    system: ModelArgument
    signals: dict[str, HeldoutMetricConfig]
    writers: dict[str, ModelArgument]
    """Metric name -> its teacher, or the model whose tokenizer encoded the reference answers."""
    texts: dict[str, Upstream]
    gpu: Runtime[bool]


def measured_systems(config: EvaluateConfig) -> list[str]:
    """List the systems that are local models. Endpoints cannot be measured."""
    return [name for name, model in config.systems.items() if isinstance(model, ServedConfig)]


def text_arguments(
    config: EvaluateConfig, name: str, models: Mapping[str, ModelArgument], *, gpu: bool
) -> TextsArguments:
    """Build the arguments of the shard that writes a metric's texts.

    The teacher generates the texts. Without a teacher, the pool's reference answers are encoded
    with the first local system's tokenizer.
    """
    assert config.data is not None
    signal = config.heldout_metrics[name]
    signal_overrides: dict[str, str | None] = {"kind": "forward_kl"} if signal.teacher else {}
    if signal.chat_template == "shared":  # The texts are the same as if it were unset.
        signal_overrides["chat_template"] = None
    pool = config.data.pools[signal.pool]
    data_overrides: dict[str, object] = {
        "pools": {signal.pool: pool},
        "date": config.data.date or config.date,
        "max_dropped_fraction": MAX_DROPPED_FRACTION,  # It concerns only training.
    }
    data_overrides |= {"split": None if config.data.split == "id" else "content"}
    files = pool_fingerprints(pool, signal.pool)
    if config.data.max_image_tokens:  # Reading the rows also puts their images into the cache.
        records = read_pool(pool, f"data.pools.{signal.pool}")
        files += (content_hash([image[0] for one in records for image in images_in(one.messages)]),)
    trained = unseen_records(config, signal.pool)[1] if any(system_runs(config)) else ()
    return TextsArguments(
        signal=signal.model_copy(update=signal_overrides),
        data=config.data.model_copy(update=data_overrides),
        files=files,
        trained=tuple(sorted(trained)),
        writer=models[signal.teacher or measured_systems(config)[0]],
        seed=config.seed,
        gpu=gpu,
    )


def title_of(signal: HeldoutMetricConfig) -> str:
    """Return the title of a metric's table column."""
    match signal.kind:
        case "forward_kl":
            return f"KL({signal.teacher} ‖ system), {signal.pool}"
        case "reverse_kl":
            return f"KL(system ‖ {signal.teacher}), {signal.pool}"
    source = f"{signal.teacher}'s answers" if signal.teacher else "reference answers"
    return f"NLL of {source}, {signal.pool}"


@shard_function("evaluate.heldout_metrics:write_texts")
def write_texts(directory: Path, arguments: TextsArguments) -> None:
    """Write the texts of one held-out metric."""
    signal = arguments.signal
    data = data_as_begun(with_split(arguments.data, "id"), directory)
    tokenizer = load_tokenizer(arguments.writer.served.path)
    pool = make_pools(data, tokenizer, 0, [signal.pool], sides_by_id=sides_by_id)[signal.pool]
    trained = set(arguments.trained)
    unseen = (one for one in pool.heldout if trained.isdisjoint({one.id, one.id.split(TURN)[0]}))
    prompts = list(islice(unseen, signal.prompts))
    if not prompts:
        raise ValueError(
            f"data.pools.{signal.pool}: no prompt is held out; increase data.heldout_fraction"
        )
    if signal.teacher is None:
        prompts = [with_target(prompt, tokenizer) for prompt in prompts]
        texts = [answer_ids(prompt, tokenizer)[: signal.max_tokens] for prompt in prompts]
    else:
        texts = sample(arguments, prompts)
    rows = [
        {
            "item": prompt.id,
            "messages": json.dumps(prompt.messages, ensure_ascii=False),
            "token_ids": [*prompt.token_ids, *text],
            "num_scored": len(text),
            "prompt": PROMPT.dump_json(replace(prompt, token_ids=(), target=None)).decode(),
        }
        for prompt, text in zip(prompts, texts, strict=True)
        if text
    ]
    write_rows(directory / TEXTS, rows, TEXT_COLUMNS)


def sample(arguments: TextsArguments, prompts: Sequence[Prompt]) -> list[list[int]]:
    """Sample one answer per prompt from the teacher, at temperature 1."""
    model = arguments.writer.served
    max_tokens = arguments.signal.max_tokens
    context = arguments.data.max_prompt_tokens + max_tokens
    seeds = [seed_for(arguments.seed, 0, prompt.id) for prompt in prompts]
    requests = [
        BatchRequest(key=number, token_ids=prompt.token_ids, seed=seed)
        for number, (prompt, seed) in enumerate(zip(prompts, seeds, strict=True))
    ]
    sampling = SamplingParams(temperature=1.0, max_tokens=max_tokens)
    settings = EngineSettings.of(model, gpu=arguments.gpu, max_model_len=context)
    with OfflineModel(
        replace(settings, max_image_tokens=arguments.data.max_image_tokens)
    ) as offline:
        return [list(response.token_ids) for response in offline.sample(requests, sampling)]


@shard_function("evaluate.heldout_metrics:measure")
def measure(directory: Path, arguments: HeldoutArguments) -> None:
    """Compute all held-out metrics of one system, writing a file for each."""
    system = arguments.system.name
    models = {system: arguments.system.served}
    tokenizer = load_tokenizer(models[system].path)
    texts: dict[str, list[Row]] = {}
    for name, signal in arguments.signals.items():
        writer = arguments.writers[name]
        writer_tokenizer = load_tokenizer(writer.served.path)
        is_same = writer_tokenizer.get_vocab() == tokenizer.get_vocab()
        if not is_same and not _share_tokens(models[system].path, writer.served.path):
            raise ValueError(
                f"heldout_metrics: {system} and {writer.name} have different tokenizers, but "
                "held-out metrics require the same vocabulary"
            )
        if signal.kind != "nll":
            models.setdefault(writer.name, writer.served)
        texts[name] = read_rows_of(arguments.texts[name].outputs[0] / TEXTS)
        key = f"heldout_metrics.{name}.chat_template"
        is_own = signal.chat_template == "own"
        if signal.chat_template is None and tokenizer.chat_template:
            named = (writer.name, writer_tokenizer), (system, tokenizer)
            is_own = _templates_differ(texts[name], *named)
        if is_own:
            texts[name] = [_in_own_template(text, signal, tokenizer, key) for text in texts[name]]
    lengths = (
        max(len(text["token_ids"]), len(text.get("teacher_ids", ())))
        for rows in texts.values()
        for text in rows
    )
    shown = next((t for rows in texts.values() for t in rows if min(t["token_ids"]) < 0), None)
    limit = PROMPT.validate_json(shown["prompt"]).chat.max_image_tokens if shown else None
    scorer = load_scorer(models, context=max(lengths), gpu=arguments.gpu, max_image_tokens=limit)
    for name, signal in arguments.signals.items():
        spans = [text["token_ids"][-text["num_scored"] :] for text in texts[name]]
        written = [str(tokenizer.decode(span)) for span in spans]
        pairs = zip(rows_of(scorer, system, signal, texts[name]), written, strict=True)
        rows = [{**row, "written": text} for row, text in pairs]
        write_rows(directory / f"{name}.parquet", rows, COLUMNS)
    scorer.close()


def _share_tokens(*models: str) -> bool:
    """Return whether two models have as many IDs, of which none means different things to them."""
    first, second = (Vocabulary.read(resolve_model(model)) for model in models)
    sizes = {read_spec(one.directory).vocab_size for one in (first, second)}
    return bool(first.ids and second.ids) and len(sizes) == 1 and not first.conflicts(second)


def _in_own_template(
    text: Row, signal: HeldoutMetricConfig, tokenizer: PreTrainedTokenizerBase, key: str
) -> Row:
    """Render a text's prompt, and a reference answer, with the template of the measured system."""
    prompt = PROMPT.validate_json(text["prompt"])
    if not tokenizer.chat_template:
        raise ValueError(
            f"{key}: found own, but {tokenizer.name_or_path} has no chat template. Use shared."
        )
    if signal.teacher is None:
        prompt, answer = answered_ids(prompt, tokenizer)
        answer = answer[: signal.max_tokens]
        return {**text, "token_ids": [*prompt.token_ids, *answer], "num_scored": len(answer)}
    try:
        prompt_ids = generation_ids(prompt.messages, tokenizer, prompt.chat)
    except UnreadableTextError as error:
        raise ValueError(
            f"{key}: the chat template of {tokenizer.name_or_path} cannot read "
            f"{describe(prompt.pool, prompt.id)} ({error}). Remove the record, or use shared."
        ) from None
    response = text["token_ids"][-text["num_scored"] :]
    return {**text, "token_ids": [*prompt_ids, *response], "teacher_ids": text["token_ids"]}


def _templates_differ(
    texts: Sequence[Row],
    writer: tuple[str, PreTrainedTokenizerBase],
    system: tuple[str, PreTrainedTokenizerBase],
) -> bool:
    """Return whether the system's template renders the prompts differently from the writer's."""
    prompts = (PROMPT.validate_json(text["prompt"]) for text in texts if "prompt" in text)
    return bool(first_difference(representatives(prompts), writer, system))


def rows_of(
    scorer: FrozenModels, system: str, signal: HeldoutMetricConfig, texts: Sequence[Row]
) -> Iterator[Row]:
    """Yield a result row per text, without its `written` column.

    The row's value is the configured metric. Its details hold every quantity that was computed.
    """
    spans = [
        paired(
            text_span(text["token_ids"], text["num_scored"]),
            text_span(text.get("teacher_ids") or text["token_ids"], text["num_scored"]),
        )
        for text in texts
    ]
    teacher = None if signal.kind == "nll" else signal.teacher
    measured = measure_texts(scorer, system, teacher, spans, mean=np.float64)
    quantities = sorted(measured, key=lambda quantity: quantity != signal.kind)
    for number, text in enumerate(texts):
        values = {
            quantity: float(np.float32(measured[quantity][number])) for quantity in quantities
        }
        yield {
            **scored(text["item"], values[signal.kind], "all"),
            "details": json.dumps(values),
            "messages": text["messages"],
            "num_tokens": text["num_scored"],
            "finish_reason": "measured",
        }
