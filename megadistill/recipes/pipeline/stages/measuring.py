"""Shards that measure a model on held-out rows with vLLM. Models of one shape share an engine.

The domain score comes from greedy answers. General ability is measured on answers that the base
model sampled once, which needs far fewer prompts than a benchmark to separate two models.
"""

import datetime
import json
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from pydantic import TypeAdapter

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.json_files import read_as
from megadistill.config.fields import added_setting
from megadistill.config.inference import ServedConfig
from megadistill.config.matching import MatchConfig
from megadistill.data.tokens.thoughts import response_text, split_thought
from megadistill.evaluate.answers.calls import text_with_calls
from megadistill.evaluate.local_models import prompt_ids, within_limit
from megadistill.evaluate.matching import Reference, reference_text, score_answer
from megadistill.evaluate.protocol import Item
from megadistill.evaluate.respondent import Question, Reply, Respondent
from megadistill.inference.backend.vllm_arguments import EngineSettings
from megadistill.inference.model_argument import ModelArgument
from megadistill.inference.offline_model import OfflineModel
from megadistill.inference.parts import WHOLE, Part, join_groups
from megadistill.inference.requests import SamplingParams
from megadistill.inference.rollout.seeds import seed_for
from megadistill.launch.workflow.shards import (
    KnownFile,
    Runtime,
    ShardArguments,
    Upstream,
    shard_function,
)
from megadistill.models.tokenizers import load_tokenizer
from megadistill.recipes.checks.conversations.items import read_rows
from megadistill.recipes.checks.runner import run_checks
from megadistill.recipes.checks.suite import CheckPlan, Suite
from megadistill.recipes.pipeline.scores.measurement import Answer, Measurement
from megadistill.recipes.pipeline.stages.shard_groups import may_continue, run_group

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

RESULT = "result.json"
SHORT_SHARE = 0.25
"""An answer is cut short if it ends within this share of the length of the base model's."""
OPENING_TOKENS = 12
"""The number of tokens at the start of a response that show whether the model thinks."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SampledResponse:
    """A model's response to one prompt."""

    token_ids: tuple[int, ...]
    text: str
    ended: bool
    thought_tokens: int = 0
    """The number of its tokens that belong to a thought, with the markers around it."""

    @property
    def is_thinking(self) -> bool:
        """Whether the length limit ended it before its answer began."""
        return not self.ended and 0 < len(self.token_ids) == self.thought_tokens

    @property
    def answer_tokens(self) -> int:
        return len(self.token_ids) - self.thought_tokens


Responses = dict[str, list[SampledResponse]]
"""The name of a set of prompts -> one response per prompt."""


class Prompts(ShardArguments):
    """The first rows of a file, and the length limit of their answers."""

    file: KnownFile
    count: int
    max_tokens: int
    thought_tokens: int = added_setting(0)
    """The part of `max_tokens` that is room for a thought."""

    def items(self) -> list[Item]:
        return read_rows(self.file.path, self.count)


class ModelArguments(ShardArguments):
    """The arguments of every shard that runs a model."""

    model: ModelArgument
    date: datetime.date | None
    gpu: Runtime[bool]

    @property
    def engine_settings(self) -> EngineSettings:
        return EngineSettings.of(self.model.served, gpu=self.gpu)


class SampleArguments(ModelArguments):
    """Arguments of the shard that samples the answers against which other models are measured."""

    prompts: dict[str, Prompts]
    part: Part = added_setting(WHOLE)

    def read_part(self) -> dict[str, list[Item]]:
        """Read this shard's part of each set of prompts."""
        return self.part.across({name: prompts.items() for name, prompts in self.prompts.items()})


class LengthProbeArguments(SampleArguments):
    """Arguments of the shard that shows how long a model's thoughts and answers are."""

    whole: tuple[str, ...]
    """The sets of prompts whose answers are wanted in full even if they have no thought."""


class MeasureArguments(ModelArguments):
    """Arguments of the shard that measures one model."""

    split: str
    """The name under which `base_answers` and `references` hold the answers to these rows."""
    domain: Prompts
    metric: MatchConfig
    references: Upstream | None
    """Sampled answers that replace the rows' own references."""
    general: Prompts
    base_answers: Upstream
    samples: int
    """Number of general prompts that the model also answers itself."""
    with_nll: bool = added_setting(True)
    """Whether to compute `Measurement.general_nll`."""
    checks: CheckPlan | None = added_setting(None)
    part: Part = added_setting(WHOLE)

    @property
    def engine_settings(self) -> EngineSettings:
        settings = super().engine_settings
        return settings if self.checks is None else settings.with_prefix_cache()


