"""The shard in which a model writes questions about passages, and then answers them."""

import datetime
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from pydantic import TypeAdapter
from transformers import PreTrainedTokenizerBase

from megadistill.data.records import Record
from megadistill.data.tokens.controls import UnreadableTextError
from megadistill.data.tokens.thoughts import may_think, response_text
from megadistill.data.tokens.tokenizer import chat_options, generation_ids
from megadistill.inference.backend.model_files import read_model_config
from megadistill.inference.backend.vllm_arguments import EngineSettings
from megadistill.inference.blocks import KEY, Blocks, Row, RowNamer, part_of
from megadistill.inference.model_argument import ModelArgument
from megadistill.inference.offline_model import OfflineModel
from megadistill.inference.requests import BatchRequest, SamplingParams, without_thinking
from megadistill.inference.rollout.seeds import seed_for
from megadistill.inference.templates import Template
from megadistill.inference.thought_limits import (
    THINKING_MAX_TOKENS,
    with_thinking_context,
)
from megadistill.launch.workflow.shards import KnownFile, ShardArguments, shard_function
from megadistill.models.tokenizers import load_tokenizer
from megadistill.prepare.documents import grounding
from megadistill.prepare.documents.corpus import Corpus, Task

COLUMNS = {"question": "string", "answer": "string", "evidence": "int64", "reason": "string"}
"""A task's columns. `evidence` indexes a sentence, and `reason` is null if the row is usable."""
TRUNCATED = "reached max_tokens"
TOO_LONG = "passage does not fit in the model's context"
UNREADABLE = "tokenizer or chat template rejects the passage"
TEMPERATURE = 0.7
TOP_P = 0.9
"""The sampling of a sentence's further questions. Its first one and all answers are greedy."""


class WriteArguments(ShardArguments):
    """Arguments of a shard that does slice `part` of `of` of a stored corpus's tasks."""

    records: KnownFile
    part: int
    of: int
    block: int
    model: ModelArgument
    question_template: Template
    answer_template: Template
    max_tokens: int
    date: datetime.date | None
    seed: int
    gpu: bool


@shard_function("prepare.documents.writing:write")
def write(directory: Path, arguments: WriteArguments) -> None:
    """Run a shard, skipping the rows that are already saved."""
    corpus = TypeAdapter(Corpus).validate_json(arguments.records.path.read_bytes())
    tasks = part_of(corpus.tasks, arguments.part, arguments.of)
    key_of = RowNamer(arguments)
    labels = [{KEY: key_of(*_inputs(corpus, task))} for task in tasks]
    blocks = Blocks(directory, COLUMNS, labels, size=arguments.block)
    if not (missing := blocks.missing()):
        return
    tokenizer = load_tokenizer(arguments.model.served.path)
    settings = _engine_settings(arguments, corpus, tokenizer)
    # A question is saved only with its answer, so this is the most that an interruption can lose.
    wave = max(arguments.block, 2 * settings.limits.max_num_seqs)
    with OfflineModel(settings, tokenizer) as offline, blocks:
        writer = Writer(arguments, corpus, offline)
        for start in range(0, len(missing), wave):
            for position, row in writer.rows({p: tasks[p] for p in missing[start : start + wave]}):
                blocks.add(position, row)


def _inputs(corpus: Corpus, task: Task) -> list[str | int]:
    """List what identifies a task's row. Only a passage with facts adds its sentence."""
    passage = corpus.passages[task.passage]
    fact = [passage.sentences[task.sentence]] if passage.facts else []
    return [passage.text, task.sentence, task.attempt, *fact]


def _engine_settings(
    arguments: WriteArguments, corpus: Corpus, tokenizer: PreTrainedTokenizerBase
) -> EngineSettings:
    """Size the context for a passage that is quoted twice, at one token per byte."""
    model = arguments.model.served
    turns = (*arguments.question_template.turns, *arguments.answer_template.turns)
    context = (
        sum(len(tokenizer.encode(turn["content"])) for turn in turns) + 4 * arguments.max_tokens
    )
    context += 2 * max(len(passage.text.encode()) for passage in corpus.passages)
    settings = EngineSettings.of(model, gpu=arguments.gpu)
    positions = read_model_config(settings.model).get("max_position_embeddings") or context
    settings = replace(settings, max_model_len=min(context, positions, model.max_model_len))
    if may_think(tokenizer, bool(model.thinking)):
        settings = with_thinking_context(
            settings, tokenizer, enable_thinking=True, context=model.max_model_len
        )
    return settings.with_prefix_cache()


@dataclass(frozen=True, slots=True)
class Writer:
    """Writes questions and answers on one engine."""

    arguments: WriteArguments
    corpus: Corpus
    offline: OfflineModel

    def rows(self, tasks: Mapping[int, Task]) -> Iterator[tuple[int, Row]]:
        """Yield each task's key and row, in the order in which they finish."""
        passages = {key: self.corpus.passages[task.passage] for key, task in tasks.items()}
        values = {
            key: {"passage": passage.text, "sentence": passage.sentences[tasks[key].sentence]}
            for key, passage in passages.items()
        }
        attempts = {key: task.attempt for key, task in tasks.items()}
        asked = {}
        evidence = {}
        for key, text, failure in self._replies(self.arguments.question_template, values, attempts):
            question = grounding.first_question(text)
            if reason := failure or grounding.question_problem(question):
                yield key, {"question": question, "reason": reason}
            else:
                # A small model mixes up sentences unless the prompt repeats the one that it needs.
                evidence[key] = grounding.evidence_for(question, passages[key], tasks[key].sentence)
                sentence = passages[key].sentences[evidence[key]]
                asked[key] = values[key] | {"question": question, "sentence": sentence}
        for key, text, failure in self._replies(self.arguments.answer_template, asked, {}):
            question = asked[key]["question"]
            answer = grounding.unwrapped(text)
            reason = failure or grounding.answer_problem(question, answer)
            row = {"question": question, "answer": answer, "evidence": evidence[key]}
            yield key, {**row, "reason": reason}

    def _replies(
        self, template: Template, values: Mapping[int, dict[str, str]], attempts: Mapping[int, int]
    ) -> Iterator[tuple[int, str, str | None]]:
        """Yield each prompt's key, its reply without any thought, and why that is incomplete."""
        arguments = self.arguments
        tokenizer = self.offline.tokenizer
        thinking = bool(arguments.model.served.thinking)
        options = chat_options(Record(id="", prompt=""), thinking, arguments.date)
        greedy = SamplingParams(max_tokens=arguments.max_tokens)
        varied = replace(greedy, temperature=TEMPERATURE, top_p=TOP_P)
        requests = []
        for key in sorted(values):  # Neighbors share a passage, which the engine caches.
            try:
                ids = generation_ids(template.fill(values[key]), tokenizer, options)
            except UnreadableTextError:
                yield key, "", UNREADABLE
                continue
            if len(ids) + arguments.max_tokens > self.offline.settings.max_model_len:
                yield key, "", TOO_LONG
                continue
            attempt = attempts.get(key, 0)
            seed = seed_for(arguments.seed, 0, values[key]["sentence"], attempt)
            sampling = varied if attempt else None
            requests.append(BatchRequest(key=key, token_ids=ids, seed=seed, sampling=sampling))
        for prompt, response in self.offline.stream(requests, greedy, THINKING_MAX_TOKENS):
            text = without_thinking(response_text(tokenizer, prompt, response.token_ids))
            yield response.key, text, TRUNCATED if response.finish_reason == "length" else None
