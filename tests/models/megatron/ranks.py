"""What the ranks of a test world do: build engines in many layouts, compare, report the largest gaps.

Runs in the spawned processes, so it imports no transformers; references come ready-made in files.
"""

import hashlib
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from megadistill.algorithms.losses import (
    Loss,
    answer_conditioned,
    full_vocabulary,
    policy_gradient,
    policy_gradient_and,
    top_k,
)
from megadistill.algorithms.losses.divergence_rows import LOGPROBS
from megadistill.algorithms.losses.head import logprobs
from megadistill.commands.verify import parity
from megadistill.commands.verify.parity import Layout as Layout  # tests take these two from here
from megadistill.commands.verify.parity import nll as nll
from megadistill.config.algorithm import CamopdConfig, SelectiveBranchConfig
from megadistill.config.schema import (
    ModelConfig,
)
from megadistill.evaluate.heldout import measure_texts
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.convert import mapping
from megadistill.models.convert.text_model import TextModelReader
from megadistill.models.megatron import export, scoring, training
from megadistill.models.megatron.batches import replica_batches
from megadistill.models.megatron.replica import STUDENT
from megadistill.models.megatron.trainer import MegatronTrainer
from megadistill.types import (
    FloatArray,
    Prompt,
    Rollout,
    Sample,
    Scored,
    ScoreRequest,
    TokenScores,
    TokenSpan,
    TopK,
)
from tests.emulator.environment import NUM_GPUS
from tests.models.megatron.depths import models_for
from tests.models.megatron.reference import (
    TEMPERATURE,
    TOP_K,
    Reference,
    asked_ids,
    random_samples,
    reversed_top_k,
    teacher_of,
    with_other_prompts,
)
from tests.models.megatron.worlds import renew_world


def run_config(model_dir: Path, layout: Layout, **changes: Any) -> Any:
    """Return a run of one model, on emulated GPUs if this process has them."""
    # The Triton head is slow in the interpreter, so a test that wants it asks for it.
    gpu = {"device": "cuda", "head": "torch"} if NUM_GPUS in os.environ else {}
    return parity.run_config(model_dir, layout, **gpu | changes)


def read_reference(directory: Path, model_name: str) -> Reference:
    """What the oracle wrote for this model."""
    found = torch.load(directory / f"{model_name}.reference", weights_only=False)
    assert isinstance(found, Reference)
    return found


def compare(
    directory: Path, cases: Sequence[tuple[str, Layout, str]], **settings: Any
) -> dict[tuple[str, str], dict[str, float]]:
    """Largest gaps from the reference over all ranks, by (layout name, model name).

    `cases` are (layout name, layout, model name); `directory` holds models and references.
    `settings` override those of the run.
    """
    found = {}
    for layout_name, layout, model_name in cases:
        models = models_for(directory, layout)
        model_dir = models / model_name
        reference = read_reference(models, model_name)
        names = {"same": model_name, "shallow": "shallow", "wide": "wide"}
        teachers = {key: ModelConfig(path=str(models / name)) for key, name in names.items()}
        trainer = MegatronTrainer(run_config(model_dir, layout, teachers=teachers, **settings))
        gaps = {
            **_scoring(trainer, reference),
            **_distilling(trainer, reference),
            **_replaying(trainer, reference),
            **_sharing(trainer),
            **_masking(trainer, reference),
            **_training(trainer, reference, model_dir),
        }
        found[layout_name, model_name] = worst(gaps)
        trainer.close()
        renew_world()
    return found


def _sharing(trainer: MegatronTrainer) -> dict[str, float]:
    """Two responses each to two prompts that begin alike: with shared prefixes against without.

    The responses are shorter and longer than their prompt, and one exceeds the sliding windows.
    """
    samples = []
    for index, sample in enumerate(random_samples((8, 24, 10, 9))):
        prompt = [*range(5, 15), 20 + index % 2, 9]
        ids_N = np.concatenate([prompt, sample.span.token_ids_N[5:]])
        span = TokenSpan(token_ids_N=ids_N.astype(np.int32), num_scored=len(ids_N) - len(prompt))
        samples.append(Sample(span=span, weights_R=np.full(span.num_scored, 0.1, np.float32)))

    def computed() -> tuple[FloatArray, FloatArray]:
        scores = trainer.whole_batch.score(STUDENT, [sample.span for sample in samples])
        return np.concatenate(scores), trainer.whole_batch.sketch(samples, nll, exact=True)

    batch = trainer.config.batch.model_copy(update={"share_prefixes": True})
    with patch.object(trainer, "config", trainer.config.model_copy(update={"batch": batch})):
        shared = computed()
        batches = replica_batches(samples, trainer.replica.models.rules(), trainer.world)
        shares = any(one.copies_A is not None for one in batches)
        assert any(trainer.join([shares])) == (trainer.config.parallel.cp == 1)
    pairs = zip(("shared", "shared gradient"), shared, computed(), strict=True)
    return {name: float(np.abs(a - b).max() / np.abs(b).max()) for name, a, b in pairs}


