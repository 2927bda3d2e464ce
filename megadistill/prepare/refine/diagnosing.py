"""The diagnostics shard: measures how refinement changed the answers and how well judges agree.

Notation: R is the raw answer, F is the refined answer, and B is the base model's answer when it
sees only the prompt.
"""

import datetime
from collections.abc import Sequence
from dataclasses import replace
from itertools import combinations
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import pandas as pd

from megadistill.common.utils.json_files import read_json
from megadistill.config.fields import added_setting
from megadistill.config.inference import EngineConfig
from megadistill.config.refine import DiagnoseConfig, FilterConfig, RewriteConfig
from megadistill.data.records import Record
from megadistill.data.split import stable_hash
from megadistill.data.tokens.controls import UnreadableTextError
from megadistill.data.tokens.targets import record_target
from megadistill.data.tokens.thoughts import response_text, split_thought
from megadistill.data.tokens.tokenizer import chat_options, generation_ids, text_ids
from megadistill.evaluate.report import stats
from megadistill.inference.backend.vllm_arguments import EngineSettings
from megadistill.inference.blocks import Row, read_rows_of, write_rows
from megadistill.inference.engine import BatchEngine
from megadistill.inference.offline_model import OfflineModel
from megadistill.inference.requests import BatchRequest, SamplingParams
from megadistill.inference.rollout.seeds import seed_for
from megadistill.launch.workflow.shards import FAILED, Runtime, shard_function
from megadistill.models.resolve import resolve_model
from megadistill.models.tokenizers import load_tokenizer
from megadistill.prepare.refine import answer_measures
from megadistill.prepare.refine.assembly import RefinedArguments, assemble, write_json
from megadistill.prepare.refine.reasoning import without_reasoning
from megadistill.prepare.refine.records import TOOL_CALL, load_records
from megadistill.prepare.refine.report import write_report
from megadistill.prepare.refine.similarity import SentenceEmbedder, SentenceEncoder, Vectors, embed
from megadistill.prepare.refine.thinking import limit_of, rewriter_engine
from megadistill.types import ChatOptions

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

Values = dict[str, Any]  # JSON-serializable report data
NGRAMS = (1, 2, 3, 4)
MODEL_COLUMNS = {
    "id": "string",
    "base": "string",
    "raw_nll": "float64",
    "refined_nll": "float64",
    "raw_tokens": "int64",
    "refined_tokens": "int64",
}
"""The base model's results for a record. An NLL is null if the text exceeds the context length."""


class DiagnoseArguments(RefinedArguments):
    """Arguments of the diagnostics shard."""

    settings: DiagnoseConfig
    rewrite: RewriteConfig
    model: str
    """Hash of the model's files."""
    filter: FilterConfig
    encoder: str
    """Hash of the encoder's files."""
    accept: float | None
    date: datetime.date | None
    """Date passed to the chat template."""
    seed: int
    engine: Runtime[EngineConfig]
    gpu: Runtime[bool]
    thinking_max_tokens: int | None = added_setting(None)


@shard_function("refine.diagnosing:diagnose")
def diagnose(directory: Path, arguments: DiagnoseArguments) -> None:
    """Run the diagnostics shard: measure a sample of the records and write the report."""
    settings = arguments.settings
    file = directory / "model.parquet"
    if (directory / FAILED).exists():  # The refined answers may have changed.
        file.unlink(missing_ok=True)
        (directory / FAILED).unlink()
    provenance = assemble(arguments, check_content=arguments.rewrite.check_final_answer).provenance
    rows = sample(provenance, settings.sample, arguments.seed)
    if not rows:
        return
    records = {record.id: record for record in load_records(arguments.records.path)}
    if not file.exists():
        model_rows = ask_model(rows, [records[row["id"]] for row in rows], arguments)
        write_rows(file, model_rows, MODEL_COLUMNS)
    cases = pd.DataFrame({**r, **m} for r, m in zip(rows, read_rows_of(file), strict=True))
    threads = arguments.engine.threads
    encoder = SentenceEncoder(arguments.filter, gpu=arguments.gpu, threads=threads)
    values = measure(cases, encoder, arguments.accept)
    values["examples"] = examples(cases, settings.examples)
    write_json(directory / "refinement.json", values)
    write_report(directory, values)


def is_outdated(directory: Path, provenance: Sequence[Row], arguments: DiagnoseArguments) -> bool:
    """Return whether a shard's report counts other changed answers than there are now."""
    rows = sample(provenance, arguments.settings.sample, arguments.seed)
    values = read_json(directory / "refinement.json")
    return values is not None and values["changed"] != sum(
        row["original"] != row["refined"] for row in rows
    )


def sample(rows: Sequence[Row], size: int, seed: int) -> list[Row]:
    """Sample rows whose answer is text, deterministically by a hash of their IDs."""
    with_text = [row for row in rows if row.get("reason") != TOOL_CALL]
    return sorted(with_text, key=lambda row: stable_hash(f"{seed}/{row['id']}"))[:size]


