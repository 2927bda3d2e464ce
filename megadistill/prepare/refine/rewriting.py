"""The rewrite shard: self-conditioned rewriting, Eq. (1), on one vLLM engine."""

import datetime
import json
import logging
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from megadistill.config.fields import added_setting
from megadistill.config.inference import EngineConfig
from megadistill.config.refine import RewriteConfig
from megadistill.config.rows import Message
from megadistill.data.records import Record
from megadistill.data.tokens.controls import UnreadableTextError
from megadistill.data.tokens.thoughts import response_text, split_thought
from megadistill.data.tokens.tokenizer import (
    chat_options,
    generation_ids,
    prefill_ids,
    special_tokens,
)
from megadistill.inference.backend.vllm_arguments import EngineSettings
from megadistill.inference.blocks import KEY, Blocks, Row, RowNamer, read_blocks
from megadistill.inference.offline_model import OfflineModel
from megadistill.inference.requests import BatchRequest, BatchResponse, SamplingParams
from megadistill.inference.rollout.seeds import seed_for
from megadistill.inference.templates import Template, load_template
from megadistill.launch.workflow.shards import Runtime, shard_function
from megadistill.models.resolve import resolve_model
from megadistill.models.tokenizers import load_tokenizer
from megadistill.prepare.refine.checking import EMPTY, RewriteRules, rejection_reason
from megadistill.prepare.refine.records import PartArguments, model_input
from megadistill.prepare.refine.thinking import (
    CutThoughts,
    is_cut_rewrite,
    limit_of,
    rewriter_engine,
)
from megadistill.types import ChatOptions

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

log = logging.getLogger(__name__)

FIELDS = ("question", "answer")
COLUMNS = {
    "index": "int64",
    "id": "string",
    "rewrite": "string",
    "reason": "string",
    "written": "string",
    "num_tokens": "int64",
    "retries": "int64",
}
"""Output columns. `written` is the raw model output, whether or not it is usable.

If it is unusable, `rewrite` is null and `reason` says why.
"""


class RewriteArguments(PartArguments):
    """Arguments of a rewrite shard."""

    settings: RewriteConfig
    template: str
    """Hash of the template file."""
    model: str
    """Hash of the model's files."""
    date: datetime.date | None
    """Date passed to the chat template."""
    seed: int
    engine: Runtime[EngineConfig]
    thinking_max_tokens: int | None = added_setting(None)


@dataclass(frozen=True, slots=True, kw_only=True)
class Rewriter:
    """Converts records to prompts, and generated tokens to output rows."""

    settings: RewriteConfig
    template: Template
    tokenizer: PreTrainedTokenizerBase
    seed: int
    date: datetime.date | None
    thinking_max_tokens: int | None = None
    retries: Mapping[str, int] = field(default_factory=dict)
    """Record ID -> the number of its empty rewrites so far. The same seed would repeat them."""

    def prompts(
        self, records: Sequence[Record], positions: Sequence[int], blocks: Blocks
    ) -> Iterator[BatchRequest]:
        """Yield a request per rewritable record, and add the other records' rows to `blocks`."""
        specials = special_tokens(self.tokenizer)
        for position in positions:
            record = records[position]
            reason = record.problem or _special_token_problem(record, specials)
            token_ids: list[int] = []
            if reason is None:
                chat = rewrite_chat(record, self.template)
                encode = prefill_ids if self.template.has_opening else generation_ids
                try:
                    token_ids = encode(chat, self.tokenizer, self._options(record))
                except UnreadableTextError as error:
                    log.warning("record %r: %s", record.id, error)
                    reason = "unreadable"
                if len(token_ids) > self.settings.max_prompt_tokens:
                    reason = "prompt_too_long"
            if reason is None:
                seed = seed_for(self.seed + self.retries.get(record.id, 0), 0, record.id)
                yield BatchRequest(key=position, token_ids=token_ids, seed=seed)
            else:
                blocks.add(position, row(reason=reason))

    def finish(self, record: Record, prompt: Sequence[int], response: BatchResponse) -> Row:
        """Decode and check a generated rewrite, and return its row."""
        written = response_text(self.tokenizer, prompt, response.token_ids)
        text = split_thought(written).answer
        if text and self.template.has_opening:
            text = f"{self.template.turns[-1]['content']} {text}"
        reason: str | None = "cut"
        if response.finish_reason != "length":
            rules = rules_of(self.settings)
            reason = rejection_reason(text, record.raw_answer, rules, record.question)
            if text.split() == record.raw_answer.split():
                reason = "copied"  # Fusion would pay a strong model to merge two equal texts.
        values = {"written": written, "num_tokens": len(response.token_ids)}
        values["retries"] = self.retries.get(record.id)
        return row(reason=reason, rewrite=None if reason else text, **values)

    def _options(self, record: Record) -> ChatOptions:
        return chat_options(record, self.settings.enable_thinking, self.date)