def _masking(trainer: MegatronTrainer, reference: Reference) -> dict[str, float]:
    """A trajectory has the scores of the whole response, at the tokens of its mask."""
    whole = reference.spans[:2]
    masks = [np.arange(span.num_scored) % 5 < 2 for span in whole]
    spans = list(map(TokenSpan.with_mask, whole, masks, strict=False))
    expected = [values[mask] for values, mask in zip(reference.logprobs, masks, strict=False)]
    tables = trainer.whole_batch.token_divergences(STUDENT, "same", spans)
    return {
        "masked": _largest_of(
            zip(trainer.whole_batch.score(STUDENT, spans), expected, strict=True)
        ),
        "masked kl to itself": max(float(np.abs(table[:, :2]).max()) for table in tables),
        "masked gradient": masked_gradient_error(trainer, "wide", reference.samples[:2]),
    }


def masked_gradient_error(
    trainer: MegatronTrainer, teacher: str, samples: Sequence[Sample]
) -> float:
    """Compare the gradient of trajectories with that of whole responses with zero weights."""
    loss = partial(
        policy_gradient_and, divergence=partial(full_vocabulary, divergence="reverse_kl")
    )

    def gradient(batch: Sequence[Sample]) -> FloatArray:
        states = trainer.whole_batch.read(
            teacher, [one.span for one in batch], ScoreRequest(hidden=True)
        )
        taught = [
            replace(
                one, divergence_weights_R=abs(one.weights_R), teacher=teacher, hidden_RD=s.hidden_RD
            )
            for one, s in zip(batch, states, strict=True)
        ]
        return trainer.whole_batch.sketch(taught, loss, exact=True)

    masked = []
    whole = []
    for sample in samples:
        mask = np.arange(sample.span.num_scored) % 5 < 2
        masked.append(Sample(span=sample.span.with_mask(mask), weights_R=sample.weights_R[mask]))
        whole.append(Sample(span=sample.span, weights_R=sample.weights_R * mask))
    expected = gradient(whole)
    return float(np.abs(gradient(masked) - expected).max() / np.abs(expected).max())


def select(directory: Path, student: str, teacher: str) -> tuple[list[int], list[FloatArray]]:
    """What CaMOPD keeps of random responses to `student`, and its weights; equal on all ranks."""
    from tests.helpers.tiny import camopd_of  # takes transformers along

    size = dist.get_world_size()
    models = {name: ModelConfig(path=str(directory / name)) for name in (student, teacher)}
    trainer = MegatronTrainer(
        run_config(directory / student, {"dp": size}, teachers={"general": models[teacher]})
    )
    scored = scored_by(trainer, "general", "general", read_reference(directory, student).spans)
    branch = SelectiveBranchConfig(pool="p", teacher="general", mass=0.6)
    selection = camopd_of(CamopdConfig(general=branch, domain=branch)).select(scored)
    trainer.close()
    weights = [sample.weights_R for sample in selection.samples]
    everywhere: list[bytes] = [b""] * size
    dist.all_gather_object(everywhere, b"".join(one.tobytes() for one in weights))
    assert set(everywhere) == {everywhere[0]}
    return list(selection.selected), weights


def overlapped(directory: Path, student: str) -> dict[bool, list[tuple[float, float]]]:
    """Losses and norms of steps where a rank has rows only now and then, with the gradients' reduction
    beside the backward pass as on a GPU, and without."""
    found: dict[bool, list[tuple[float, float]]] = {}
    for overlap in (False, True):
        found[overlap] = []
        with reducing(overlap):
            trainer = MegatronTrainer(
                run_config(directory / student, {"dp": dist.get_world_size()})
            )
        if overlap:
            trainer._student.model.config.no_sync_func = trainer._student.parallel_model.no_sync
        assert trainer._student.parallel_model.ddp_config.overlap_grad_reduce == overlap
        for lengths in ((30, 20, 12, 9), (30,), (33, 70, 20, 9), (12,)):
            samples = random_samples(lengths)
            for loss in (nll, partial(full_vocabulary, divergence="forward_kl")):
                result = trainer.whole_batch.step(samples, loss, learning_rate=1e-3)
                found[overlap].append((result.loss, result.grad_norm))
        trainer.close()
        renew_world()
    return found