def ask_model(
    rows: Sequence[Row], records: Sequence[Record], arguments: DiagnoseArguments
) -> list[Values]:
    """Generate B, and compute the NLL of R and F under the base model."""
    settings = arguments.rewrite
    max_tokens = arguments.settings.base_max_tokens
    path = resolve_model(settings.model)
    tokenizer = load_tokenizer(path)
    thinking = settings.enable_thinking
    options = [chat_options(record, thinking, arguments.date) for record in records]
    prompts = [prompt_ids(record, tokenizer, arguments.date, thinking) for record in records]
    texts = {
        name: [text_ids(row[name], tokenizer) for row in rows] for name in ("original", "refined")
    }
    context = settings.max_prompt_tokens + max(settings.max_tokens, max_tokens)
    usual = EngineSettings(
        model=path,
        precision=settings.precision,
        max_model_len=context,
        gpu=arguments.gpu,
        limits=arguments.engine,
    )
    requests = [
        BatchRequest(key=n, token_ids=ids, seed=seed_for(arguments.seed, 3, records[n].id))
        for n, ids in enumerate(prompts)
        if ids and len(ids) + max_tokens <= context
    ]
    sampling = SamplingParams(
        temperature=settings.temperature, top_p=settings.top_p, max_tokens=max_tokens
    )
    longest = limit_of(arguments.settings, "base_max_tokens", arguments.thinking_max_tokens)
    engine_settings = rewriter_engine(usual, tokenizer, settings, arguments.thinking_max_tokens)
    with OfflineModel(engine_settings, tokenizer) as offline:
        base = {
            response.key: split_thought(response_text(tokenizer, prompt, response.token_ids)).answer
            for prompt, response in offline.stream(requests, sampling, longest)
        }
        nll = {}
        for name in texts:
            pairs = [
                answered_ids(replace(record, answer=row[name]), tokenizer, record_options)
                for record, row, record_options in zip(records, rows, options, strict=True)
            ]
            before, targets = zip(*pairs, strict=True)
            nll[name] = answer_nlls(offline.engine, before, targets, context)
    return [
        {
            "id": row["id"],
            "base": base.get(n),
            "raw_nll": nll["original"][n],
            "refined_nll": nll["refined"][n],
            "raw_tokens": len(texts["original"][n]),
            "refined_tokens": len(texts["refined"][n]),
        }
        for n, row in enumerate(rows)
    ]


def prompt_ids(
    record: Record,
    tokenizer: PreTrainedTokenizerBase,
    date: datetime.date | None,
    enable_thinking: bool | None = None,
) -> list[int]:
    """Tokenize a record's prompt. Return an empty list if the chat template rejects it."""
    try:
        options = chat_options(record, enable_thinking, date)
        return generation_ids(record.messages, tokenizer, options)
    except UnreadableTextError:
        return []


def answered_ids(
    record: Record, tokenizer: PreTrainedTokenizerBase, options: ChatOptions
) -> tuple[list[int], list[int]]:
    """Return the template's tokens before the answer and of its turn, or none if it rejects them.

    The reasoning is left out, because F may lack it and only the answers are compared.
    """
    try:
        prompt = record_target(without_reasoning(record), tokenizer, options)
    except UnreadableTextError:
        return [], []
    assert prompt.target is not None
    return list(prompt.token_ids), list(prompt.target.token_ids)


def answer_nlls(
    engine: BatchEngine, prompts: Sequence[list[int]], answers: Sequence[list[int]], context: int
) -> list[float | None]:
    """Compute the mean NLL of each answer given its prompt.

    The result is None where either is empty or the two together exceed the context length.
    """
    joined = [[*prompt, *answer] for prompt, answer in zip(prompts, answers, strict=True)]
    fit = [n for n, ids in enumerate(joined) if len(ids) < context and prompts[n] and answers[n]]
    means = engine.mean_nll([(joined[n], len(answers[n])) for n in fit])
    by_index = dict(zip(fit, means, strict=True))
    return [by_index.get(n) for n in range(len(joined))]


def measure(cases: pd.DataFrame, encoder: SentenceEmbedder, accept: float | None) -> Values:
    """Compute the report's metrics from provenance rows joined with MODEL_COLUMNS."""
    scored = cases.dropna(subset=["raw_nll", "refined_nll"])
    changed = cases[cases.original != cases.refined]
    nll = {name: scored[name].tolist() for name in ("raw_nll", "refined_nll")}
    lengths = {n: cases[n].astype(float).tolist() for n in ("raw_tokens", "refined_tokens")}
    ratios = cases.refined_tokens / cases.raw_tokens.clip(lower=1)
    return {
        "records": len(cases),
        "changed": len(changed),
        "embedding": embedding_stats(cases, encoder),
        "base_nll": {
            **(stats.compare_paired(nll["raw_nll"], nll["refined_nll"]) if len(scored) else {}),
            "values": nll,
        },
        "overlap": overlap_stats(changed),
        "length": {
            "mean_ratio": float(ratios.to_numpy().mean()),
            **stats.compare_distributions(*lengths.values()),
            "values": lengths,
        },
        "style": style_stats(cases),
        "judges": judge_stats(cases, accept),
        "similarity": cases.similarity.dropna().tolist(),
    }


