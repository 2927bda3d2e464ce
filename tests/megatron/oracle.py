"""Small random Hugging Face models, and the numbers that they give for our engine to match."""

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
import transformers
from torch import Tensor

from megadistill.types import Int32Array, Sample, TokenScores, TokenSpan, TopK
from megadistill.verify.hugging_face import by_expert, gradients_of
from megadistill.verify.hugging_face import read_model as read_model  # tests take these from here
from megadistill.verify.hugging_face import scored as scored
from megadistill.verify.hugging_face import token_logprobs as token_logprobs
from tests.megatron.reference import (
    TEMPERATURE,
    TOP_K,
    VOCAB_SIZE,
    Reference,
    Replayed,
    asked_ids,
    random_samples,
    random_spans,
    reversed_top_k,
    teacher_of,
    with_other_prompts,
)

NUM_STEPS = 2
LEARNING_RATE = 1e-3

_SHAPE: dict[str, Any] = {
    "vocab_size": VOCAB_SIZE,
    "hidden_size": 64,
    "intermediate_size": 160,
    "num_hidden_layers": 4,
    "num_attention_heads": 8,
    "num_key_value_heads": 4,
    "head_dim": 16,
    "max_position_embeddings": 256,
    "rms_norm_eps": 1e-6,
    "initializer_range": 0.08,
    "pad_token_id": None,
}
_LLAMA3 = {
    "rope_type": "llama3",
    "rope_theta": 10000.0,
    "factor": 8.0,
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
    "original_max_position_embeddings": 32,
}
_YARN = {
    "rope_type": "yarn",
    "rope_theta": 10000.0,
    "factor": 8.0,
    "original_max_position_embeddings": 32,
}
_LONGROPE = {
    "original_max_position_embeddings": 4,  # shorter than any text: the long factors count
    "rope_parameters": {
        "rope_type": "longrope",
        "rope_theta": 10000.0,
        "partial_rotary_factor": 0.75,
        "short_factor": [1.0, 1.0, 1.0],
        "long_factor": [1.0, 2.5, 7.0],
        "attention_factor": 1.2,
    },
}


_MIXTURE = {
    "tie_word_embeddings": False,
    "num_experts": 4,
    "num_experts_per_tok": 2,
    "moe_intermediate_size": 48,
}


@dataclass(frozen=True, kw_only=True)
class Case:
    """One small model."""

    name: str
    config: type[transformers.PretrainedConfig]
    model: type[transformers.PreTrainedModel]
    settings: dict[str, Any] = field(default_factory=dict)


CASES = (
    Case(
        name="qwen3_untied",
        config=transformers.Qwen3Config,
        model=transformers.Qwen3ForCausalLM,
        settings={"tie_word_embeddings": False},
    ),
    Case(
        name="qwen2_tied",
        config=transformers.Qwen2Config,
        model=transformers.Qwen2ForCausalLM,
        settings={"tie_word_embeddings": True},
    ),
    Case(
        name="llama3_untied",
        config=transformers.LlamaConfig,
        model=transformers.LlamaForCausalLM,
        settings={"tie_word_embeddings": False, "rope_parameters": _LLAMA3},
    ),
    Case(
        name="llama_tied",
        config=transformers.LlamaConfig,
        model=transformers.LlamaForCausalLM,
        settings={"tie_word_embeddings": True, "num_key_value_heads": 8},
    ),
    Case(  # the last of its layers has no rotary embedding
        name="smollm3_tied",
        config=transformers.SmolLM3Config,
        model=transformers.SmolLM3ForCausalLM,
        settings={"rope_parameters": _YARN},
    ),
    Case(
        name="phi3_tied",
        config=transformers.Phi3Config,
        model=transformers.Phi3ForCausalLM,
        settings={"tie_word_embeddings": True, "head_dim": 8, **_LONGROPE},
    ),
    Case(
        name="mistral_untied",
        config=transformers.MistralConfig,
        model=transformers.MistralForCausalLM,
        settings={"sliding_window": 20},
    ),
    Case(
        name="ministral_untied",
        config=transformers.MinistralConfig,
        model=transformers.MinistralForCausalLM,
        settings={"sliding_window": 20},
    ),
    Case(
        name="olmo2_untied",
        config=transformers.Olmo2Config,
        model=transformers.Olmo2ForCausalLM,
    ),
    Case(  # scaled rotary embeddings in the last layer, windows in the others
        name="olmo3_untied",
        config=transformers.Olmo3Config,
        model=transformers.Olmo3ForCausalLM,
        settings={"sliding_window": 20, "rope_scaling": _YARN},
    ),
    Case(
        name="gemma3_tied",
        config=transformers.Gemma3TextConfig,
        model=transformers.Gemma3ForCausalLM,
        settings={
            "sliding_window": 20,
            "sliding_window_pattern": 2,
            "query_pre_attn_scalar": 24,
        },
    ),
    Case(
        name="qwen3_moe",
        config=transformers.Qwen3MoeConfig,
        model=transformers.Qwen3MoeForCausalLM,
        settings={**_MIXTURE, "norm_topk_prob": True},
    ),
    Case(
        name="qwen2_moe",
        config=transformers.Qwen2MoeConfig,
        model=transformers.Qwen2MoeForCausalLM,
        settings={**_MIXTURE, "norm_topk_prob": False, "shared_expert_intermediate_size": 96},
    ),
)