@contextmanager
def reducing(overlap: bool) -> Iterator[None]:
    """Students made within it reduce their gradients beside the backward pass, or after it."""
    from megatron.core.distributed import DistributedDataParallelConfig  # after our own Megatron

    def settled(**settings: Any) -> DistributedDataParallelConfig:
        return DistributedDataParallelConfig(**{**settings, "overlap_grad_reduce": overlap})

    with patch.object(training, "DistributedDataParallelConfig", settled):
        yield


def scored_by(
    trainer: MegatronTrainer, teacher: str, branch: str, spans: Sequence[TokenSpan]
) -> list[Scored]:
    """Spans as responses that the student wrote, scored by it and by a teacher of the trainer."""
    student = trainer.whole_batch.score(STUDENT, spans)
    other = trainer.whole_batch.score(teacher, spans)
    return [
        Scored(
            rollout=Rollout(
                prompt=Prompt(
                    id=str(index),
                    pool="p",
                    messages=(),
                    token_ids=tuple(span.token_ids_N[: -span.num_scored].tolist()),
                ),
                response_ids_R=span.token_ids_N[-span.num_scored :],
                logprobs_R=student[index],
                policy_version=0,
                finish_reason="stop",
            ),
            branch=branch,
            student=TokenScores(logprobs_R=student[index]),
            teacher=TokenScores(logprobs_R=other[index]),
        )
        for index, span in enumerate(spans)
    ]


def _scoring(trainer: MegatronTrainer, reference: Reference) -> dict[str, float]:
    scores = trainer.whole_batch.score(STUDENT, reference.spans)
    alone = [trainer.whole_batch.score(STUDENT, [span])[0] for span in reference.spans[:3]]
    held_out = measure_texts(trainer.whole_batch, STUDENT, None, reference.spans)["nll"]
    same = trainer.whole_batch.score("same", reference.spans)
    entropy = trainer.whole_batch.measure(reference.samples, policy_gradient)["train/entropy_sum"]
    forward_kl, reverse_kl = trainer.whole_batch.divergences(STUDENT, "same", reference.spans)
    found = trainer.whole_batch.read(
        "same", reference.spans, ScoreRequest(top_k=TOP_K, temperature=TEMPERATURE)
    )
    tops = [one.top_k for one in found if one.top_k]
    taught = [
        replace(sample, divergence_weights_R=sample.weights_R, top_k=reversed_top_k(top))
        for sample, top in zip(reference.samples, tops, strict=True)
    ]
    loss = partial(answer_conditioned, balance=1.0, temperature=TEMPERATURE)
    return {
        "top k": _largest_of(
            (a.logprobs_RK, b.logprobs_RK) for a, b in zip(tops, reference.tops, strict=True)
        ),
        "top-k kl": abs(
            trainer.whole_batch.measure(taught, loss)["divergence/loss"] - reference.kl
        ),
        "logprob": _largest_of(zip(scores, reference.logprobs, strict=True)),
        "packed": _largest_of(zip(scores[:3], alone, strict=True)),
        "held-out nll": float(np.abs(held_out + [x.mean() for x in reference.logprobs]).max()),
        "entropy": abs(entropy - reference.entropy) / reference.entropy,
        "gap to itself": _largest_of(zip(scores, same, strict=True)),
        "kl to itself": float(max(np.abs(forward_kl).max(), np.abs(reverse_kl).max())),
    }


def _distilling(trainer: MegatronTrainer, reference: Reference) -> dict[str, float]:
    """Teachers of other depth and width, two in a micro-batch, over all ids."""
    request = ScoreRequest(entropy=True, temperature=TEMPERATURE, hidden=True)
    ids = asked_ids(reference.spans)
    found = {
        name: trainer.whole_batch.read(name, reference.spans, request, ids)
        for name in ("shallow", "wide")
    }
    samples = [
        replace(
            sample,
            teacher=teacher_of(index),
            hidden_RD=found[teacher_of(index)][index].hidden_RD,
        )
        for index, sample in enumerate(reference.samples)
    ]
    loss = partial(
        policy_gradient_and, divergence=partial(full_vocabulary, divergence="jsd", beta=0.5)
    )
    measured = trainer.whole_batch.measure(samples, loss)["divergence/loss"]
    pairs = list(zip(found["shallow"], reference.teacher, strict=True))
    supported = _supported(trainer, reference)
    tail = partial(top_k, direction="reverse", tail=True, temperature=TEMPERATURE)
    on_own_ids = trainer.whole_batch.measure(supported, tail)["divergence/loss"]
    with patch.object(scoring, "MAX_HELD_ELEMENTS", 1):  # The models take turns at every span.
        tables = trainer.whole_batch.token_divergences(
            STUDENT, "shallow", with_other_prompts(reference.spans)
        )
    forward_kl = [table[:, 0] for table in tables]
    return {
        "kl across prompts": _largest_of(zip(forward_kl, reference.across_prompts, strict=True)),
        "own top-k": abs(on_own_ids - reference.supported),
        "teacher entropy": _largest_of((a.entropy_R, b.entropy_R) for a, b in pairs),
        "teacher at ids": _largest_of((a.at_ids_RK, b.at_ids_RK) for a, b in pairs),
        "jsd": abs(measured - reference.distilled),
        **_rebalancing(trainer, reference, loss),
    }


