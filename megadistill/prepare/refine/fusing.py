"""The fusion shard, Eq. (4): a strong model writes candidate answers and judges score them.

`Fuser.fuse_record` handles one record. `fuse` runs it concurrently and saves the results.
"""

import asyncio
import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path

import pyarrow as pa

from megadistill.config.fields import added_setting
from megadistill.config.refine import FusionConfig
from megadistill.data.records import Record
from megadistill.data.tokens.thoughts import split_thought
from megadistill.inference.blocks import KEY, Blocks, Row, RowNamer, read_blocks
from megadistill.inference.chat import EMPTY_REPLY, ChatError, ChatModel, Usage, run_each
from megadistill.inference.judgments import read_score
from megadistill.inference.model_argument import ModelArgument
from megadistill.inference.requests import ChatRequest, SamplingParams
from megadistill.inference.rollout.seeds import seed_for
from megadistill.inference.serving import open_models
from megadistill.inference.templates import Template, load_template
from megadistill.inference.transcript import transcript
from megadistill.launch.workflow.shards import ShardFolder, Upstream, shard_function
from megadistill.prepare.refine.checking import (
    EMPTY,
    RewriteRules,
    names_an_input,
    rejection_reason,
)
from megadistill.prepare.refine.records import PartArguments, load_records, model_input
from megadistill.prepare.refine.similarity import passes
from megadistill.prepare.refine.thinking import CutThoughts, is_cut_candidate, limit_of

FUSE_FIELDS = ("question", "answer", "rewrite")
JUDGE_FIELDS = ("question", "answer", "candidate")
FINAL_REASONS = (None, "low_score", "all_faulty")
"""The reasons of finished records. Any other means missing work, which a rerun retries."""
ROUNDING = 1e-9
"""Tolerance for floating-point error when a mean score is compared with the threshold."""

_SCORES = pa.list_(pa.struct([("judge", pa.string()), ("score", pa.float64())]))
_CANDIDATE = pa.struct(
    [("text", pa.string()), ("fault", pa.string()), ("scores", _SCORES), ("mean", pa.float64())]
)
_USAGE = pa.struct([("model", pa.string()), *((n, pa.int64()) for n in Usage.__slots__)])
COLUMNS = {
    "index": "int64",
    "fused": "string",
    "round": "int64",
    "reason": "string",
    "candidates": pa.list_(_CANDIDATE),
    "usage": pa.list_(_USAGE),
}
"""Output columns. `round` is 1-based. If `fused` is null, the original is kept for `reason`."""


class FuseArguments(PartArguments):
    """Arguments of a fusion shard."""

    settings: FusionConfig
    templates: tuple[str, str]
    """Hashes of the fusion template and the judge template."""
    models: dict[str, ModelArgument]
    rules: RewriteRules
    tau: float
    rewrites: Upstream
    similarities: Upstream
    seed: int
    thinking_max_tokens: int | None = added_setting(None)


@dataclass(frozen=True, slots=True, kw_only=True)
class FusedAnswer:
    """A fused answer and the judges' scores for it."""

    text: str
    fault: str | None = None
    """The reason it was rejected before judging, if it was."""
    scores: Mapping[str, float | None] = field(default_factory=dict)
    """Score by judge name. None if the request failed or no score could be parsed."""

    @property
    def mean(self) -> float | None:
        """The mean score, if every judge gave one."""
        valid = [score for score in self.scores.values() if score is not None]
        return math.fsum(valid) / len(valid) if 0 < len(valid) == len(self.scores) else None

    def passes(self, min_score: float, min_mean: float = 0) -> bool:
        """Return whether every judge gave at least `min_score`, and their mean is high enough."""
        if self.mean is None or self.mean < min_mean - ROUNDING:
            return False
        return all((score or 0) >= min_score - ROUNDING for score in self.scores.values())