TEACHERS = {
    "shallow": Case(
        name="shallow",
        config=transformers.Qwen3Config,
        model=transformers.Qwen3ForCausalLM,
        settings={
            "tie_word_embeddings": False,
            "num_hidden_layers": 2,
            "hidden_size": 48,
            "num_attention_heads": 4,
            "num_key_value_heads": 2,
            "vocab_size": VOCAB_SIZE + 4,  # rows that the student does not have
        },
    ),
    "wide": Case(
        name="wide",
        config=transformers.LlamaConfig,
        model=transformers.LlamaForCausalLM,
        settings={"tie_word_embeddings": True, "num_hidden_layers": 6, "hidden_size": 96},
    ),
}
"""Of other families, depths and widths than the students."""


def write_model(
    case: Case, directory: Path, dtype: torch.dtype = torch.float32, seed: int = 0
) -> Path:
    """Save the case's random model and return its directory."""
    torch.manual_seed(seed)
    model = case.model(case.config(**{**_SHAPE, **case.settings}))
    generator = torch.Generator().manual_seed(1)
    with torch.no_grad():
        # Norm weights start at one and biases at zero: a wrong mapping would not show.
        for name, parameter in model.named_parameters():
            if "norm" in name or name.endswith("bias"):
                parameter.add_(0.1 * torch.randn(parameter.shape, generator=generator))
    torch.nn.Module.to(model, dtype=dtype)  # in place; transformers' own method is not typed
    model.save_pretrained(directory / case.name)
    return directory / case.name