def _rebalancing(trainer: MegatronTrainer, reference: Reference, loss: Loss) -> dict[str, float]:
    """The last replica scores every sample while the others idle; then all of them train."""
    replica = trainer.replica
    owned = list(enumerate(reference.samples)) if replica.index == replica.count - 1 else []
    samples = {}
    excess = 0
    for name in ("shallow", "wide"):
        taught = {index: sample for index, sample in owned if teacher_of(index) == name}
        found = replica.read(name, [s.span for s in taught.values()], ScoreRequest(hidden=True))
        parallel = trainer.config.parallel
        columns = trainer._scorable(name).model.config.hidden_size // (parallel.tp * parallel.cp)
        for (index, sample), scores in zip(taught.items(), found, strict=True):
            assert scores.hidden_RD is not None
            samples[index] = replace(sample, teacher=name, hidden_RD=scores.hidden_RD)
            share = 4 * columns * sample.span.num_scored * trainer.world.is_last_stage
            excess += abs(scores.hidden_RD.untyped_storage().nbytes() - share)
    rebalanced = replica.rebalance([samples[index] for index, _ in owned])
    assert rebalanced.samples

    def reporting(head: Any, hidden_WD: Tensor, batch: Any) -> tuple[Tensor, dict[str, Tensor]]:
        logprobs_W1 = logprobs(head, hidden_WD.detach(), batch.targets_W[:, None])
        return loss(head, hidden_WD, batch)[0], {LOGPROBS: logprobs_W1[:, 0]}

    result = replica.step(rebalanced.samples, reporting, learning_rate=0, accepts=lambda *_: False)
    gradient = _relative(dict(gradients_of(trainer)), reference.distilled_gradients)
    assert result.num_tokens == sum(len(span.token_ids_N) - 1 for span in reference.spans)
    pairs = zip(rebalanced.send_back(result.logprobs), owned, strict=True)
    gaps = [np.abs(found_R - reference.logprobs[index]).max() for found_R, (index, _) in pairs]
    return {
        "jsd gradient": gradient,
        "bytes beyond the share": excess,
        "logprob sent back": float(max(gaps, default=0.0)),
    }


def _replaying(trainer: MegatronTrainer, reference: Reference) -> dict[str, float]:
    """The student's routers take over a record, in scoring as in training."""
    if (replayed := reference.replayed) is None:
        return {"replayed": 0.0, "replayed gradient": 0.0}
    samples = [
        replace(sample, span=replace(sample.span, routing_NLE=routing))
        for sample, routing in zip(reference.samples, replayed.routings, strict=True)
    ]
    scores = trainer.whole_batch.score(STUDENT, [sample.span for sample in samples])
    expected_M = dense_sketch(replayed.gradients, trainer._spec)
    gap_M = trainer.whole_batch.sketch(samples, nll) - expected_M
    return {
        "replayed": _largest_of(zip(scores, replayed.logprobs, strict=True)),
        "replayed gradient": float(np.abs(gap_M).max() / np.abs(expected_M).max()),
    }


def _supported(trainer: MegatronTrainer, reference: Reference) -> list[Sample]:
    """The student's most probable ids, and what the shallow teacher thinks of them."""
    request = ScoreRequest(top_k=TOP_K, temperature=TEMPERATURE)
    own = [
        one.top_k
        for one in trainer.whole_batch.read(STUDENT, reference.spans, request)
        if one.top_k
    ]
    plain = ScoreRequest(temperature=TEMPERATURE)
    taught = trainer.whole_batch.read(
        "shallow", reference.spans, plain, [top.ids_RK for top in own]
    )
    return [
        replace(sample, top_k=TopK(ids_RK=top.ids_RK, logprobs_RK=one.at_ids_RK))
        for sample, top, one in zip(reference.samples, own, taught, strict=True)
        if one.at_ids_RK is not None
    ]