class PromptEncoder:
    """Tokenizes prompts with a model's own tokenizer and chat template."""

    def __init__(self, served: ServedConfig, date: datetime.date | None) -> None:
        self.tokenizer = load_tokenizer(served.path)
        self._served = served
        self._date = date

    def prompt(self, item: Item, answer_tokens: int) -> list[int]:
        """Tokenize a prompt. An overlong one is shortened, so that every model has every row."""
        return within_limit(
            item,
            lambda one: prompt_ids(one, self.tokenizer, self._served.thinking, self._date),
            self._served.max_model_len - answer_tokens - 1,
        )

    def with_responses(
        self, items: Sequence[Item], responses: Sequence[SampledResponse]
    ) -> list[tuple[list[int], int]]:
        """Return the tokens of each prompt and its response, and the length of the response."""
        sequences = []
        for item, response in zip(items, responses, strict=True):
            length = len(response.token_ids)
            sequences.append(([*self.prompt(item, length), *response.token_ids], length))
        return sequences


def run_on_engine[Arguments: ModelArguments](
    directory: Path, arguments: Arguments, work: Callable[[Path, Arguments, Respondent], None]
) -> None:
    """Start an engine for this shard, and then reuse it for compatible pending shards."""

    def run(output: Path, current: Arguments) -> None:
        offline.load(current.engine_settings)
        work(output, current, Respondent.of(offline, current.model.served.thinking, current.date))

    with OfflineModel(arguments.engine_settings, reloadable=may_continue()) as offline:
        run_group(directory, arguments, run, lambda other: offline.can_load(other.engine_settings))


def as_response(
    tokenizer: PreTrainedTokenizerBase,
    prompt: Sequence[int],
    token_ids: Sequence[int],
    *,
    ended: bool,
) -> SampledResponse:
    """Decode a response, and count the tokens of its thought."""
    parts = split_thought(response_text(tokenizer, prompt, token_ids))
    thought_tokens = 0
    if parts.thought is not None:
        answer_tokens = len(tokenizer.encode(parts.answer, add_special_tokens=False)) + ended
        thought_tokens = max(1, len(token_ids) - answer_tokens)
    text = text_with_calls(tokenizer, prompt, token_ids)
    return SampledResponse(
        token_ids=tuple(token_ids), text=text, ended=ended, thought_tokens=thought_tokens
    )


def _respond(
    model: Respondent, items: Sequence[Item], max_tokens: int, temperature: float = 0.0
) -> list[SampledResponse]:
    sampling = SamplingParams(temperature=temperature, max_tokens=max_tokens)
    room = model.context - max_tokens - 1
    questions = (Question(item, sampling, seed_for(0, 0, item.id), room) for item in items)
    return [
        as_response(model.tokenizer, prompt, one.token_ids, ended=one.finish_reason == "stop")
        for prompt, one in model.sample(questions)
    ]


def _greedy_responses(
    model: Respondent, items: Sequence[Item], max_tokens: int, thinking_max_tokens: int
) -> list[SampledResponse]:
    """Answer each item, and again with the longer limit if a response that thinks is truncated.

    Unlike with `thinking_tokens` in `stream`, an empty thought counts, and the prompt makes room.
    """
    answers = _respond(model, items, max_tokens)
    if thinking_max_tokens > max_tokens:
        thinking = [n for n, one in enumerate(answers) if one.thought_tokens and not one.ended]
        longer = _respond(model, [items[n] for n in thinking], thinking_max_tokens)
        for number, response in zip(thinking, longer, strict=True):
            answers[number] = response
    return answers


@shard_function("pipelines.measuring:probe")
def probe(directory: Path, arguments: LengthProbeArguments) -> None:
    """Take the length sample.

    An answer stops after a few tokens unless it has a thought or is wanted in full. The function's
    name is part of stored shard keys.
    """
    run_on_engine(directory, arguments, _sample_lengths)


def _sample_lengths(directory: Path, arguments: LengthProbeArguments, model: Respondent) -> None:
    responses = {}
    for name, items in arguments.read_part().items():
        prompts = arguments.prompts[name]
        answer_tokens = prompts.max_tokens - prompts.thought_tokens
        first_tokens = answer_tokens if name in arguments.whole else OPENING_TOKENS
        first_tokens = min(first_tokens, prompts.max_tokens)
        responses[name] = _greedy_responses(model, items, first_tokens, prompts.max_tokens)
    write_atomic(directory / RESULT, TypeAdapter(Responses).dump_json(responses).decode())