def reference(model_dir: Path, lengths: Sequence[int], teachers: Mapping[str, Path]) -> Reference:
    """Scores, a distillation gradient, and two AdamW steps with the gradient clipped to norm one."""
    model = read_model(model_dir)
    frozen = {name: read_model(path) for name, path in teachers.items()}
    spans, samples = random_spans(lengths), random_samples(lengths)
    with torch.no_grad():
        scores = [token_logprobs(model, span) for span in spans]
        tops = [top_k(rows, span) for rows, span in zip(scores, spans, strict=True)]
        kl = sum(distillation(model, s, t) for s, t in zip(samples, tops, strict=True))
        taught = [
            common_logprobs(frozen[teacher_of(index)], span) for index, span in enumerate(spans)
        ]
        supported = sum(
            reverse_with_tail(model, sample, common_logprobs(frozen["shallow"], sample.span))
            for sample in samples
        )
        across_prompts = []
        for rows, span in zip(scores, with_other_prompts(spans), strict=False):
            assert span.for_teacher is not None
            teacher = common_logprobs(frozen["shallow"], span.for_teacher)[-span.num_scored :]
            forward_kl = (teacher.exp() * (teacher - rows[-span.num_scored :])).sum(-1)
            across_prompts.append(forward_kl.numpy())
    divergence = torch.stack(
        [jensen_shannon(model, s, rows) for s, rows in zip(samples, taught, strict=True)]
    ).sum()
    torch.autograd.backward(loss(model, samples) + divergence)
    distilled_gradients = gradients_of(model)
    start = [p.detach().clone() for p in model.parameters()]
    optimizer = torch.optim.AdamW(model.parameters(), lr=LEARNING_RATE, weight_decay=0.0)
    busiest_expert = busiest(model, samples)
    replayed = replay(model, samples) if busiest_expert else None
    losses, grad_norms = [], []
    first: dict[str, Tensor] = {}
    for _ in range(NUM_STEPS):
        optimizer.zero_grad()
        total = loss(model, samples)
        torch.autograd.backward(total)
        grad_norms.append(float(torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)))
        losses.append(total.item())
        first = first or gradients_of(model)
        optimizer.step()
    assert any(not torch.equal(a, b) for a, b in zip(start, model.parameters(), strict=True))
    return Reference(
        spans=spans,
        logprobs=[scored(rows, span).numpy() for rows, span in zip(scores, spans, strict=True)],
        entropy=sum(
            float(-(rows.exp() * rows).sum(-1)[-span.num_scored :].sum())
            for rows, span in zip(scores, spans, strict=True)
        ),
        tops=tops,
        teacher=[
            answered(common_logprobs(frozen["shallow"], span), ids_RK)
            for span, ids_RK in zip(spans, asked_ids(spans), strict=True)
        ],
        across_prompts=across_prompts,
        distilled=divergence.item(),
        supported=supported,
        distilled_gradients=distilled_gradients,
        kl=kl,
        samples=samples,
        losses=losses,
        grad_norms=grad_norms,
        gradients=first,
        weights=by_expert({name: p.detach().clone() for name, p in model.named_parameters()}),
        last_loss=loss(model, samples[:1]).item(),
        busiest_expert=busiest_expert,
        replayed=replayed,
    )


@torch.no_grad()
def busiest(model: torch.nn.Module, samples: Sequence[Sample]) -> float:
    """Most tokens of an expert over the mean, in any layer; 0 without experts."""
    assert isinstance(model, transformers.PreTrainedModel)
    top_k = model.config.to_dict().get("num_experts_per_tok")
    if top_k is None:
        return 0.0
    counts = []
    for sample in samples:
        ids = torch.from_numpy(sample.span.token_ids_N[:-1].astype(np.int64))
        routers = model(input_ids=ids[None], output_router_logits=True).router_logits
        chosen = [logits.topk(top_k).indices.flatten() for logits in routers]
        counts.append([own.bincount(minlength=routers[0].shape[-1]) for own in chosen])
    layers = [torch.stack(layer).sum(0).float() for layer in zip(*counts, strict=True)]
    return max(float(tokens_E.max() / tokens_E.mean()) for tokens_E in layers)


def replay(model: torch.nn.Module, samples: Sequence[Sample]) -> Replayed:
    """Log-probabilities and gradient where experts are drawn by lot."""
    assert isinstance(model, transformers.PreTrainedModel)
    settings = model.config.to_dict()
    shape = settings["num_hidden_layers"], settings["num_experts_per_tok"]
    routers = [layer.mlp.gate for layer in model.model.layers]
    rng = np.random.default_rng(7)
    model.zero_grad()
    routings, logprobs = [], []
    for sample in samples:
        num_tokens = len(sample.span.token_ids_N)
        lots = rng.random((num_tokens, shape[0], routers[0].num_experts)).argsort(-1)
        routings.append(lots[..., : shape[1]].astype(np.uint16))
        with contextlib.ExitStack() as stack:
            for layer, router in enumerate(routers):
                own = torch.from_numpy(routings[-1][:, layer].astype(np.int64))
                stack.enter_context(patch.object(router, "forward", partial(_routed, router, own)))
            rows = scored(token_logprobs(model, sample.span), sample.span)
            logprobs.append(rows.detach().numpy())
            torch.autograd.backward(-(rows * torch.from_numpy(sample.weights_R)).sum())
    gradients = gradients_of(model)
    model.zero_grad()
    return Replayed(routings=routings, logprobs=logprobs, gradients=gradients)