@dataclass(frozen=True, slots=True, kw_only=True)
class Fuser:
    """Fuses records, using one set of models, prompt templates and rejection rules."""

    settings: FusionConfig
    models: Mapping[str, ChatModel]
    template: Template
    judge_template: Template
    rules: RewriteRules
    seed: int = 0
    thinking_max_tokens: int | None = None

    async def fuse_record(self, record: Record, rewrite: str) -> Row:
        """Generate up to `rounds` candidates, stopping at the first one that is good enough.

        The returned row holds the best candidate, or the reason why the original answer is kept.
        """
        usage = {name: Usage() for name in (self.settings.model, *self.settings.judges)}
        candidates: list[FusedAnswer] = []
        failure = None
        try:
            for number in range(self.settings.rounds):
                text, truncated = await self._attempt(record, rewrite, number, usage)
                fault = "cut" if truncated else self._fault(record, text)
                scores, failure = ({}, None) if fault else await self._judge(record, text, usage)
                candidates.append(FusedAnswer(text=text, fault=fault, scores=scores))
                if failure or candidates[-1].passes(self.settings.min_score, self.settings.accept):
                    break
        except ChatError as error:
            failure = str(error)
        return choose(candidates, self.settings, failure) | {
            "candidates": [_candidate_row(candidate) for candidate in candidates],
            "usage": [{"model": name, **asdict(used)} for name, used in usage.items()],
        }

    def _fault(self, record: Record, text: str) -> str | None:
        """Return the reason why a candidate cannot be the record's answer, or None if it can."""
        if names_an_input(text, "\n".join(_placeholders(record).values())):
            return "mentions_task"
        return rejection_reason(text, record.raw_answer, self.rules, record.question)

    async def _attempt(
        self, record: Record, rewrite: str, number: int, usage: Mapping[str, Usage]
    ) -> tuple[str, bool]:
        """Generate one candidate. Return its text and whether it was truncated."""
        values = _placeholders(record) | {"rewrite": rewrite}
        request = ChatRequest(
            messages=self.template.fill(values),
            sampling=SamplingParams(
                temperature=self.settings.temperature,
                top_p=self.settings.top_p,
                max_tokens=self.settings.max_tokens,
            ),
            seed=seed_for(self.seed, 1, record.id, number),
            thinking_max_tokens=limit_of(self.settings, "max_tokens", self.thinking_max_tokens),
        )
        name = self.settings.model
        response = await self.models[name].ask(request, usage[name])
        return split_thought(response.text).answer, response.cut

    async def _judge(
        self, record: Record, candidate: str, usage: Mapping[str, Usage]
    ) -> tuple[dict[str, float | None], str | None]:
        """Ask every judge to score a candidate. Also return why a request failed, if one did."""
        values = _placeholders(record) | {"candidate": candidate}
        longest = limit_of(self.settings, "judge_max_tokens", self.thinking_max_tokens)
        requests = [
            ChatRequest(
                messages=self.judge_template.fill(values),
                sampling=SamplingParams(
                    temperature=self.settings.judge_temperature,
                    max_tokens=self.settings.judge_max_tokens,
                ),
                seed=seed_for(self.seed, 2, record.id, number),
                thinking_max_tokens=longest,
            )
            for number in range(self.settings.judge_tries)
        ]

        failures = []

        async def score_of(name: str) -> float | None:
            try:
                reply = await self.models[name].ask_until_parsed(requests, read_score, usage[name])
            except ChatError as error:
                failures.append(str(error))
                return None
            return read_score(reply)

        scores = await asyncio.gather(*(score_of(name) for name in self.settings.judges))
        return dict(zip(self.settings.judges, scores, strict=True)), min(failures, default=None)


def _placeholders(record: Record) -> dict[str, str]:
    """Return the values that both templates use. The question is the whole prompt, as text."""
    return {"question": transcript(record.messages, record.tools), "answer": record.raw_answer}