@shard_function("pipelines.measuring:sample")
def sample(directory: Path, arguments: SampleArguments) -> None:
    """Sample one answer to every prompt at temperature 1."""
    run_on_engine(directory, arguments, _sample)


def _sample(directory: Path, arguments: SampleArguments, model: Respondent) -> None:
    responses = {
        name: _respond(model, items, arguments.prompts[name].max_tokens, temperature=1.0)
        for name, items in arguments.read_part().items()
    }
    write_atomic(directory / RESULT, TypeAdapter(Responses).dump_json(responses).decode())


@shard_function("pipelines.measuring:measure")
def measure(directory: Path, arguments: MeasureArguments) -> None:
    """Write the `Measurement` of one model."""
    run_on_engine(directory, arguments, _measure)


def _measure(directory: Path, arguments: MeasureArguments, model: Respondent) -> None:
    part = arguments.part
    rows = arguments.domain.items()
    if arguments.references is not None:
        sampled = read_responses(arguments.references)[arguments.split]
        rows = [replace(row, reference=one.text) for row, one in zip(rows, sampled, strict=True)]
    domain = part.of(rows)
    all_general = arguments.general.items()
    general = part.of(all_general)
    answers = _respond(model, domain, arguments.domain.max_tokens)
    base_answers = part.of(read_responses(arguments.base_answers)[arguments.split])
    nlls = []
    if arguments.with_nll:
        encoder = PromptEncoder(arguments.model.served, arguments.date)
        nlls = model.engine.mean_nll(encoder.with_responses(general, base_answers))
    room = arguments.general.thought_tokens
    answer_tokens = arguments.general.max_tokens - room
    opening_tokens = math.ceil(SHORT_SHARE * answer_tokens)
    # A model may have learned longer thoughts from the domain than the base model has.
    longest = arguments.domain.max_tokens if arguments.domain.thought_tokens > room else 0
    openings = _greedy_responses(model, general, room + opening_tokens, longest)
    shown = part.of(all_general[: arguments.samples])
    samples = _greedy_responses(model, shown, arguments.general.max_tokens, longest)
    score = partial(score_answer, arguments.metric)
    measurement = Measurement(
        domain=tuple(
            _answer(item, answer, item.reference, score(answer.text, item.reference, item.text))
            for item, answer in zip(domain, answers, strict=True)
        ),
        general_nll=tuple(nlls),
        general_full=tuple(
            is_full(own, min(other.answer_tokens, answer_tokens))
            for own, other in zip(openings, base_answers, strict=True)
        ),
        samples=tuple(map(_answer, shown, samples, strict=False)),
    )
    if arguments.checks is not None:
        suite = Suite(
            plan=arguments.checks,
            rows=rows,
            metric=arguments.metric,
            part=part,
            first_turn=[Reply(answer.text, answer.ended) for answer in answers],
            is_base=arguments.model.name == "base",
        )
        checked = run_checks(model, suite)
        measurement = replace(
            measurement,
            conversations=checked.conversations,
            abilities=checked.abilities,
            refusals=checked.refusals,
        )
    # pydantic would write a diverged model's NaN as null, which it then cannot read.
    write_atomic(directory / RESULT, json.dumps(asdict(measurement)))


def is_full(response: SampledResponse, base_tokens: int) -> bool:
    """Return whether a response has an answer that is not far shorter than `base_tokens`."""
    if response.is_thinking:
        return False
    return not response.ended or response.answer_tokens > SHORT_SHARE * base_tokens


def _answer(
    item: Item,
    response: SampledResponse,
    reference: Reference | None = None,
    score: float | None = None,
) -> Answer:
    return Answer(
        id=item.id,
        prompt=item.text,
        text=response.text,
        ended=response.ended,
        reference=None if reference is None else reference_text(reference),
        score=score,
    )


def read_responses(shards: Upstream) -> Mapping[str, Sequence[SampledResponse]]:
    """Read the output of a finished `sample` shard, or of all its parts."""
    parts = []
    for output in shards.outputs:
        responses = read_as(Responses, output / RESULT)
        assert responses is not None
        parts.append(responses)
    return join_groups(parts)


def read_measurement(directory: Path) -> Measurement:
    """Read the output of a finished `measure` shard."""
    measurement = read_as(Measurement, directory / RESULT)
    assert measurement is not None
    return measurement