def _routed(router: Any, experts_TK: Tensor, hidden: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """transformers' router with its choice made already."""
    logits = torch.nn.functional.linear(hidden.flatten(0, -2), router.weight)
    scores_TK = logits.softmax(-1).gather(1, experts_TK)
    if router.norm_topk_prob:
        scores_TK = scores_TK / scores_TK.sum(-1, keepdim=True)
    return logits, scores_TK, experts_TK


@torch.no_grad()
def common_logprobs(teacher: torch.nn.Module, span: TokenSpan) -> Tensor:
    """A teacher's `token_logprobs` over the ids that the student has."""
    ids = torch.from_numpy(span.token_ids_N.astype(np.int64))
    logits: Tensor = teacher(input_ids=ids[None]).logits[0, :-1, :VOCAB_SIZE]
    return logits.float().log_softmax(-1)


def jensen_shannon(model: torch.nn.Module, sample: Sample, teacher: Tensor) -> Tensor:
    """One sample's part of the divergence: JSD at beta 1/2 and temperature 1, weighted."""
    num_scored = sample.span.num_scored
    p, q = (rows[-num_scored:].double() for rows in (token_logprobs(model, sample.span), teacher))
    middle = ((p.exp() + q.exp()) / 2).log()
    values = ((q.exp() * (q - middle)).sum(-1) + (p.exp() * (p - middle)).sum(-1)) / 2
    assert sample.divergence_weights_R is not None
    return (torch.from_numpy(sample.divergence_weights_R) * values).sum()


@torch.no_grad()
def reverse_with_tail(model: torch.nn.Module, sample: Sample, teacher: Tensor) -> float:
    """One sample's part of T^2 KL(student || teacher) on the student's top K and the rest."""
    p, q = (
        (rows[-sample.span.num_scored :] / TEMPERATURE).double().log_softmax(-1).exp()
        for rows in (token_logprobs(model, sample.span), teacher)
    )
    ids = p.topk(TOP_K).indices
    p, q = (rows.gather(1, ids) for rows in (p, q))
    p, q = (torch.cat((inside, 1 - inside.sum(-1, keepdim=True)), 1) for inside in (p, q))
    assert sample.divergence_weights_R is not None
    weights = torch.from_numpy(sample.divergence_weights_R)
    return float(TEMPERATURE**2 * (weights * (p * (p / q).log()).sum(-1)).sum())


def answered(rows: Tensor, ids_RK: Int32Array) -> TokenScores:
    """What `read` should say about the last rows: entropy, and log-probabilities when cooled."""
    tail = rows[len(rows) - len(ids_RK) :]
    cooled = (tail / TEMPERATURE).log_softmax(-1)
    return TokenScores(
        logprobs_R=np.zeros(len(ids_RK), dtype=np.float32),
        entropy_R=-(tail.exp() * tail).sum(-1).numpy(),
        at_ids_RK=cooled.gather(1, torch.from_numpy(ids_RK.astype(np.int64))).numpy(),
    )


def top_k(rows: Tensor, span: TokenSpan) -> TopK:
    """The scored tokens' most likely ids at the temperature."""
    found = (rows / TEMPERATURE).log_softmax(-1)[len(rows) - span.num_scored :].topk(TOP_K)
    return TopK(ids_RK=found.indices.int().numpy(), logprobs_RK=found.values.numpy())


def distillation(model: torch.nn.Module, sample: Sample, top: TopK) -> float:
    """One sample's part of RAFT's L_KL with the reversed top K as the teacher."""
    rows = (token_logprobs(model, sample.span) / TEMPERATURE).log_softmax(-1).double()
    ids = torch.from_numpy(top.ids_RK.astype(np.int64))
    p = rows[len(rows) - sample.span.num_scored :].gather(1, ids).log_softmax(-1)
    q = torch.from_numpy(reversed_top_k(top).logprobs_RK).double().log_softmax(-1)
    kl = (q.exp() * (q - p)).sum(-1)
    return float(TEMPERATURE**2 * (torch.from_numpy(sample.weights_R) * kl).sum())


def loss(model: torch.nn.Module, samples: Sequence[Sample]) -> Tensor:
    """-sum of weights x log-probabilities."""
    terms = [
        (scored(token_logprobs(model, s.span), s.span) * torch.from_numpy(s.weights_R)).sum()
        for s in samples
    ]
    return -torch.stack(terms).sum()