def choose(candidates: Sequence[FusedAnswer], settings: FusionConfig, failure: str | None) -> Row:
    """Choose the first of the best candidates that pass, or give the reason why there is none.

    Unless a candidate is accepted, the choice needs every round, and every judge's score in each.
    """
    if not any(one.passes(settings.min_score, settings.accept) for one in candidates):
        causes = {
            EMPTY_REPLY: any(one.fault == EMPTY for one in candidates),
            "no_score": any(None in one.scores.values() for one in candidates),
            "unfinished": len(candidates) < settings.rounds,
            "all_faulty": all(one.fault for one in candidates),
            "low_score": not any(one.passes(settings.min_score) for one in candidates),
        }
        if reason := failure or next(filter(causes.get, causes), None):
            return {"fused": None, "round": None, "reason": reason}
    passing = [one for one in candidates if one.passes(settings.min_score)]
    best = max(passing, key=lambda one: one.mean or 0)
    return {"fused": best.text, "round": candidates.index(best) + 1, "reason": None}


def chosen_again(row: Row, settings: FusionConfig) -> Row:
    """Return a saved row with the choice that its candidates' scores support."""
    candidates = [
        FusedAnswer(
            text=one["text"],
            fault=one["fault"],
            scores={verdict["judge"]: verdict["score"] for verdict in one["scores"]},
        )
        for one in row["candidates"]
    ]
    failure = None if row["reason"] in FINAL_REASONS else row["reason"]
    return row | choose(candidates, settings, failure)


def read_fusions(shards: Upstream) -> dict[int, Row]:
    """Read the rows of finished fusion shards, by record index."""
    stored = ShardFolder(shards.outputs[0].parent).read()["arguments"]["settings"]
    settings = FusionConfig.model_validate(stored)
    return {row["index"]: chosen_again(row, settings) for row in read_blocks(shards.outputs)}


def _candidate_row(candidate: FusedAnswer) -> Row:
    scores = [{"judge": judge, "score": score} for judge, score in candidate.scores.items()]
    values = {"text": candidate.text, "fault": candidate.fault}
    return values | {"scores": scores, "mean": candidate.mean}


@shard_function("refine.fusing:fuse")
def fuse(directory: Path, arguments: FuseArguments) -> None:
    """Run a fusion shard on the rewrites that passed the filter."""
    work = pairs_to_fuse(arguments)
    key_of = RowNamer(arguments)
    labels = [{"index": r.index, KEY: key_of(*model_input(r), rewrite)} for r, rewrite in work]
    settings = arguments.settings

    def is_final(row: Row) -> bool:
        return chosen_again(row, settings)["reason"] in FINAL_REASONS

    blocks = Blocks(directory, COLUMNS, labels, size=arguments.block, is_final=is_final)
    positions = blocks.missing()
    if not positions:
        return
    configs = {name: model.config for name, model in arguments.models.items()}
    with open_models(configs, gpu=arguments.gpu, logs=directory) as models, blocks:
        fuser = Fuser(
            settings=settings,
            models=models,
            template=load_template(settings.template, FUSE_FIELDS),
            judge_template=load_template(settings.judge_template, JUDGE_FIELDS),
            rules=arguments.rules,
            seed=arguments.seed,
            thinking_max_tokens=arguments.thinking_max_tokens,
        )
        thoughts = CutThoughts(settings, arguments.thinking_max_tokens)

        async def fuse_one(position: int) -> None:
            row = await fuser.fuse_record(*work[position])
            blocks.add(position, row, failed=not is_final(row))
            for candidate in row["candidates"]:
                thoughts.add(is_cut=is_cut_candidate(candidate))
            thoughts.check_early()

        # Keep enough records in flight to saturate the models.
        concurrency = 2 * max(model.config.concurrency for model in models.values())
        run_each(fuse_one, positions, models.values(), concurrency)


def pairs_to_fuse(arguments: FuseArguments) -> list[tuple[Record, str]]:
    """Return the (record, rewrite) pairs that passed the similarity filter, in order."""
    rewrites = read_blocks(arguments.rewrites.outputs)
    measured = read_blocks(arguments.similarities.outputs)
    records = load_records(arguments.records.path)
    return [
        (records[row["index"]], row["rewrite"])
        for row, measurement in zip(rewrites, measured, strict=True)
        if measurement["similarity"] is not None
        and passes(measurement["similarity"], arguments.tau)
    ]