def _training(trainer: MegatronTrainer, reference: Reference, model_dir: Path) -> dict[str, float]:
    gaps = {"round trip": _differences(trainer, model_dir)}
    unclipped = max(reference.grad_norms[0], 1.0)  # what the reference divided its gradients by
    expected_M = unclipped * dense_sketch(reference.gradients, trainer._spec)
    found_M = trainer.whole_batch.sketch(reference.samples, nll)
    gaps["sketch"] = float(np.abs(found_M - expected_M).max() / np.abs(expected_M).max())
    results = []
    for step in range(len(reference.losses)):
        results.append(trainer.whole_batch.step(reference.samples, nll, learning_rate=1e-3))
        if step == 0:
            gradients = dict(gradients_of(trainer))
            gaps["gradient"] = _relative(gradients, reference.gradients)
    rows = sum(sample.span.num_scored for sample in reference.samples)
    gaps["rows"] = abs(results[0].metrics["rows"] - rows)
    busiest = results[0].experts.get("experts/busiest", 0.0)
    gaps["busiest expert"] = abs(busiest - reference.busiest_expert)
    gaps["loss"] = max(abs(r.loss - x) for r, x in zip(results, reference.losses, strict=True))
    gaps["grad norm"] = max(
        abs(r.grad_norm / x - 1) for r, x in zip(results, reference.grad_norms, strict=True)
    )
    weights = dict(trainer.hf_tensors())
    gaps["weights"] = largest_gap(weights, reference.weights)
    # Fewer samples than data-parallel ranks: the others take part without any.
    last = trainer.whole_batch.step(reference.samples[:1], nll, learning_rate=1e-3)
    gaps["last loss"] = abs(last.loss - reference.last_loss)
    return gaps


def dense_sketch(gradients: Mapping[str, Tensor], spec: ModelSpec) -> FloatArray:
    """A CountSketch of Hugging Face gradients, straight from its definition in unsigned numbers."""
    total_M = np.zeros(2**16)
    for entry in (entry for entry in mapping.entries(spec) if entry.is_trained):
        flat = mapping.merged(spec, entry, gradients.__getitem__).flatten().double().numpy()
        digest = hashlib.sha256(entry.megatron.encode()).digest()
        state = np.arange(1, len(flat) + 1, dtype=np.uint64) * np.uint64(0x9E3779B97F4A7C15)
        state += np.uint64(int.from_bytes(digest[:8], "big"))
        for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB)):
            state = (state ^ (state >> np.uint64(shift))) * np.uint64(factor)
        state ^= state >> np.uint64(31)
        odd = state // np.uint64(2**16) % np.uint64(2) == 1
        np.add.at(total_M, (state % np.uint64(2**16)).astype(int), np.where(odd, -flat, flat))
    return total_M.astype(np.float32)


def _differences(trainer: MegatronTrainer, model_dir: Path) -> float:
    """How many exported tensors are not bit for bit those that were loaded, or are missing."""
    reader = TextModelReader(model_dir)
    exported = dict(trainer.hf_tensors())
    if not trainer.is_writer:
        assert not exported
        return 0.0
    missing = set(reader.names) ^ set(exported)
    return float(
        len(missing) + sum(not torch.equal(t.cpu(), reader(n)) for n, t in exported.items())
    )


def gradients_of(trainer: MegatronTrainer) -> Any:
    """The first step's gradients as Hugging Face tensors, on rank 0."""
    return export.hf_tensors(trainer._student.whole_gradients(), trainer._spec, trainer.world)


def _largest_of(pairs: Any) -> float:
    return float(max(np.abs(a - b).max() for a, b in pairs))


def largest_gap(found: dict[str, Tensor], expected: dict[str, Tensor]) -> float:
    """Of any entry of any tensor; on rank 0, which alone has what was exported."""
    if dist.get_rank():
        return 0.0
    assert found
    assert found.keys() == expected.keys(), found.keys() ^ expected.keys()
    return max(float((found[name].cpu() - expected[name]).abs().max()) for name in found)


def _relative(found: dict[str, Tensor], expected: dict[str, Tensor]) -> float:
    """As `largest_gap`, over that tensor's largest entry."""
    if dist.get_rank():
        return 0.0
    assert found
    assert found.keys() == expected.keys(), found.keys() ^ expected.keys()
    return max(
        float((found[n].cpu() - expected[n]).abs().max() / expected[n].abs().max()) for n in found
    )


def worst(gaps: dict[str, float]) -> dict[str, float]:
    everywhere: list[dict[str, float]] = [{}] * dist.get_world_size()
    dist.all_gather_object(everywhere, gaps)
    return {name: max(part[name] for part in everywhere) for name in gaps}
