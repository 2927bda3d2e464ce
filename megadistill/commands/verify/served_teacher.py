"""Compares the scores of a teacher that vLLM serves with those of transformers.

Shape legend: R scored tokens, K top token IDs, V vocabulary.
"""

from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path

import numpy as np
import torch

from megadistill.commands.verify.findings import at_most
from megadistill.commands.verify.hugging_face import read_model, token_logprobs
from megadistill.commands.verify.parity import random_spans
from megadistill.commands.verify.small_run import WORDS
from megadistill.inference.rollout.teachers.client import ServedTeacher, TeacherServers
from megadistill.launch.findings import Finding
from megadistill.launch.rundir import RunDir
from megadistill.types import TokenScores, TokenSpan

TEACHER = "general"
LENGTHS = (7, 30, 12, 60)
TOP_K = 4
ADVICE = "served teachers would give wrong gaps; remove `serve` to run them in the trainer"


def teacher_findings(run: RunDir, limit: float) -> Iterator[Finding]:
    """Wait for the run's teacher server, and score through the trainer's own client."""
    config = run.load_config()
    spans = random_spans(LENGTHS, len(WORDS))
    with closing(ServedTeacher(TeacherServers.connect(run, config, TEACHER))) as teacher:
        scores = teacher.submit(spans, TOP_K)()
    for name, error in score_errors(Path(config.teachers[TEACHER].path), spans, scores).items():
        yield at_most(f"served teacher: {name} against transformers", error, limit, ADVICE)


@torch.no_grad()
def score_errors(
    directory: Path, spans: Sequence[TokenSpan], scores: Sequence[TokenScores]
) -> dict[str, float]:
    """Compute the mean absolute errors of `scores` in nats, against the model in fp32 on a CPU."""
    model = read_model(directory)
    errors = []
    top_errors = []
    for span, actual in zip(spans, scores, strict=True):
        assert actual.top_k is not None
        expected_RV = token_logprobs(model, span)[-span.num_scored :].numpy()
        expected_R = expected_RV[np.arange(span.num_scored), span.token_ids_N[-span.num_scored :]]
        errors.append(np.abs(actual.logprobs_R - expected_R))
        # Rounding may swap tokens that are nearly tied, so the IDs are judged by their log-probs.
        top_RK = actual.top_k.logprobs_RK
        at_ids_RK = np.take_along_axis(expected_RV, actual.top_k.ids_RK, axis=1)
        largest_RK = -np.sort(-expected_RV)[:, :TOP_K]
        top_errors.append(np.maximum(np.abs(top_RK - at_ids_RK), np.abs(top_RK - largest_RK)))
    return {
        "log-probs": float(np.concatenate(errors).mean()),
        "top-K log-probs": float(np.concatenate(top_errors).mean()),
    }