def rules_of(settings: RewriteConfig) -> RewriteRules:
    """Build the rejection rules from the config."""
    return RewriteRules(
        phrases=settings.reject_phrases,
        openings=settings.reject_openings,
        check_final_answer=settings.check_final_answer,
    )


def rewrite_chat(record: Record, template: Template) -> list[Message]:
    """Replace the chat's last user turn with the filled-in template, keeping all other turns.

    The tool calls and results that follow that turn stay in front of the answer.
    """
    turns = record.messages
    last = max(index for index, turn in enumerate(turns) if turn["role"] == "user")
    filled = template.fill({"question": turns[last]["content"], "answer": record.raw_answer})
    opening = [filled.pop()] if template.has_opening else []
    return [*turns[:last], *filled, *turns[last + 1 :], *opening]


def row(*, reason: str | None, **values: Any) -> Row:
    """Build an output row. `Blocks` adds the index, ID and key."""
    return {"rewrite": None, "written": None, "num_tokens": 0, "reason": reason} | values


def is_final(saved: Row) -> bool:
    """Return whether a row is finished work. An empty rewrite is not."""
    return bool(saved["reason"] != EMPTY)


def _special_token_problem(record: Record, specials: Sequence[str]) -> str | None:
    """Return a reason if the record contains a special token, which would corrupt the chat."""
    texts = [record.raw_answer, *(turn["content"] for turn in record.messages)]
    has_special = any(special in text for text in texts for special in specials)
    return "special_tokens" if has_special else None


@shard_function("refine.rewriting:rewrite")
def rewrite(directory: Path, arguments: RewriteArguments) -> None:
    """Run a rewrite shard, skipping the rows that are already saved."""
    settings = arguments.settings
    records = arguments.read()
    key_of = RowNamer(arguments)
    labels = [
        {"index": r.index, "id": r.id, KEY: key_of(*model_input(r), r.problem)} for r in records
    ]
    empty = [saved for saved in read_blocks([directory]) if not is_final(saved)]
    blocks = Blocks(directory, COLUMNS, labels, size=arguments.block, is_final=is_final)
    positions = blocks.missing()
    if not positions:
        return
    model = resolve_model(settings.model)
    rewriter = Rewriter(
        settings=settings,
        template=load_template(settings.template, FIELDS),
        tokenizer=load_tokenizer(model),
        seed=arguments.seed,
        date=arguments.date,
        thinking_max_tokens=arguments.thinking_max_tokens,
        retries={saved["id"]: (saved.get("retries") or 0) + 1 for saved in empty},
    )
    usual = EngineSettings(
        model=model,
        precision=settings.precision,
        max_model_len=settings.max_prompt_tokens + settings.max_tokens,
        gpu=arguments.gpu,
        limits=arguments.engine,
    )
    engine = rewriter_engine(usual, rewriter.tokenizer, settings, arguments.thinking_max_tokens)
    sampling = SamplingParams(
        temperature=settings.temperature, top_p=settings.top_p, max_tokens=settings.max_tokens
    )
    with OfflineModel(engine, rewriter.tokenizer) as offline, blocks:
        stats = rewrite_all(
            rewriter, records, positions, blocks, offline=offline, sampling=sampling
        )
    log.info("rewriting: %s", json.dumps(stats))


def rewrite_all(
    rewriter: Rewriter,
    records: Sequence[Record],
    positions: Sequence[int],
    blocks: Blocks,
    *,
    offline: OfflineModel,
    sampling: SamplingParams,
) -> dict[str, float]:
    """Rewrite the records at `positions` into `blocks`. Return counts and elapsed seconds."""
    start = time.monotonic()
    num_tokens = 0
    requests = rewriter.prompts(records, positions, blocks)
    longest = limit_of(rewriter.settings, "max_tokens", rewriter.thinking_max_tokens)
    thoughts = CutThoughts(rewriter.settings, rewriter.thinking_max_tokens)
    for prompt, response in offline.stream(requests, sampling, longest):
        finished = rewriter.finish(records[response.key], prompt, response)
        num_tokens += len(response.token_ids)
        blocks.add(response.key, finished)
        thoughts.add(is_cut=is_cut_rewrite(finished))
        thoughts.check_early()
    seconds = time.monotonic() - start
    return {"records": len(positions), "tokens": num_tokens, "seconds": seconds}