def embedding_stats(cases: pd.DataFrame, encoder: SentenceEmbedder) -> Values:
    """Compute the mean of 1 - cos(R, F), and the MMD^2 from R and from F to B."""
    raw, refined = (embed(list(cases[name]), encoder) for name in ("original", "refined"))
    divergence = 1 - np.einsum("nd,nd->n", raw, refined)
    changed = divergence[(cases.original != cases.refined).to_numpy()]
    values: Values = {
        "divergence": float(divergence.mean()),
        "divergence_of_changed": float(changed.mean()) if len(changed) else None,
    }
    keep = [n for n, text in enumerate(cases.base.fillna("")) if text]
    if len(keep) < 2:
        return values
    base = embed(list(cases.base.iloc[keep]), encoder)
    return values | mmd_stats(raw[keep], refined[keep], base)


def mmd_stats(raw: Vectors, refined: Vectors, base: Vectors) -> Values:
    """Compute the MMD^2 from R to B and from F to B, with a shared kernel bandwidth."""
    bandwidth = stats.median_distance(np.concatenate([raw, refined, base]))
    before = stats.mmd2(raw, base, bandwidth)
    after = stats.mmd2(refined, base, bandwidth)
    return {
        "bandwidth": bandwidth,
        "mmd2_raw": before,
        "mmd2_refined": after,
        "mmd2_drop": before - after,
    }


def overlap_stats(changed: pd.DataFrame) -> Values:
    """Measure how much of F already appears in R, averaged over the changed records."""
    words = changed[["refined", "original"]].map(answer_measures.words_of).to_numpy().tolist()
    metrics: dict[str, list[float | None]] = {
        f"containment_{n}": [answer_measures.containment(new, old, n) for new, old in words]
        for n in NGRAMS
    }
    metrics["rouge_l"] = [answer_measures.rouge_l(new, old) for new, old in words]
    metrics["copy_rate"] = [answer_measures.copy_rate(new, old) for new, old in words]
    return {
        name: float(np.mean(defined)) if (defined := [v for v in values if v is not None]) else None
        for name, values in metrics.items()
    }


def style_stats(cases: pd.DataFrame) -> Values:
    """Compare headings, list items and bold passages per 100 tokens in R and F (paired test)."""
    raw = list(map(answer_measures.style_of, cases.original, cases.raw_tokens, strict=True))
    new = list(map(answer_measures.style_of, cases.refined, cases.refined_tokens, strict=True))
    return {
        name: stats.compare_paired([r[name] for r in raw], [n[name] for n in new])
        for name in answer_measures.STYLE
    }


def judge_stats(cases: pd.DataFrame, accept: float | None) -> Values:
    """Collect each judge's scores and the agreement between each pair of judges."""
    if accept is None:
        return {}
    candidates = [
        {verdict["judge"]: verdict["score"] for verdict in candidate["scores"]}
        for record_candidates in cases.candidates.dropna()
        for candidate in record_candidates
    ]
    rounds = cases["round"].dropna().astype(int).value_counts().sort_index()
    frame = pd.DataFrame(candidates, dtype=np.float64)
    frame = frame[sorted(frame)]
    return {
        "candidates": len(candidates),
        "scores": {judge: frame[judge].dropna().tolist() for judge in frame},
        "rounds": {str(number): int(count) for number, count in rounds.items()},
        "agreement": judge_agreement(frame, accept),
    }


def judge_agreement(scores: pd.DataFrame, accept: float) -> list[Values]:
    """Compute the agreement of each pair of judges (columns) on the candidates that both scored."""
    rows = []
    for pair in map(list, combinations(scores, 2)):
        first, second = scores[pair].dropna().to_numpy().T
        if len(first):
            rows.append({"judges": pair, **stats.agreement(first, second, accept)})
    return rows


def examples(cases: pd.DataFrame, count: int) -> dict[str, list[Values]]:
    """Select the changed records with the lowest and the highest rewrite similarity."""
    fields = ["id", "question", "original", "rewrite", "refined", "similarity", "decision"]
    changed = cases[cases.original != cases.refined]
    changed = changed.sort_values("similarity", kind="stable")[fields]
    chosen = {"worst": changed[:count], "best": changed[::-1][:count]}
    return {kind: frame.to_dict("records") for kind, frame in chosen.items()}
